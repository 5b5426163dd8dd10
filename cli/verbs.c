/* The table of verbs: what each takes, does and ends with. Help, usage errors, completion and the
 * man page are made of it. */
#include <string.h>

#include "run/agent/agent.h"
#include "ckpt/backup/backup.h"
#include "lib/base/base.h"
#include "cli/clean/clean.h"
#include "cli/verbs.h"
#include "coordinator/coordinator.h"
#include "ps/ps.h"
#include "worker/worker.h"

#define JOB_FROM_OPTION                                                                  \
    {"--from", "CHECKPOINT",                                                             \
     "the job's first start begins a new run from the weights of this checkpoint; with " \
     "--resume, it goes back to this checkpoint or step",                                \
     TAKES_CKPT}
#define JOB_RESUME_OPTION                                                                \
    {"--resume", .help = "with --from: takes the run in --dir back to that checkpoint; " \
                         "without --from, a job always resumes the run in --dir"}

static const struct verb verbs_of_runs[] = {
    {"init", "[NAME]", "writes a job spec for your PyTorch script or a built-in model",
     .more =
         "The command asks no questions and overwrites no file. Without --torch, the spec is "
         "for a built-in model, and goes to stdout. Image size and number of classes then come "
         "from the data files. With --torch, put the program's arguments last, after --. For known "
         "trainers and commands, the spec then has checkpoint.folder and worker.resume_args.",
     .options =
         {{"--torch",
           .help = "for your own PyTorch model. If NAME is a script, a module or a command of the "
                   "PATH, writes its spec, chooses `parallel`, and prints why. Of a batch script, "
                   "it takes "
                   "the #SBATCH lines and the program. If NAME is a folder, "
                   "writes train.yaml there, and an example train.py unless it has Python files"},
          {"--sites", "N",
           "number of sites that train, default 1, or 2 if the sites have `via: join`",
           TAKES_NUMBER},
          {"--gpus", "N",
           "number of GPUs per site, with one rank each; default: the GPUs of this machine, or one "
           "rank per site with --hub",
           TAKES_NUMBER},
          {"--hub", "HOST:PORT", "with --torch: adds a hub, which all sites join at this address",
           TAKES_TEXT},
          {"--store", "ADDRESS", "keeps copies of the checkpoints in this object store",
           TAKES_TEXT},
          {"--key", "FILE",
           "encrypts checkpoints and models with this key of age; creates the key if FILE does not "
           "exist",
           TAKES_FILE},
          {"--via", "LAUNCHER", "how the processes of the sites start, default local",
           .choices = "local|mpirun|slurm|join|ssh"},
          {"--host", "[USER@]HOST",
           "with --via ssh or slurm: adds that machine as the site `cloud`, which Viaduct prepares "
           "over SSH",
           TAKES_TEXT},
          {"--cloud", "HOST:PORT",
           "with --via slurm: adds a site `cloud` that joins through this port of the login node "
           "(see `viaduct relay`)",
           TAKES_TEXT},
          {"--family", "NAME", "built-in model, default cnn", .choices = "cnn|mlp"},
          {"--data", "DIR",
           "for a built-in model: folder with train-images-idx3-ubyte, train-labels-idx1-ubyte, "
           "t10k-images-idx3-ubyte and t10k-labels-idx1-ubyte, each plain or .gz; default: "
           "Fashion-MNIST from its Debian package",
           TAKES_DIR},
          {"--out", "FILE", "for a built-in model: writes to FILE instead of stdout", TAKES_FILE}},
     .exits =
         "4 no such program, no data in --data DIR, or no age-keygen|5 age refuses the key|6 a "
         "file of that name exists",
     .examples = {"viaduct init --torch train.py --sites 2 -- --output_dir out",
                  "viaduct init --torch spirals && viaduct run spirals/train.yaml",
                  "viaduct init --torch train.py --hub hub.example.org:7443 --key ~/run.key "
                  "--store s3://bucket/train",
                  "viaduct init mnist --sites 2 --data /data/mnist --out mnist.yaml"},
     .main = verb_init},

    {"validate", "SPEC", "checks a job spec and lists all errors", .takes = TAKES_SPEC,
     .overrides = true,
     .more =
         "Each error has file, line, column, the allowed values and the most similar name. The "
         "command also checks the data files of local sites. Use - as SPEC to read standard input.",
     .options = {JSON_OPTION("the list as JSON")}, .exits = "2 the spec has errors|4 no such file",
     .examples = {"viaduct validate job.yaml", "viaduct validate job.yaml train.batch=512 --json"},
     .main = verb_validate},

    {"plan", "SPEC", "predicts memory, step time and the bytes between sites", .takes = TAKES_SPEC,
     .overrides = true,
     .more = "With `parallel: torchrun`, the command does not start the program. In the other "
             "modes, it starts a Python script once to measure it. It does not start a program in "
             "another language. It also lists the files that a joining site receives. With --model "
             "it starts no script, and estimates each node's memory for an own loop, or the step "
             "time of an unchanged program. MODEL is a number such as 70B, a safetensors file or "
             "index, a Hugging Face config.json, or a folder with these.",
     .options =
         {JSON_OPTION("the plan as JSON, as in RUN/plan.json"),
          {"--worker", "PROGRAM", "plans for your own training program", TAKES_FILE},
          {"--link", "RATE,DELAY", "proposes sync.between for this link between the sites",
           TAKES_TEXT},
          {"--gpu-memory", "GB", "checks that the ranks fit GPUs with this much memory each",
           TAKES_NUMBER},
          {"--in-place", .help = "lets an own loop write to its real working folder"},
          {"--model", "MODEL", "plans from the shapes of a model, without loading it", TAKES_FILE},
          {"--state", "BYTES",
           "with --model: bytes of weights and optimizer state per parameter, default 12",
           TAKES_NUMBER},
          {"--shard", "RANKS",
           "with --model: number of ranks that shard the state, default all of a site; 1 for DDP",
           TAKES_NUMBER},
          {"--step-time", "SECONDS", "with --model: the time of a step, for --link", TAKES_NUMBER}},
     .exits = "1 --gpu-memory could not measure the program|2 the spec has errors",
     .examples = {"viaduct plan job.yaml", "viaduct plan job.yaml --link 100Mbit/s,50ms",
                  "viaduct plan job.yaml 'sites=[{name: a, via: local, ranks: 2}]' --json"},
     .main = verb_plan},

    {"rehearse", "SPEC", "checks that a restart does not change your training", .takes = TAKES_SPEC,
     .overrides = true,
     .more =
         "With `parallel: torchrun`, the command gives each site its own folder, as on separate "
         "machines. It trains until Viaduct has copied the first save, kills a rank, lets the "
         "program resume for a few steps, and compares with plain torchrun. Your checkpoint.folder "
         "stays as it is. If the spec lacks that folder or worker.resume_args, the command sees "
         "where the program saves, and prints the keys to add. With `parallel: script`, it trains "
         "a few steps twice: undisturbed, and "
         "with a kill, a stop and a resume. It prints `same`, or the first step and value that "
         "differ. With several sites, it also compares the script with plain torchrun, up to "
         "rounding. It runs the first two sites on this machine, where they have two ranks each or "
         "divide the GPUs. It uses the spec's numbers of ranks if the script then fails, or if you "
         "override `sites`. On GPUs, or with at least a million parameters, it prints the time of "
         "a step beside that under torchrun. It exports nothing, and usually ends the program "
         "before the code after its loop. The program's changes to its working folder are "
         "discarded, but it can overwrite files elsewhere.",
     .options = {{"--steps", "N",
                  "number of steps, default 16; with `parallel: torchrun`, after the kill",
                  TAKES_NUMBER},
                 {"--in-place", .help = "lets the script write to its real working folder"},
                 JSON_OPTION("{verdict, steps, difference, hints, notes, way_out, torchrun, ...}")},
     .exits =
         "0 same|1 a restart or torchrun gives other values, or no restart could be tested|2 "
         "invalid spec, one that lacks worker.resume_args, or one that cannot be rehearsed here|3 "
         "the script fails even undisturbed",
     .examples = {"viaduct rehearse train.yaml",
                  "viaduct rehearse train.yaml --steps 100 'sites=[{name: a, ranks: 4}]'"},
     .main = verb_rehearse},

    {"run", "SPEC", "trains a model, then exports it", .takes = TAKES_SPEC, .overrides = true,
     .more = "Ctrl-C, SIGTERM or a closed terminal saves a checkpoint and stops the run. A second "
             "Ctrl-C, after one second or later, ends it at once. If a run does not complete, the "
             "command prints the command that resumes it. Under mpirun, the MPI ranks are the "
             "ranks of one site.",
     .options =
         {{"--dir", "RUN",
           "run directory, default runs/NAME; must be empty, unless you add --resume", TAKES_RUN},
          {"--resume", .help = "resumes from the newest valid checkpoint; you may change most "
                               "keys, such as sites, worker.args, checkpoint and export"},
          {"--from", "CHECKPOINT",
           "starts a new run from the weights of this checkpoint. With --resume, goes back to this "
           "checkpoint or step, moves later checkpoints to a set-aside folder, and lets you change "
           "the learning rate. An unchanged program gets its whole save, which usually holds its "
           "old learning rate",
           TAKES_CKPT},
          {"--site", "NAME",
           "with mpirun: the site that the MPI ranks work for, default the first; with "
           "--coordinator: a site with `via: join`",
           TAKES_SITE},
          {"--coordinator", "HOST:PORT",
           "joins the run whose coordinator listens there; needs --site and --token; works with "
           "and without mpirun",
           TAKES_TEXT},
          {"--token", "FILE",
           "token of the site, from that run or `viaduct token`; not needed again with "
           "the same --dir",
           TAKES_FILE},
          {"--logs", "CHOICE", "with --coordinator: as for `viaduct join`", .choices = "send|keep"},
          {"--managed", NULL,
           "for systemd or Kubernetes: starts the run, or continues it after a signal or a crash. "
           "A run that has completed, has failed or got `viaduct stop` is not started again"},
          {"--attempt", "N",
           "with --managed: a higher number than before resumes a run that has ended, default 1",
           TAKES_NUMBER},
          {"--once", "ID", "if a start with this ID has used --from, resumes instead",
           .hidden = true},
          {"--external-gang", "NAME", "mpirun started the ranks of this site", .hidden = true},
          {"--ranks", "N", "number of ranks of a site that joins", .hidden = true},
          {"--worker", "PROGRAM",
           "your own training program, which every rank runs; for a spec without `worker`",
           TAKES_FILE}},
     .exits = "2 invalid spec|3 the job failed|4 no valid checkpoint is left, or no such site|5 "
              "the token was refused|6 the directory is in use or not empty|75 the coordinator was "
              "unreachable, or a rank of the MPI job died",
     .examples = {"viaduct run job.yaml", "viaduct run job.yaml --resume train.epochs=10",
                  "viaduct run job.yaml --site edge --coordinator trainer.example.org:7000 --token "
                  "edge.token"},
     .main = verb_run},

    {"submit", "SPEC", "submits the sites with `via: slurm` as a Slurm job", .takes = TAKES_SPEC,
     .overrides = true,
     .options = {{"--dir", "RUN",
                  "run directory on a file system that all nodes share, default runs/NAME",
                  TAKES_RUN},
                 JOB_FROM_OPTION,
                 JOB_RESUME_OPTION,
                 {"--program", "PATH",
                  "path of `viaduct` on the nodes, if it differs from this one: inside a "
                  "container, or a script that starts one",
                  TAKES_FILE},
                 JSON_OPTION("job ID, script and run directory")},
     .exits =
         "2 invalid spec|4 sbatch is not installed|6 the run is active|75 Slurm does not answer",
     .examples = {"viaduct submit job.yaml", "viaduct submit job.yaml --dir runs/first --json"},
     .main = verb_submit},

    {"slurm", "render SPEC", "prints the batch script that `viaduct submit` would submit",
     .nouns = "render", .takes = TAKES_SPEC, .overrides = true,
     .options = {{"--site", "NAME",
                  "prints the script for a site with `via: join`, to submit on another cluster",
                  TAKES_SITE},
                 {"--dir", "RUN",
                  "run directory, default runs/NAME; with --site: default runs/join-SITE",
                  TAKES_RUN},
                 JOB_FROM_OPTION,
                 JOB_RESUME_OPTION,
                 {"--token", "FILE", "with --site: path of the token file on that cluster",
                  TAKES_FILE},
                 {"--patience", "HOURS",
                  "with --site: how long the job waits while the run is unreachable, as for "
                  "`viaduct join`",
                  TAKES_NUMBER},
                 {"--logs", "CHOICE", "with --site: as for `viaduct join`", .choices = "send|keep"},
                 {"--program", "PATH",
                  "path of `viaduct` on the nodes, if it differs from this one: inside a "
                  "container, or a script that starts one",
                  TAKES_FILE}},
     .exits = "2 invalid spec",
     .examples = {"viaduct slurm render job.yaml > job.sh && sbatch --test-only job.sh",
                  "viaduct slurm render job.yaml --site cloud --token cloud.token --dir "
                  "/scratch/cloud > cloud.sh"},
     .main = verb_slurm},

    {"status", "RUN", "shows phase, step, loss and sites of a run", .takes = TAKES_RUN,
     .more =
         "If RUN is a folder with runs, such as `runs`, the command lists them. DISK is the size "
         "of a run directory, and SAVES that of its checkpoint.folder on this machine.",
     .options = {JSON_OPTION("active run: phase, step, loss, rates, sites; ended run: status, "
                             "step, error, checkpoint, final, and the resume command")},
     .exits = "4 no such run",
     .examples = {"viaduct status runs/fashion-mnist", "viaduct status runs/fashion-mnist --json",
                  "viaduct status runs"},
     .main = verb_status},

    {"top", "RUN", "shows steps, loss, times, sites and events live, on a full screen",
     .takes = TAKES_RUN,
     .options = {{"--once", .help = "prints the screen once, for a pipe or a file"},
                 JSON_OPTION(
                     "the output of `status --json`, one line every 2 s until the run ends")},
     .exits = "4 no such run",
     .examples = {"viaduct top runs/fashion-mnist", "viaduct top runs/fashion-mnist --once"},
     .main = verb_top},

    {"logs", "RUN", "prints the logs of all processes in order of time", .takes = TAKES_RUN,
     .more = "With `parallel: torchrun`, that includes the output that joined sites send. The "
             "command names each site whose output is elsewhere.",
     .options = {{"--follow", .letter = 'f', .help = "keeps printing new lines"},
                 {"--who", "ROLE SITE/I",
                  "only one process, role or site: worker onprem/0, ps, onprem", TAKES_TEXT},
                 {"--level", "LEVEL", "only this level and more severe ones",
                  .choices = "error|warn|info|debug|trace"},
                 JSON_OPTION("one object per line"),
                 {"--remote", .help = "for a person on another machine", .hidden = true}},
     .exits = "4 no such run or process",
     .examples = {"viaduct logs runs/fashion-mnist --level warn",
                  "viaduct logs runs/fashion-mnist -f --who worker onprem/0"},
     .main = verb_logs},

    {"stop", "RUN", "saves a checkpoint and stops a run", .takes = TAKES_RUN,
     .more = "With `parallel: torchrun`, a Trainer or Lightning saves at once. Another program "
             "gets SIGTERM, and saves only if it has a handler for that. The command waits for 30 "
             "s. A longer save continues after that, so resume only when `viaduct status` shows "
             "that the run has stopped.",
     .exits = "0 stopped or completed|6 the run was not active|75 still saving after 30 s",
     .examples = {"viaduct stop runs/fashion-mnist",
                  "viaduct stop runs/fashion-mnist && viaduct status runs/fashion-mnist"},
     .main = verb_stop},

    {"clean", "RUN", "shows which files of a run can go, and removes them on request",
     .takes = TAKES_RUN,
     .more = "RUN is a run with `parallel: torchrun`, or the --dir of a site that has joined one. "
             "The command never touches checkpoint.folder, the stores, or an active run's newest "
             "copy.",
     .options =
         {{"--remove", "KIND",
           "removes the old copies, the set-aside files, or the whole of a run that has ended",
           .choices = "copies|set-aside|run"},
          {"--force",
           .help = "removes a run despite a warning, such as that of a model's only copy"},
          JSON_OPTION("one line per kind: {kind, removed, bytes, paths, notes, warnings}"),
          {"--by", "NAME", "the person on another machine", .hidden = true}},
     .exits = "3 the newest copy is damaged|4 no such run|6 the run is active, or a warning needs "
              "--force",
     .examples = {"viaduct clean runs/train", "viaduct clean runs/train --remove copies"},
     .main = verb_clean},

    {"join", "[HOST:PORT]", "adds this machine to an active run as a site", .takes = TAKES_TEXT,
     .overrides = true,
     .more = "The machine needs no open port. The token contains the address of the run; HOST:PORT "
             "overrides it. Several addresses of the run's gateway, with commas between them, are "
             "tried in turn. If the data has another path on this machine, override data.* or "
             "worker.args. You may also override the other keys of worker and encryption. All "
             "other keys come from the run. Ctrl-C leaves the run gracefully.",
     .options = {{"--site", "NAME",
                  "a site of the run with `via: join`, default: the site of the token", TAKES_TEXT},
                 {"--token", "FILE", "token from `viaduct run` or `viaduct token`", TAKES_FILE},
                 {"--dir", "DIR",
                  "folder for this machine's files, default runs/join-SITE; a folder that has "
                  "joined needs no token to join again",
                  TAKES_DIR},
                 {"--patience", "HOURS",
                  "whole hours to retry while the run is unreachable, for example because it waits "
                  "in the Slurm queue, and to wait for other nodes. Default: ten minutes, "
                  "but a first join without --managed retries for only 3 s",
                  TAKES_NUMBER},
                 {"--node", "N",
                  "number of this machine in a site with several nodes, from 0; all nodes need the "
                  "same --dir, on a shared file system. Without it, a Slurm job starts its other "
                  "nodes itself",
                  TAKES_NUMBER},
                 {"--logs", "CHOICE",
                  "whether the ranks' output goes to the coordinator, with `parallel: torchrun`; "
                  "the folder remembers it. Default at a first join: send, but keep in an "
                  "encrypted run",
                  .choices = "send|keep"},
                 {"--leave-when", "COMMAND",
                  "a shell command that runs every 5 s; its success acts like SIGTERM. Default: "
                  "the variable VIADUCT_LEAVE_WHEN",
                  TAKES_TEXT},
                 {"--managed", NULL,
                  "for a scheduler that restarts failed commands: exits with 143 after SIGTERM, "
                  "and waits for the return of another node that has left. It uses a new token "
                  "even if --dir has joined before"}},
     .exits = "0 the run ended, or this machine left it|3 the run failed, or refused this site|4 "
              "this machine lacks a package, an input or disk space|5 "
              "the token or the certificate was refused|75 the coordinator was unreachable, or "
              "another node did not come|143 this machine left after SIGTERM or a warning, with "
              "--managed",
     .examples = {"viaduct join --token edge.token",
                  "viaduct join 10.0.0.1:7000 --site edge --token edge.token "
                  "data.train.images=/data/images.gz"},
     .main = verb_join},

    {"takeover", "DIR", "continues a run at a joined site, after its coordinator is lost",
     .takes = TAKES_DIR, .overrides = true,
     .more = "DIR is the --dir of that site. The command starts a new hub on this machine and "
             "stays until the run ends. The other sites join it with new tokens and their old "
             "--dir. It needs `parallel: script` or `torchrun`. The same command continues a hub "
             "that has ended.",
     .options = {{"--door", "HOST:PORT", "where the new hub listens", TAKES_TEXT},
                 {"--door-address", "HOST:PORT", "what all sites connect to, default: --door",
                  TAKES_TEXT},
                 {"--token", "FILE,...",
                  "reusable tokens that stay valid; their sites reconnect by themselves if one of "
                  "their addresses leads to the new hub",
                  TAKES_FILE},
                 {"--alone", NULL,
                  "do not wait for the other sites; steps that only they have are repeated"},
                 {"--dir", "RUN", "run directory of the new hub, default DIR/hub", TAKES_DIR}},
     .exits = "2 the run cannot be taken over|3 the job failed|4 no such site|6 the coordinator "
              "still answers, or RUN is in use|75 the site cannot reach the new hub",
     .examples = {"viaduct takeover /data/lm --door 0.0.0.0:7443 --door-address gpu1:7443",
                  "viaduct takeover /data/lm --door gpu1:7443 --alone"},
     .main = verb_takeover},

    {"relay", "RUN", "connects other machines to a run", .takes = TAKES_RUN,
     .more = "For sites with `via: ssh`, it starts their relay in the background again, and "
             "returns. For sites with `via: join`, it forwards a port to a run in a Slurm job. "
             "Then start it on a host that other machines can reach, such as the login node of a "
             "cluster. The spec needs `coordinator: {door: SITE}`, and that site needs a "
             "`door_address` with this host and a port. You can start the relay before the run. It "
             "finds the run's new node after Slurm has requeued the job, and ends when the run "
             "completes. It forwards encrypted bytes and has no keys.",
     .options =
         {{"--listen", "HOST:PORT",
           "address to listen on, default: the port of door_address on all addresses of this host",
           TAKES_TEXT}},
     .exits = "0 the run completed|4 no such run",
     .examples = {"viaduct relay runs/first", "viaduct relay runs/first --listen 127.0.0.1:7443"},
     .main = verb_relay},

    {"token", "RUN", "creates a token with which a machine can join", .takes = TAKES_RUN,
     .options = {{"--site", "NAME", "the site that the machine becomes", TAKES_SITE,
                  .required = true}},
     .exits = "4 no such site",
     .examples = {"viaduct token runs/fashion-mnist --site edge",
                  "viaduct token runs/fashion-mnist --site edge | xargs -I FILE scp FILE edge:"},
     .main = verb_token},

    {"apply", "RUN [SPEC]", "brings a changed program, spec or list of sites into a live run",
     .takes = TAKES_RUN, .overrides = true,
     .more = "For `parallel: torchrun`. The command shows what differs, and checks it. After the "
             "program's next save, all ranks start again with the new version. If that version "
             "fails before its first step, the run returns to the version before. Without SPEC, "
             "the command takes the run's own spec, and the program's files as they are now.",
     .options = {{"--force", .help = "accepts a site's own override or edited file, skips the "
                                     "checks of the syntax and of the global batch, and restarts "
                                     "the ranks even if nothing differs"},
                 {"--by", "NAME", "the person on another machine", .hidden = true}},
     .exits = "2 the change is refused|3 the new version has failed|4 no such run|5 the role does "
              "not allow it|6 the run is "
              "not active, or has ended meanwhile|75 interrupted",
     .examples = {"viaduct apply runs/gpt", "viaduct apply runs/gpt train.yaml",
                  "viaduct apply runs/gpt 'worker.args=[--eval_every, 500]'"},
     .main = verb_apply},

    {"drain", "RUN", "removes a joined site gracefully", .takes = TAKES_RUN,
     .options = {{"--site", "NAME", "the site to remove", TAKES_SITE, .required = true},
                 {"--give-up", .help = "with a hub: ends the wait for a lost site; the run repeats "
                                       "the steps that only this site has saved"}},
     .exits = "4 no such site|6 the run is not active|75 the coordinator does not answer",
     .examples =
         {"viaduct drain runs/fashion-mnist --site edge",
          "viaduct drain runs/fashion-mnist --site edge && viaduct status runs/fashion-mnist"},
     .main = verb_drain},

    {"grant", "RUN", "gives a person a role, and creates a token for `viaduct login`",
     .takes = TAKES_RUN,
     .more = "A viewer may use status and logs. An operator may also use stop and drain. An owner "
             "may also use `drain --give-up`, access and revoke. A maintainer may also use apply, "
             "and so run any code on all machines of the run.",
     .options = {{"--user", "NAME", "the person", TAKES_TEXT, .required = true},
                 {"--role", "ROLE", "the person's role",
                  .choices = "viewer|operator|owner|maintainer", .required = true}},
     .examples = {"viaduct grant runs/fashion-mnist --user oncall --role operator",
                  "viaduct grant runs/fashion-mnist --user guest --role viewer"},
     .main = verb_grant},

    {"login", "[HOST:PORT]", "gets access to a run on another machine", .takes = TAKES_TEXT,
     .more =
         "Then give DIR in place of RUN to status, logs, stop, drain, apply, access and revoke.",
     .options = {{"--token", "FILE", "from `viaduct grant`", TAKES_FILE, .required = true},
                 {"--dir", "DIR", "new folder for your access key", TAKES_DIR, .required = true}},
     .exits = "5 the token was refused|75 the coordinator does not answer",
     .examples = {"viaduct login --token user.oncall.token --dir mnist",
                  "viaduct login localhost:7400 --token user.guest.token --dir mnist"},
     .main = verb_login},

    {"access", "RUN", "lists the keys of machines and people, with their roles", .takes = TAKES_RUN,
     .options = {JSON_OPTION("name, role, key, state, since and by of each entry")},
     .examples = {"viaduct access runs/fashion-mnist", "viaduct access runs/fashion-mnist --json"},
     .main = verb_access},

    {"revoke", "RUN", "shuts a site, a person or one key out at once", .takes = TAKES_RUN,
     .options = {{"--site", "NAME", "a joined site, with all its machines", TAKES_SITE},
                 {"--user", "NAME", "a person, with all keys", TAKES_TEXT},
                 {"--key", "ID", "the certificates of one key from `viaduct access`", TAKES_TEXT}},
     .exits = "4 no such site, user or key|5 not an owner",
     .examples = {"viaduct revoke runs/fashion-mnist --site edge",
                  "viaduct revoke runs/fashion-mnist --user guest"},
     .main = verb_revoke},

    {"report", "RUN", "writes the HTML report RUN/report.html again", .takes = TAKES_RUN,
     .exits = "4 no such run",
     .examples = {"viaduct report runs/fashion-mnist",
                  "viaduct report runs/killed && xdg-open runs/killed/report.html"},
     .main = verb_report},

    {"audit", "RUN", "verifies the audit log, and reports how a run's data is protected",
     .takes = TAKES_RUN,
     .options = {{"--head", "HEAD",
                  "the newest hash that an earlier audit printed; the log must still contain it",
                  TAKES_TEXT},
                 {"--out", "FILE", "the HTML report; default: RUN/audit.html", TAKES_FILE},
                 JSON_OPTION("{head, counts, findings, entries}; writes HTML only with --out")},
     .exits = "1 a finding needs attention|3 the log is damaged|4 no such run",
     .examples = {"viaduct audit runs/fashion-mnist", "viaduct audit runs/gpt --json"},
     .main = verb_audit},
    {.name = NULL},
};

static const struct verb other_verbs[] = {
    {"doctor", "[SPEC]", "checks that this machine has what a spec needs", .takes = TAKES_SPEC,
     .overrides = true,
     .more = "The command checks only what SPEC uses: Python, PyTorch, the script's imports, GPUs, "
             "shared memory, launcher, keys, and the packages for the export. It writes and "
             "deletes a small file in each object store. It does not start the script. Each "
             "problem comes with a fix. Without SPEC, the command lists all that Viaduct can use.",
     .options = {{"--site", "NAME",
                  "checks this machine as a node of that site; default: as the machine that starts "
                  "the run",
                  TAKES_SITE},
                 JSON_OPTION("the result as JSON, with the names of all failpoints, where tests "
                             "can inject faults")},
     .exits = "0 nothing that is needed is missing|1 something is missing|2 invalid spec|4 no such "
              "file or site",
     .examples = {"viaduct doctor train.yaml",
                  "viaduct doctor train.yaml --site cloud encryption.key=run.key",
                  "viaduct doctor --json"},
     .main = verb_doctor},

    {"schema", "", "prints the JSON Schema of job specs",
     .options = {JSON_OPTION("no effect: JSON is the default"),
                 {"--man", .help = "prints the man page viaduct-spec(5) instead"},
                 {"--markdown", .help = "prints docs/manual/spec.md instead"}},
     .examples = {"viaduct schema > viaduct.schema.json", "viaduct schema --man | man -l -"},
     .main = verb_schema},

    {"completion", "bash|zsh|fish", "prints a completion script for your shell",
     .nouns = "bash|zsh|fish",
     .examples = {"viaduct completion bash > ~/.local/share/bash-completion/completions/viaduct",
                  "viaduct completion fish > ~/.config/fish/completions/viaduct.fish"},
     .main = verb_completion},

    {"help", "[COMMAND [SUBCOMMAND]]", "lists all commands, or explains one", .takes = TAKES_VERB,
     .more = "`viaduct help notices` lists the kinds of notice.",
     .options = {{"--man", .help = "prints the man page viaduct(1) instead"},
                 {"--markdown", .help = "prints docs/manual/commands.md instead"}},
     .examples = {"viaduct help ckpt verify", "viaduct help --man | man -l -"}, .main = verb_help},

    {"version", "", "prints version and build",
     .options = {JSON_OPTION("{version, frame_version, spec}")},
     .examples = {"viaduct version", "viaduct version --json"}, .main = verb_version},

    {"complete", .main = verb_complete, .role = true},
    {"coordinator", .main = coordinator_main, .role = true},
    {"uploader", .main = backup_uploader_main, .role = true},
    {"agent", .main = agent_main, .role = true},
    {"mask", .main = agent_mask_main, .role = true},
    {"worker", .main = worker_main, .role = true},
    {"ps", .main = ps_main, .role = true},
    {.name = NULL},
};

const struct verb *verb_after(const struct verb *before)
{
    const struct verb *const parts[] = {verbs_of_runs, verbs_of_models, other_verbs};
    const struct verb *last = NULL;
    for (unsigned i = 0; i < ARRAY_LEN(parts); i++)
        for (const struct verb *v = parts[i]; v->name; last = v++)
            if (last == before)
                return v;
    return NULL;
}

const struct verb *verb_find(const char *name)
{
    for (const struct verb *v = verb_after(NULL); v; v = verb_after(v))
        if (strcmp(v->name, name) == 0)
            return v;
    return NULL;
}
