/* The rows of the table of verbs that concern checkpoints and models. */
#include "cli/verbs.h"

const struct verb verbs_of_models[] = {
    {"eval", "MODEL", "measures loss and accuracy of a checkpoint or an ONNX file",
     .takes = TAKES_MODEL, .overrides = true,
     .more = "MODEL is a run directory (its newest valid checkpoint), a checkpoint folder, or an "
             "ONNX file that Viaduct exported.",
     .options = {{"--data", "SPEC",
                  "spec whose data.eval to measure on; default for a run: its own spec",
                  TAKES_SPEC},
                 JSON_OPTION("{accuracy, loss, model, samples}")},
     .exits = "3 the file is damaged|4 no such model",
     .examples = {"viaduct eval runs/fashion-mnist/export/float/model.onnx --data job.yaml",
                  "viaduct eval runs/fashion-mnist --data job.yaml --json"},
     .main = verb_eval},

    {"export", "RUN|CKPT", "exports a trained model again, with quantization and checks",
     .takes = TAKES_MODEL, .overrides = true,
     .more = "With a run directory, the command exports the newest valid checkpoint into "
             "RUN/export, and updates result.json and report.json. With a checkpoint folder of a "
             "built-in model, it writes model.onnx and model.safetensors into --out DIR. RUN may "
             "also be the --dir of a joined site. You can override export.* "
             "and data.*. With `parallel: torchrun` or `script`, export.prune and export.shrink "
             "start a recovery run. In other runs, export.prune belongs to the training.",
     .options = {{"--out", "DIR",
                  "writes only the model files, into this folder, default exported; the run does "
                  "not change",
                  TAKES_DIR},
                 JSON_OPTION("{files, model}")},
     .exits = "3 the accuracy gate failed, the model has diverged, or the checkpoint is damaged|"
              "4 no checkpoint|6 the run is active",
     .examples = {"viaduct export runs/fashion-mnist export.gate.max_drop=0.002",
                  "viaduct export runs/fashion-mnist/ckpt/cloud/step-00000200 --out exported"},
     .main = verb_export},

    {"bench", "SUBCOMMAND ...", "measures the speed of this machine",
     .subcommands = bench_subcommands, .takes = TAKES_SPEC, .overrides = true,
     .options = {{"--steps", "N", "measured steps after the warm-up, default 50", TAKES_NUMBER},
                 {"--threads", "T", "number of threads, default 1", TAKES_NUMBER},
                 {"--full",
                  .help =
                      "trains the whole spec, evaluates the model, prints the hash of its weights"},
                 {"--ranks", "R", "number of ranks, default 2", TAKES_NUMBER},
                 {"--hosts", "H", "number of hosts that the ranks run on, default 1", TAKES_NUMBER},
                 {"--mib", "N", "size of a buffer in MiB, default 64", TAKES_NUMBER},
                 {"--apart", .help = "writes sums into a separate buffer"},
                 JSON_OPTION("the result as one object")},
     .examples = {"viaduct bench train job.yaml --full --threads 2 --json",
                  "viaduct bench allreduce --ranks 2 --mib 64"},
     .main = verb_bench},

    {"ckpt", "SUBCOMMAND ...",
     "lists, verifies, unpacks, converts, uploads and averages checkpoints",
     .subcommands = ckpt_subcommands, .takes = TAKES_CKPT,
     .more = "CKPT is a folder like RUN/ckpt/SITE/step-00000200. ADDRESS is a place in an object "
             "store, like s3://bucket/run. To copy a checkpoint, copy the whole folder: model.h5 "
             "reads the weights from the files beside it.",
     .options =
         {{"--dtype", "TYPE", "type of the weights, default: as in the model",
           .choices = "fp32|fp16|bf16"},
          {"--split", "SIZE",
           "writes several files of at most SIZE, like 5GB, and an index, in the "
           "format of Hugging Face",
           TAKES_TEXT},
          {"--out", "DIR", "the folder to create", TAKES_DIR},
          {"--save", "STEP|PATH",
           "one save: its step, or its path in checkpoint.folder; default: all files of the copy",
           TAKES_TEXT},
          {"--undo", NULL, "lets the run delete the checkpoint again", TAKES_NOTHING},
          {"--weights", "LIST", "a weight for each source, like 2,1,1; default: equal", TAKES_TEXT},
          {"--run", "RUN", "the run to compare with, default: the run directory that contains COPY",
           TAKES_RUN},
          {"--steps", "N", "steps to train, default 8", TAKES_NUMBER},
          {"--spec", "SPEC", "the spec to train with, if not that of the run", TAKES_SPEC},
          {"--site", "NAME", "the site of this machine, if only some sites may read the data",
           TAKES_TEXT},
          {"--tolerance", "X",
           "allowed relative difference of the losses, default 0.001; 1e-6 if the ranks' "
           "random states cannot be restored, so that a match by chance does not pass",
           TAKES_NUMBER},
          JSON_OPTION("the output as JSON")},
     .examples = {"viaduct ckpt ls runs/fashion-mnist",
                  "viaduct ckpt verify runs/fashion-mnist/ckpt/onprem/step-00000200",
                  "viaduct ckpt convert runs/fashion-mnist model.safetensors",
                  "viaduct ckpt merge runs/first runs/second --out runs/average"},
     .main = verb_ckpt},

    {"decrypt", "FILE|FOLDER OUT", "writes a plain copy of an encrypted checkpoint or model",
     .takes = TAKES_FILE,
     .more = "Only you can read OUT. Outside a run directory, set VIADUCT_KEY=FILE.",
     .exits = "3 a file is damaged|4 no such file|5 the key is wrong or missing|6 OUT exists",
     .examples = {"viaduct decrypt runs/secret/export/float /dev/shm/model",
                  "viaduct decrypt runs/secret/ckpt/onprem/step-00000200 /dev/shm/step"},
     .main = verb_decrypt},

    {"rekey", "RUN|CKPT KEY", "encrypts all checkpoints and models of a run with another key",
     .takes = TAKES_FILE,
     .more =
         "Afterwards no earlier key opens them. The command names each copy in the run's stores "
         "and registry that still needs an old key. After an interruption, repeat the command with "
         "the old key in VIADUCT_KEY.",
     .options =
         {{"--stores", .help = "also replaces the run's encrypted copies in object stores"},
          {"--skip-sites",
           .help =
               "does not exit with 6 because of joined sites; run rekey at each of them yourself"},
          {"--registry", "DIR", "another registry to search for models that need an old key",
           TAKES_DIR}},
     .exits = "3 a file is damaged|4 no such run|5 a key is wrong or missing|6 the run is active, "
              "or a copy or a joined site may still need an old key",
     .examples = {"viaduct rekey runs/secret new.key",
                  "viaduct rekey backup/step-00000200 new.key"},
     .main = verb_rekey},

    {"models", "SUBCOMMAND ...", "registers, promotes and serves versions of a model",
     .subcommands = models_subcommands, .takes = TAKES_TEXT,
     .more = "A registry is a folder with the versions of your models. The alias `champion` points "
             "to the version that is served.",
     .options = {{"--registry", "DIR", "registry folder, default models", .takes = TAKES_DIR},
                 {"--model", "NAME",
                  "name of the model, default export.model of the run's spec, or the job's name",
                  .takes = TAKES_TEXT},
                 {"--alias", "NAME",
                  "alias to change, default champion; any other alias is served under the model "
                  "name MODEL.NAME",
                  .takes = TAKES_TEXT},
                 {"--expect", "N",
                  "change the alias only if it points to version N now (0: to "
                  "none)",
                  .takes = TAKES_NUMBER},
                 {"--reason", "TEXT", "a reason for the audit log", .takes = TAKES_TEXT},
                 {"--force", .help = "accepts a version that fails the checks of its quality or of "
                                     "serve.limits; needs --reason, and is logged"},
                 {"--max-drop", "X", "largest loss of quality against the champion, default 0.02",
                  .takes = TAKES_NUMBER},
                 {"--server", "URL", "also waits until this Triton serves the version",
                  .takes = TAKES_TEXT},
                 {"--timeout", "SECONDS", "time for a server to load a version, default 600",
                  .takes = TAKES_NUMBER},
                 {"--share", "PERCENT", "share of the requests for the canary, default 10",
                  .takes = TAKES_NUMBER},
                 {"--watch", "SECONDS", "how long the canary must do well, default 60",
                  .takes = TAKES_NUMBER},
                 {"--max-slowdown", "X",
                  "largest ratio of the canary's latency to the champion's, default 2",
                  .takes = TAKES_NUMBER},
                 {"--listen", "HOST:PORT", "address for clients, default 127.0.0.1:8000",
                  .takes = TAKES_TEXT},
                 {"--replay-every", "SECONDS",
                  "interval between tests of the server with the stored evaluation samples, "
                  "default 600; 0: none",
                  .takes = TAKES_NUMBER},
                 {"--spec", "SPEC", "uses the section `serve` of this spec", .takes = TAKES_SPEC},
                 {"--out", "DIR", "folder for the files", .takes = TAKES_DIR},
                 {"--sync-every", "SECONDS",
                  "interval between syncs with the registry's copies, default 30; 0: none",
                  .takes = TAKES_NUMBER},
                 {"--samples", .help = "also copies the evaluation samples"},
                 {"--remove", .help = "sends no more changes to this copy"},
                 {"--repair",
                  .help = "checks the registry and its copy; replaces damaged versions"},
                 {"--audit", .help = "prints who changed which alias, when and why"},
                 JSON_OPTION("the output as JSON")},
     .examples = {"viaduct models register runs/fashion-mnist",
                  "viaduct models promote fashion-mnist 1 --reason 'first one'",
                  "viaduct models rollback fashion-mnist --expect 2",
                  "viaduct models rollout fashion-mnist 3 --share 10"},
     .main = verb_models},
    {.name = NULL},
};
