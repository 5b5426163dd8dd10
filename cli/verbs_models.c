/* The rows of the table of verbs that concern checkpoints and models. */
#include "cli/verbs.h"

const struct verb verbs_of_models[] = {
    {"eval", "MODEL", "measures loss and accuracy of a checkpoint or an exported ONNX file",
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

    {"export", "RUN|CKPT", "exports a trained model again: evaluates, quantizes and checks it",
     .takes = TAKES_MODEL, .overrides = true,
     .more = "With a run directory, the command exports the newest valid checkpoint into "
             "RUN/export, and updates result.json and report.json. With a checkpoint folder, it "
             "writes model.onnx and model.safetensors into --out DIR. You can override export.* "
             "and data.*, except export.prune, which belongs to training.",
     .options = {{"--out", "DIR",
                  "writes only the model files, into this folder, default exported; the run does "
                  "not change",
                  TAKES_DIR},
                 JSON_OPTION("{files, model}")},
     .exits = "3 the accuracy gate failed, or the checkpoint is damaged|4 no checkpoint|6 the run "
              "is active",
     .examples = {"viaduct export runs/fashion-mnist export.gate.max_drop=0.002",
                  "viaduct export runs/fashion-mnist/ckpt/cloud/step-00000200 --out exported"},
     .main = verb_export},

    {"bench", "train SPEC | allreduce",
     "measures this machine: training in one process, or all-reduce inside a site",
     .nouns = "train|allreduce", .takes = TAKES_SPEC, .overrides = true,
     .options =
         {{"--steps", "N", "train: measured steps after the warm-up, default 50", TAKES_NUMBER},
          {"--threads", "T", "train: number of threads, default 1", TAKES_NUMBER},
          {"--full",
           .help =
               "train: trains the whole spec, evaluates the model, prints the hash of its weights"},
          {"--ranks", "R", "allreduce: number of ranks, default 2", TAKES_NUMBER},
          {"--hosts", "H", "allreduce: number of hosts that the ranks run on, default 1",
           TAKES_NUMBER},
          {"--mib", "N", "allreduce: size of a buffer in MiB, default 64", TAKES_NUMBER},
          {"--apart", .help = "allreduce: writes sums into a separate buffer"},
          JSON_OPTION("the result as one object")},
     .exits = "2 invalid spec|3 the loss is not finite",
     .examples = {"viaduct bench train job.yaml --full --threads 2 --json",
                  "viaduct bench allreduce --ranks 2 --mib 64"},
     .main = verb_bench},

    {"ckpt",
     "ls RUN | show CKPT | verify CKPT|RUN | convert CKPT|RUN OUT.safetensors | "
     "keep CKPT|RUN | upload RUN [ADDRESS] | download ADDRESS DIR | "
     "merge CKPT|RUN CKPT|RUN... | drill COPY",
     "lists, shows, verifies, converts and averages checkpoints",
     .nouns = "ls|show|verify|convert|keep|upload|download|merge|drill", .takes = TAKES_CKPT,
     .more = "CKPT is a folder like RUN/ckpt/SITE/step-00000200. `ls` lists the checkpoints of a "
             "run, newest first. `show` prints step, position in the data, optimizer, tensors and "
             "files of a checkpoint. `verify` reads every byte and compares it with the manifest; "
             "with RUN it verifies all published checkpoints. `convert` writes all weights and "
             "buffers into one file for `model.load_state_dict(safetensors.torch.load_file(OUT))`; "
             "with RUN it converts the newest valid checkpoint. `merge` averages the weights of 2 "
             "to 32 checkpoints of one model. It writes a run directory, which `convert`, `viaduct "
             "export` and `viaduct run --from` accept. To copy a checkpoint, copy the "
             "whole folder: model.h5 reads the weights from the files beside it. `drill` restores "
             "from one COPY (a site's folder, a store or a CKPT) into a temporary folder, trains a "
             "few steps, and compares them with the run's. It takes key.path=value; see "
             "docs/manual/losses.md. "
             "`keep` exempts a checkpoint from checkpoint.keep. CKPT may also be the ADDRESS of an "
             "object store, like s3://bucket/run. `upload` brings the stores of an ended run up "
             "to date. `download` writes the newest valid copy into a new folder.",
     .options = {{"--dtype", "TYPE", "convert: type of the weights, default: as in the model",
                  .choices = "fp32|fp16|bf16"},
                 {"--split", "SIZE",
                  "convert: writes several files of at most SIZE, like 5GB, and an index, in the "
                  "format of Hugging Face",
                  TAKES_TEXT},
                 {"--out", "DIR", "merge: the folder to create", TAKES_DIR},
                 {"--undo", NULL, "keep: the run may delete it again", TAKES_NOTHING},
                 {"--weights", "LIST",
                  "merge: a weight for each source, like 2,1,1; default: equal", TAKES_TEXT},
                 {"--run", "RUN", "drill: the run to compare with, default: the one around COPY",
                  TAKES_RUN},
                 {"--steps", "N", "drill: steps to train, default 8", TAKES_NUMBER},
                 {"--spec", "SPEC", "drill: replaces the spec in the checkpoint", TAKES_SPEC},
                 {"--site", "NAME", "drill: the site of this machine, if the spec restricts data",
                  TAKES_TEXT},
                 {"--tolerance", "X",
                  "drill: allowed relative difference of the losses, default 0.001", TAKES_NUMBER},
                 JSON_OPTION("ls: one list; show: the manifest; verify: one object per line; "
                             "convert: {bytes, checkpoint, file, files, step, tensors}; merge: "
                             "{averaged, checkpoint, copied, run, sources}; drill: "
                             "{checkpoints, run, verdict}")},
     .exits = "3 a part is damaged, which the command names, or a drill failed|4 no such "
              "checkpoint, or a drill proved nothing|5 a key or a store's credentials are wrong",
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
     .options = {{"--stores", .help = "also replaces the run's encrypted copies in object stores"},
                 {"--skip-sites", .help = "joined sites give no exit code 6; rekey each yourself"},
                 {"--registry", "DIR", "a further registry to check", TAKES_DIR}},
     .exits = "3 a file is damaged|4 no such run|5 a key is wrong or missing|6 the run is active, "
              "or a copy or a joined site may still need an old key",
     .examples = {"viaduct rekey runs/secret new.key",
                  "viaduct rekey backup/step-00000200 new.key"},
     .main = verb_rekey},

    {"models",
     "ls [MODEL] | show MODEL [VERSION] | register RUN | promote MODEL VERSION | rollback MODEL | "
     "verify | serve MODEL | rollout MODEL VERSION | deploy MODEL [VERSION] | open MODEL VERSION | "
     "replicate COPY | sync | clone COPY | restore COPY | grant USER ROLE | roles",
     "manages the model registry: versions, and which of them is served",
     .nouns = "ls|show|register|promote|rollback|verify|serve|rollout|deploy|open|replicate|sync|"
              "clone|restore|grant|roles",
     .takes = TAKES_TEXT,
     .more = "`ls` lists versions with accuracy, aliases and origin. `show` prints the aliases and "
             "versions of a model, or everything about one VERSION. `register` adds the model in "
             "RUN/export as the next version; a repeated call adds nothing. `promote` compares a "
             "version with the champion, points an alias to it, and waits for the servers. "
             "`rollback` points the alias to its previous version, without a comparison. `verify` "
             "compares every file with the database. `serve` runs the champion in a model server, "
             "and follows promotions. `rollout` gives a version a share of the traffic, then "
             "promotes it or rolls back. `deploy` writes manifests for Kubernetes, a dashboard and "
             "alerts. `serve` and `deploy` take settings as serve.KEY=VALUE. `open` prints a "
             "folder with a version's decrypted files, and keeps it until its input ends. "
             "`replicate` keeps a COPY of the registry in a store or a folder. `sync` exchanges "
             "changes with all copies. `clone` makes a registry at another site from a copy, and "
             "`restore` replaces a lost one. `grant` makes a user viewer, operator, promoter or "
             "owner, and `roles` lists the users. See "
             "docs/manual/serving.md.",
     .options =
         {{"--registry", "DIR",
           "registry folder, default models; for register: export.registry of the run's spec",
           .takes = TAKES_DIR},
          {"--model", "NAME",
           "register: name of the model, default export.model of the run's spec, or the job's name",
           .takes = TAKES_TEXT},
          {"--alias", "NAME",
           "promote, rollback: alias to change, default champion; servers see another alias as "
           "MODEL.NAME",
           .takes = TAKES_TEXT},
          {"--expect", "N",
           "promote, rollback, rollout: change the alias only if it points to version N now (0: to "
           "none)",
           .takes = TAKES_NUMBER},
          {"--reason", "TEXT", "promote, rollback, rollout: a reason for the audit log",
           .takes = TAKES_TEXT},
          {"--force", .help = "promote, rollout: overrides a failed comparison or limit; needs "
                              "--reason, and is logged"},
          {"--max-drop", "X",
           "promote, rollout: largest loss of quality against the champion, default 0.02",
           .takes = TAKES_NUMBER},
          {"--server", "URL", "promote, rollback: also waits until this Triton serves the version",
           .takes = TAKES_TEXT},
          {"--timeout", "SECONDS",
           "promote, rollback, rollout, serve: time for a server to load a version, default 600",
           .takes = TAKES_NUMBER},
          {"--share", "PERCENT", "rollout: share of the requests for the canary, default 10",
           .takes = TAKES_NUMBER},
          {"--watch", "SECONDS", "rollout: how long the canary must do well, default 60",
           .takes = TAKES_NUMBER},
          {"--max-slowdown", "X",
           "rollout: largest ratio of the canary's latency to the champion's, default 2",
           .takes = TAKES_NUMBER},
          {"--listen", "HOST:PORT", "serve: address for clients, default 127.0.0.1:8000",
           .takes = TAKES_TEXT},
          {"--replay-every", "SECONDS",
           "serve: interval between replays of the evaluation, default 600; 0: none",
           .takes = TAKES_NUMBER},
          {"--spec", "SPEC", "serve, deploy: uses the section `serve` of this spec",
           .takes = TAKES_SPEC},
          {"--out", "DIR", "deploy: folder for the files", .takes = TAKES_DIR},
          {"--sync-every", "SECONDS",
           "serve: interval between exchanges with the copies, default 30; 0: none",
           .takes = TAKES_NUMBER},
          {"--samples", .help = "replicate, clone, restore: evaluation samples travel too"},
          {"--remove", .help = "replicate: sends no more changes to this copy"},
          {"--repair", .help = "sync: reads all versions on both sides, and replaces damaged ones"},
          {"--audit", .help = "show: prints who changed which alias, when and why"},
          JSON_OPTION("the output as JSON")},
     .exits =
         "3 damaged, or a gate, a canary or a server failed|4 no such registry, model, version or "
         "program|5 no "
         "permission to change it|6 the alias points to another version, which the command "
         "prints|75 a copy is absent",
     .examples = {"viaduct models register runs/fashion-mnist && viaduct models promote "
                  "fashion-mnist 1 --reason 'first one'",
                  "viaduct models rollback fashion-mnist --expect 2",
                  "viaduct models rollout fashion-mnist 3 --share 10"},
     .main = verb_models},
    {.name = NULL},
};
