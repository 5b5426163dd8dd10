/* The second level of the table of verbs: `ckpt verify`, `models promote`, ... */
#include <string.h>

#include "lib/base/base.h"
#include "cli/verbs.h"

#define STORE_EXITS "5 a key or a store's credentials are wrong|75 the store is unreachable"
#define CKPT_EXITS "3 a file is damaged, which the command names|4 no such checkpoint|" STORE_EXITS
#define ALIAS_EXITS                                                                                \
    "3 a gate, a canary or a server failed|4 no such registry, model or version|5 your role does " \
    "not allow it|6 the alias points to another version, which the command prints"
#define COPY_EXITS "3 the copy is damaged|5 your role does not allow it|75 the copy is unreachable"

const struct subcommand bench_subcommands[] = {
    {"train", "SPEC", "measures how fast one process trains a built-in model",
     .options = "--steps|--threads|--full|--json", .overrides = true,
     .exits = "2 invalid spec|3 the loss is not finite",
     .examples = {"viaduct bench train job.yaml --full --threads 2 --json"}},
    {"allreduce", "", "measures how fast the ranks of a site sum a buffer",
     .options = "--ranks|--hosts|--mib|--apart|--json",
     .examples = {"viaduct bench allreduce --ranks 2 --mib 64"}},
    {.name = NULL},
};

const struct subcommand ckpt_subcommands[] = {
    {"ls", "RUN|ADDRESS", "lists the checkpoints of a run or an object store", .options = "--json",
     .json = "one list", .exits = "4 no such run or bucket|" STORE_EXITS,
     .examples = {"viaduct ckpt ls runs/train", "viaduct ckpt ls s3://bucket/train"}},
    {"show", "CKPT|ADDRESS", "prints step, position in the data, optimizer, tensors and files",
     .options = "--json", .json = "the manifest", .exits = CKPT_EXITS,
     .examples = {"viaduct ckpt show runs/train/ckpt/onprem/step-00000200"}},
    {"verify", "CKPT|RUN|ADDRESS", "reads every byte, and compares it with the manifest",
     .more = "With RUN, the command verifies all complete checkpoints. It finds damage in "
             "encrypted files also without the key.",
     .options = "--json", .json = "one object per line", .exits = CKPT_EXITS,
     .examples = {"viaduct ckpt verify runs/train", "viaduct ckpt verify s3://bucket/train"}},
    {"convert", "CKPT|RUN|ADDRESS OUT.safetensors",
     "writes all weights and buffers into one safetensors file",
     .more = "With RUN, the command converts the newest valid checkpoint. Load the file with "
             "`model.load_state_dict(safetensors.torch.load_file(OUT))`.",
     .options = "--dtype|--split|--json", .json = "{bytes, checkpoint, file, files, step, tensors}",
     .exits = CKPT_EXITS,
     .examples = {"viaduct ckpt convert runs/train model.safetensors",
                  "viaduct ckpt convert runs/train model.safetensors --dtype bf16 --split 5GB"}},
    {"unpack", "CKPT|RUN|ADDRESS DIR", "writes an unchanged program's files into a new folder",
     .more = "With RUN, the command takes the newest copy that has the save. The files keep their "
             "paths below DIR, and are plain even if the copy is encrypted.",
     .options = "--save|--json", .json = "{bytes, checkpoint, dir, files, step}",
     .exits = "3 a file is damaged|4 no such checkpoint or save|6 DIR exists|" STORE_EXITS,
     .examples = {"viaduct ckpt unpack runs/train best --save 500",
                  "viaduct ckpt unpack runs/train best --save checkpoint-500"}},
    {"keep", "CKPT|RUN|ADDRESS", "protects a checkpoint from deletion by checkpoint.keep",
     .options = "--undo", .exits = "4 no such checkpoint|" STORE_EXITS,
     .examples = {"viaduct ckpt keep runs/train/ckpt/onprem/step-00000200"}},
    {"upload", "RUN [ADDRESS]", "brings the object stores of an ended run up to date",
     .more = "Without ADDRESS, the command uses the stores in checkpoint.to. It also verifies each "
             "checkpoint in the stores, and uploads a damaged one again if the run directory still "
             "has that checkpoint.",
     .exits = CKPT_EXITS,
     .examples = {"viaduct ckpt upload runs/train",
                  "viaduct ckpt upload runs/train s3://archive/train"}},
    {"download", "ADDRESS DIR", "writes a store's newest valid copy into a new folder",
     .exits = CKPT_EXITS, .examples = {"viaduct ckpt download s3://bucket/train newest"}},
    {"merge", "CKPT|RUN CKPT|RUN...", "averages the weights of 2 to 32 checkpoints of one model",
     .more = "The result is a run directory, which `viaduct ckpt convert`, `viaduct export` and "
             "`viaduct run --from` accept.",
     .options = "--out|--weights|--json", .required = "--out",
     .json = "{averaged, checkpoint, copied, run, sources}",
     .exits = "3 a file is damaged|4 no such checkpoint|5 a key is wrong or missing",
     .examples = {"viaduct ckpt merge runs/first runs/second --out runs/average"}},
    {"drill", "COPY", "proves that training can resume from one copy",
     .more = "COPY is a site's folder, an object store or a checkpoint. The command restores it "
             "into a temporary folder, trains a few steps, and compares them with the run's.",
     .options = "--run|--steps|--spec|--site|--tolerance|--json", .overrides = true,
     .json = "{checkpoints, run, verdict}",
     .exits = "3 the drill failed|4 no such checkpoint, or the drill proved nothing|5 a key or a "
              "store's credentials are wrong",
     .examples = {"viaduct ckpt drill runs/train/ckpt/cloud",
                  "viaduct ckpt drill s3://bucket/train --run runs/train"}},
    {.name = NULL},
};

const struct subcommand models_subcommands[] = {
    {"ls", "[MODEL]", "lists versions with quality, aliases and origin",
     .options = "--registry|--json", .exits = "4 no such registry or model",
     .examples = {"viaduct models ls"}},
    {"show", "MODEL [VERSION]",
     "prints the aliases, servers and versions of a model, or one version",
     .options = "--registry|--audit|--json", .exits = "4 no such registry, model or version",
     .examples = {"viaduct models show chat 2", "viaduct models show chat --audit"}},
    {"register", "RUN", "adds the model in RUN/export as the next version",
     .more = "A repeated call adds nothing. If the run's spec has export.registry, that is the "
             "default of --registry.",
     .options = "--registry|--model|--json",
     .exits = "4 no such run or export|5 your role does not allow it",
     .examples = {"viaduct models register runs/train --model chat"}},
    {"promote", "MODEL VERSION", "makes a version the champion, which is the one that is served",
     .more = "The command compares the version with the champion, points the alias to it, and "
             "waits for the servers.",
     .options = "--registry|--alias|--expect|--reason|--force|--max-drop|--server|--timeout|--json",
     .exits = ALIAS_EXITS,
     .examples = {"viaduct models promote chat 2 --reason 'more data'",
                  "viaduct models promote chat 3 --alias staging"}},
    {"rollback", "MODEL", "points an alias to its previous version, without a comparison",
     .options = "--registry|--alias|--expect|--reason|--server|--timeout|--json",
     .exits = ALIAS_EXITS, .examples = {"viaduct models rollback chat --expect 2"}},
    {"verify", "", "compares every file of the registry with its database",
     .options = "--registry|--json", .exits = "3 a file is damaged|4 no such registry",
     .examples = {"viaduct models verify --registry /srv/models"}},
    {"serve", "MODEL [serve.KEY=VALUE ...]",
     "runs the champion in a model server, and switches at promotions",
     .options = "--registry|--timeout|--listen|--replay-every|--spec|--sync-every",
     .exits = "3 the server failed|4 no such model, champion or program",
     .examples = {"viaduct models serve chat --listen 127.0.0.1:8080"}},
    {"rollout", "MODEL VERSION", "tries a version as a canary, then promotes it or rolls back",
     .more = "The canary gets a share of the requests of `viaduct models serve`. For a version "
             "that is meant to answer differently, add --force: errors and latency then decide.",
     .options = "--registry|--expect|--reason|--force|--max-drop|--timeout|--share|--watch|--max-"
                "slowdown|--json",
     .exits = ALIAS_EXITS, .examples = {"viaduct models rollout chat 3 --share 10 --watch 300"}},
    {"deploy", "MODEL [VERSION] [serve.KEY=VALUE ...]",
     "writes manifests for Kubernetes, a dashboard and alerts",
     .options = "--registry|--spec|--out", .required = "--out",
     .exits = "4 no such registry, model or version",
     .examples = {"viaduct models deploy chat --out manifests"}},
    {"open", "MODEL VERSION", "prints a folder with the decrypted files of a version",
     .more = "The folder exists until the command's standard input ends.", .options = "--registry",
     .exits = "4 no such registry, model or version|5 the key is wrong or missing",
     .examples = {"viaduct models open chat 2"}},
    {"replicate", "COPY", "keeps a copy of the registry in an object store or a folder",
     .options = "--registry|--samples|--remove|--json", .exits = COPY_EXITS,
     .examples = {"viaduct models replicate s3://bucket/models"}},
    {"sync", "", "exchanges changes with all copies of the registry",
     .options = "--registry|--repair|--json", .exits = COPY_EXITS,
     .examples = {"viaduct models sync", "viaduct models sync --repair"}},
    {"clone", "COPY", "makes a registry at another site from a copy",
     .options = "--registry|--samples|--json", .exits = COPY_EXITS,
     .examples = {"viaduct models clone s3://bucket/models --registry /srv/models"}},
    {"restore", "COPY", "replaces a lost registry from a copy",
     .options = "--registry|--samples|--json", .exits = COPY_EXITS,
     .examples = {"viaduct models restore s3://bucket/models"}},
    {"grant", "USER ROLE", "makes a user viewer, operator, promoter or owner",
     .options = "--registry|--json", .exits = "5 you are not an owner",
     .examples = {"viaduct models grant oncall operator"}},
    {"roles", "", "lists the users and their roles", .options = "--registry|--json",
     .examples = {"viaduct models roles"}},
    {.name = NULL},
};

const struct subcommand *subcommand_find(const struct verb *v, const char *name)
{
    for (const struct subcommand *s = v->subcommands; name && s && s->name; s++)
        if (strcmp(s->name, name) == 0)
            return s;
    return NULL;
}

const struct verb *verb_narrow(const struct verb *v, const struct subcommand *s, struct verb *out)
{
    unsigned count = 0;
    if (!s)
        return v;
    *out = (struct verb){s->name,
                         s->arguments,
                         s->does,
                         s->more,
                         .parent = v->name,
                         .takes = v->takes,
                         .overrides = s->overrides,
                         .exits = s->exits,
                         .examples = {s->examples[0], s->examples[1]}};
    for (const struct option *o = v->options; o < v->options + CLI_OPTIONS_MAX && o->name; o++) {
        if (!words_have(s->options, o->name))
            continue;
        struct option *own = &out->options[count++];
        *own = *o;
        own->required = words_have(s->required, o->name);
        if (s->json && strcmp(o->name, "--json") == 0)
            own->help = s->json;
    }
    return out;
}
