/* The rows of keys.c that only an unchanged program has. */
#ifndef VIADUCT_JOBS_KEYS_TORCHRUN_H
#define VIADUCT_JOBS_KEYS_TORCHRUN_H

/* clang-format off */
#define ENDING_KEYS                                                                             \
    {"worker.restart", KEY_ENUM, CHOICES("auto", "always"),                                     \
     .doc = "with `parallel: torchrun`: `auto`, the default, ends the run at an error that "    \
            "repeats or directly follows a save; `always` restarts the program then too"},      \
    {"worker.exit_code", KEY_ENUM, CHOICES("rank", "command"),                                  \
     .doc = "with `parallel: torchrun`: whose exit code counts if a shell script starts the "   \
            "training; default `rank`, which also sees a crash that the script hides"}

#define CALL_KEYS                                                                               \
    {"sync.between.keep_inside", KEY_LIST, 1, PATTERNS_OF_KEY_MAX, .of = "local",               \
     SPEC_TEXTS(keep_inside.pattern, keep_inside.count),                                        \
     .doc = "local, with `parallel: torchrun`: callers whose sums, gathers and barriers in "    \
            "each step stay inside the site; a notice prints the entries"},                     \
    {"sync.between.keep_inside[]", KEY_TEXT,                                                    \
     .doc = "FILE:FUNCTION, such as `train.py:log_loss`; with `@` and the notice's mark, it "   \
            "fits only unchanged code"},                                                        \
    {"sync.between.keep_global", KEY_LIST, 1, 3, .of = "local",                                 \
     SPEC_TEXTS(keep_global.pattern, keep_global.count),                                        \
     .doc = "local, with `parallel: torchrun`: calls of frameworks that must cross the link "   \
            "in each step; default: they stay inside the site"},                                \
    {"sync.between.keep_global[]", KEY_ENUM, CHOICES("tokens", "metrics", "sigterm"),           \
     .doc = "the Trainer's count of tokens, TRL's training metrics, or Lightning's flag"}

#define LEND_KEYS                                                                               \
    {"sync.between.lend", KEY_MAP, .word = "auto", SPEC(between.lend.is_on),                    \
     .doc = "with `parallel: torchrun`: a slow site of a Trainer or of Lightning lends "        \
            "micro-batches to a fast one, so samples cross the link; off by default. With "     \
            "auto, Viaduct measures the shares"},                                               \
    {"sync.between.lend.shares", KEY_INTS, 1, LEND_SHARES_MAX,                                  \
     SPEC_INTS(between.lend.shares, between.lend.share_count),                                  \
     .doc = "the relative speed of one rank at each site that has ranks, such as [2, 1]; "      \
            "default: measured"},                                                               \
    {"sync.between.lend.trust", KEY_LIST, 1, LEND_TRUST_MAX,                                    \
     SPEC_TEXTS(between.lend.trust, between.lend.trust_count),                                  \
     .doc = "subclasses of the Trainer that may lend, and attributes that a micro-batch may "   \
            "change"},                                                                          \
    {"sync.between.lend.trust[]", KEY_TEXT,                                                     \
     .doc = "a name from the refusal, such as `MyTrainer` or `Net.losses`"}

#define PATTERN_KEYS(name, text)                                                                \
    {"checkpoint." #name, KEY_LIST, 1, PATTERNS_OF_KEY_MAX, .doc = (text),                      \
     SPEC_TEXTS(checkpoint_##name.pattern, checkpoint_##name.count)},                           \
    {"checkpoint." #name "[]", KEY_TEXT,                                                        \
     .doc = "a name such as `*.txt`, or a path in `checkpoint.folder` such as `eval/*.txt`"}

#define FOLDER_KEYS                                                                             \
    {"checkpoint.folder", KEY_TEXT, SPEC(checkpoint_folder),                                    \
     .doc = "with `parallel: torchrun`: the folder in which the program saves, relative to "    \
            "`worker.folder`; Viaduct copies it to all sites"},                                 \
    PATTERN_KEYS(logs, "files of `checkpoint.folder` that belong to no save, and keep their "   \
                       "later lines at a restart"),                                             \
    PATTERN_KEYS(state, "files of `checkpoint.folder` that belong to a save, although they "    \
                        "look like logs or settings"),                                          \
    PATTERN_KEYS(local, "files of `checkpoint.folder` that stay at their site; Viaduct "        \
                        "neither copies nor restores them"),                                    \
    {"checkpoint.marker", KEY_TEXT, SPEC(checkpoint_marker),                                    \
     .doc = "the file that each save in `checkpoint.folder` writes last, such as `done`; "      \
            "default: Viaduct watches the program's threads and processes"},                    \
    {"checkpoint.missing_ok", KEY_BOOL, SPEC(checkpoint_missing_ok),                            \
     .doc = "a removal or rename in `checkpoint.folder` succeeds if another site has already "  \
            "made it; default: it fails, as on a shared disk"}
/* clang-format on */

#endif
