#include "jobs/keys.h"

#include <stddef.h>

#define BIG 1e15
_Static_assert(GPUS_AUTO == KEY_UNSET, "the loader stores `auto` as KEY_UNSET");

/* Where the value goes, and as what. */
#define FIELD_OF(value) \
    _Generic((value), uint32_t: FIELD_U32, uint64_t: FIELD_U64, float: FIELD_FLOAT,      \
             double: FIELD_DOUBLE, bool: FIELD_BOOL, const char *: FIELD_TEXT)
#define IN(type, member) \
    .at = offsetof(struct type, member), .field = FIELD_OF(((struct type *)0)->member)
#define SPEC(member) IN(job_spec, member)
#define SITE(member) IN(job_site, member)
#define SPEC_INTS(list, count)                                                           \
    .at = offsetof(struct job_spec, list), .count_at = offsetof(struct job_spec, count), \
    .field = FIELD_INTS
#define SPEC_TEXTS(list, count)                                                          \
    .at = offsetof(struct job_spec, list), .count_at = offsetof(struct job_spec, count), \
    .field = FIELD_TEXTS

/* The words of an enum, once: joined for messages, and one by one. The enums of jobs.h have the
 * same order. */
#define JOIN1(a) a
#define JOIN2(a, b) a "|" b
#define JOIN3(a, b, c) a "|" b "|" c
#define JOIN4(a, b, c, d) a "|" b "|" c "|" d
#define JOIN5(a, b, c, d, e) a "|" JOIN4(b, c, d, e)
#define JOIN6(a, b, c, d, e, f) a "|" JOIN5(b, c, d, e, f)
#define PICK(a, b, c, d, e, f, name, ...) name
#define CHOICES(...)                                                                       \
    .choices = PICK(__VA_ARGS__, JOIN6, JOIN5, JOIN4, JOIN3, JOIN2, JOIN1, )(__VA_ARGS__), \
    .words = (const char *const[])                                                         \
    {                                                                                      \
        __VA_ARGS__, NULL                                                                  \
    }

const struct key keys[] = {
    {"viaduct", KEY_ENUM, .required = true, CHOICES("v1"), .doc = "version of this format"},
    {"name", KEY_NAME, .required = true, SPEC(name),
     .doc = "name of the job and of its run directory: lowercase letters, digits and dashes"},

    {"model", KEY_MAP, .required = true, .instead = "worker", .doc = "the built-in model to train"},
    {"model.family", KEY_ENUM, .required = true, CHOICES("mlp", "cnn"),
     .later = "resnet|vit|gpt|onnx", SPEC(model.family), .doc = "model family"},
    {"model.classes", KEY_INT, 2, 256, .required = true, SPEC(model.classes),
     .doc = "number of classes"},
    {"model.input", KEY_INTS, 3, 3, .required = true, SPEC_INTS(model.input, model.input_dim_count),
     .doc = "shape of a sample: [channels, height, width]"},
    {"model.channels", KEY_INTS, 1, 8, SPEC_INTS(model.channels, model.channel_count), .of = "cnn",
     .doc = "cnn: output channels of each convolution stage, default [24, 48]"},
    {"model.hidden", KEY_INTS, 1, 8, SPEC_INTS(model.hidden, model.hidden_count),
     .doc = "widths of the hidden dense layers, default [128]; a single number means one layer"},
    {"model.norm", KEY_ENUM, CHOICES("batch", "none"), .fallback = "batch", SPEC(model.batch_norm),
     .of = "cnn", .doc = "cnn: normalization after each convolution"},
    {"model.file", KEY_PATH, .later = "*", .doc = "ONNX file to train"},

    {"data", KEY_MAP, .required = true, .instead = "worker", .doc = "training and evaluation data"},
    {"data.train", KEY_MAP, .required = true, .doc = "training set"},
    {"data.train.format", KEY_ENUM, CHOICES("idx"), .later = "hdf5|tokens|text|jpeg",
     .fallback = "idx", .field = FIELD_SHOWN, .doc = "file format"},
    {"data.train.images", KEY_PATH, .required = true, SPEC(train.images),
     .doc = "IDX file of images, plain or gzip"},
    {"data.train.labels", KEY_PATH, .required = true, SPEC(train.labels),
     .doc = "IDX file of labels, plain or gzip"},
    {"data.eval", KEY_MAP, SPEC(has_eval), .doc = "evaluation set for loss and accuracy"},
    {"data.eval.format", KEY_ENUM, CHOICES("idx"), .later = "hdf5|tokens|text|jpeg",
     .fallback = "idx", .field = FIELD_SHOWN, .doc = "file format"},
    {"data.eval.images", KEY_PATH, .required = true, SPEC(eval.images),
     .doc = "IDX file of images, plain or gzip"},
    {"data.eval.labels", KEY_PATH, .required = true, SPEC(eval.labels),
     .doc = "IDX file of labels, plain or gzip"},
    {"data.augment", KEY_ENUM, CHOICES("none"), .fallback = "none",
     .doc = "augmentation of training samples"},
    {"data.residency", KEY_LIST, 1, SITES_MAX, SPEC_TEXTS(residency.site, residency.count),
     .doc = "built-in models: sites that may read the data, default: all"},
    {"data.residency[]", KEY_NAME, .doc = "name of a site"},
    {"data.sources", KEY_LIST, 1, SOURCES_MAX,
     .doc = "with `parallel: script`: the data sets that `run.sources` mixes"},
    {"data.sources[]", KEY_MAP, .doc = "one source"},
    {"data.sources[].name", KEY_NAME, .required = true, IN(job_source, name),
     .doc = "its name in `run.sources`"},
    {"data.sources[].share", KEY_NUMBER, 0, 1e12, .exclusive_min = true, .required = true,
     IN(job_source, share), .doc = "its part of each global batch, relative to the sum of shares"},
    {"data.sources[].residency", KEY_LIST, 1, SITES_MAX, .field = FIELD_TEXTS,
     .at = offsetof(struct job_source, residency.site),
     .count_at = offsetof(struct job_source, residency.count),
     .doc = "sites that may read it; default: it is not restricted"},
    {"data.sources[].residency[]", KEY_NAME, .doc = "name of a site"},
    {"data.sources[].away", KEY_ENUM, CHOICES("wait", "skip"), .fallback = "wait",
     IN(job_source, away),
     .doc = "when all those sites are away: wait without a limit, or train without this source "
            "after `sync.between.wait`"},

    {"worker", KEY_MAP,
     .doc = "your own training script, instead of `model` and `data`; every rank of every site "
            "runs it"},
    {"worker.program", KEY_PATH, .required = true, .beside = true,
     .doc = "path of the script, relative to the spec's folder: an executable, or a `.py` file, "
            "which runs with the first `python3` on the PATH. With `parallel: script` or "
            "`torchrun`, it may be the name of a command on the PATH"},
    {"worker.args", KEY_LIST, 0, 200, .doc = "arguments of the script"},
    {"worker.args[]", KEY_TEXT, .doc = "one argument"},
    {"worker.resume_args", KEY_LIST, 0, 200,
     .doc = "with `parallel: torchrun`: arguments that follow `args` when the program starts with "
            "a copy of `checkpoint.folder`; `[]`: it resumes by itself"},
    {"worker.resume_args[]", KEY_TEXT, .doc = "one argument"},
    {"worker.env", KEY_VARIABLES, 0, 200, .doc = "environment variables for the script"},
    {"worker.folder", KEY_PATH,
     .doc = "working directory of the script, default: the folder in which you start the run"},
    {"worker.grace", KEY_DURATION, .fallback = "10m",
     .doc =
         "time limit for the code after the training loop, counted from the end of the run. "
         "Before a restart, a script's clean-up gets a tenth of it, plus 20s per GB of its memory"},

    {"train", KEY_MAP, .doc = "training settings"},
    {"train.epochs", KEY_NUMBER, 0, 1e6, .exclusive_min = true, SPEC(epochs),
     .doc = "number of passes over the training set; alternative to `steps`"},
    {"train.steps", KEY_INT, 1, 1e12, SPEC(steps),
     .doc = "total number of steps; alternative to `epochs`"},
    {"train.batch", KEY_INT, 1, 1048576, .fallback = "256", SPEC(batch),
     .doc = "global batch: largest number of samples per step, over all sites; the steps of an "
            "epoch differ by at most one sample"},
    {"train.lanes", KEY_INT, 1, 64, .fallback = "8", SPEC(lanes),
     .doc = "number of fixed micro-batches that the global batch consists of; ranks share them; "
            "with local steps the default is one per rank"},
    {"train.optimizer", KEY_MAP, .doc = "optimizer and learning rate schedule"},
    {"train.optimizer.name", KEY_ENUM, CHOICES("sgd", "adamw"), .fallback = "adamw",
     SPEC(optimizer.config.kind), .doc = "optimizer"},
    {"train.optimizer.lr", KEY_NUMBER, 0, 1e6, .exclusive_min = true, .fallback = "1e-3",
     SPEC(optimizer.lr), .doc = "peak learning rate"},
    {"train.optimizer.weight_decay", KEY_NUMBER, 0, 1e6, .fallback = "0",
     SPEC(optimizer.config.weight_decay), .doc = "weight decay of all parameters"},
    {"train.optimizer.beta1", KEY_NUMBER, 0, 0.999999, .fallback = "0.9",
     SPEC(optimizer.config.beta1), .of = "adamw", .doc = "adamw only"},
    {"train.optimizer.beta2", KEY_NUMBER, 0, 0.9999999, .fallback = "0.999",
     SPEC(optimizer.config.beta2), .of = "adamw", .doc = "adamw only"},
    {"train.optimizer.eps", KEY_NUMBER, 0, 1, .exclusive_min = true, .fallback = "1e-8",
     SPEC(optimizer.config.eps), .of = "adamw", .doc = "adamw only"},
    {"train.optimizer.momentum", KEY_NUMBER, 0, 0.999999, .fallback = "0",
     SPEC(optimizer.config.momentum), .of = "sgd", .doc = "sgd only"},
    {"train.optimizer.nesterov", KEY_BOOL, .fallback = "false", SPEC(optimizer.config.nesterov),
     .of = "sgd", .doc = "sgd only"},
    {"train.optimizer.schedule", KEY_ENUM, CHOICES("constant", "linear", "cosine", "step"),
     .fallback = "constant", SPEC(optimizer.schedule), .doc = "learning rate schedule"},
    {"train.optimizer.final", KEY_NUMBER, 0, 1, .fallback = "0", SPEC(optimizer.final),
     .doc = "linear, cosine: learning rate at the last step, as a fraction of lr"},
    {"train.optimizer.factor", KEY_NUMBER, 0, 1, .exclusive_min = true, .fallback = "0.1",
     SPEC(optimizer.step_factor), .doc = "step: factor of each drop of the learning rate"},
    {"train.optimizer.every", KEY_INT, 1, 1e12, .fallback = "1000", SPEC(optimizer.step_every),
     .doc = "step: number of steps between two drops"},
    {"train.optimizer.warmup", KEY_INT, 0, 1e12, .fallback = "0", SPEC(optimizer.warmup),
     .doc = "number of warm-up steps; the rate is lr * (step + 1) / warmup"},
    {"train.optimizer.clip", KEY_NUMBER, 0, 1e12, .fallback = "0", SPEC(optimizer.clip),
     .doc = "clips the global norm of the gradient to this value; 0: off"},
    {"train.loss", KEY_ENUM, CHOICES("cross_entropy"), .later = "mse|bce",
     .fallback = "cross_entropy", SPEC(loss),
     .doc = "loss function, computed on the first output of the model"},
    {"train.precision", KEY_ENUM, CHOICES("fp32"), .later = "bf16", .fallback = "fp32",
     .field = FIELD_SHOWN, .doc = "numeric precision"},
    {"train.seed", KEY_INT, 0, BIG, .fallback = "1", SPEC(seed),
     .doc = "seed of all random numbers of the run"},
    {"train.deterministic", KEY_BOOL, .fallback = "true", SPEC(deterministic),
     .doc = "with lanes: same weights for any number of ranks, threads and sites; with false, NCCL "
            "adds the "
            "gradients of a site's GPUs in its own order"},
    {"train.on_spike", KEY_ENUM, CHOICES("continue", "rollback"), SPEC(on_spike),
     .doc = "`parallel: script`: with rollback, a loss spike returns the weights and optimizers to "
            "an earlier step, and the batches since then are skipped; default: continue"},

    {"coordinator", KEY_MAP, .doc = "the coordinator, the process that controls the run"},
    {"coordinator.listen", KEY_ADDRESS, .fallback = "127.0.0.1:0", SPEC(listen),
     .doc = "HOST:PORT to listen on; 0.0.0.0: all addresses of the host, IPv4 and IPv6; port 0: "
            "any free port; default for several Slurm nodes: 0.0.0.0:0"},
    {"coordinator.door", KEY_NAME, SPEC(coordinator_door),
     .doc = "site whose gateway port (`door`) also serves the coordinator, which then needs no "
            "port of its own"},
    {"coordinator.address", KEY_ADDRESS, SPEC(address),
     .doc = "HOST:PORT that other hosts connect to; required if machines join, unless "
            "coordinator.door is set"},
    {"coordinator.other_addresses", KEY_LIST, 1, OTHER_ADDRESSES_MAX,
     SPEC_TEXTS(other_addresses, other_address_count),
     .doc = "further ways to the gateway of coordinator.door; machines that join change over when "
            "one way fails"},
    {"coordinator.other_addresses[]", KEY_ADDRESS, .doc = "HOST:PORT that leads to the gateway"},
    {"coordinator.metrics", KEY_ADDRESS, SPEC(metrics),
     .doc = "HOST:PORT of the Prometheus metrics, default: none; port 0: any free port; plain HTTP "
            "on loopback, else TLS with the run's certificates"},
    {"coordinator.silence_seconds", KEY_INT, 10, 86400, SPEC(silence_s),
     .doc = "silence after which a process counts as dead; default 8 for each GB of weights and "
            "optimizer state, from 10 to 60. Deadlines for the coordinator, a host or a GPU are at "
            "least as long"},
    {"coordinator.start_seconds", KEY_INT, 30, 604800, SPEC(start_s),
     .doc = "how long ranks may take from their start until they join; default 30, or 600 for "
            "scripts and GPUs, plus 20 for each GB of weights and optimizer state. It also limits "
            "`viaduct plan`, and the wait for the hosts of an MPI job"},
    {"coordinator.step_timeout", KEY_DURATION, .word = "forever",
     .doc = "time limit for one step with its evaluation, 15s or more; the site's ranks then "
            "restart. Default: 30m in which a script neither computes nor prints, more for large "
            "models and long steps"},
    {"coordinator.log", KEY_ENUM, CHOICES("sqlite"), .later = "etcd", .fallback = "sqlite",
     .doc = "storage of the coordinator's log"},

    {"sites", KEY_LIST, 1, SITES_MAX,
     .doc = "list of sites, default: one local site with one rank"},
    {"sites[]", KEY_MAP, .doc = "a site: nodes with a fast network between them"},
    {"sites[].name", KEY_NAME, .required = true, SITE(name), .doc = "unique name"},
    {"sites[].via", KEY_ENUM, CHOICES("local", "mpirun", "slurm", "join", "kubernetes"),
     .fallback = "local", SITE(via), .doc = "how the processes of the site start"},
    {"sites[].ranks", KEY_INT, 0, SITE_RANKS_MAX, .fallback = "1", SITE(ranks),
     .doc = "number of training processes of the site, over all its nodes; 0: the site is a hub. "
            "At most 64 per node, and 64 in all without `parallel: script` or `torchrun`"},
    {"sites[].threads", KEY_INT, 1, 64, .fallback = "1", SITE(threads),
     .doc = "number of lanes (micro-batches) that a rank computes in parallel"},
    {"sites[].gpus", KEY_INT, 0, NODE_GPUS_MAX, .word = "auto", SITE(gpus),
     .doc = "number of GPUs per node; 0: train on CPUs; default: auto, which uses the GPUs that "
            "a node has and requests none from Slurm"},
    {"sites[].ps_shards", KEY_INT, 0, SERVERS_MAX, SITE(ps_shards),
     .doc = "number of parameter-server processes, default: 1 per site, or 0 if the run has one "
            "site. With `parallel: script` or `torchrun`, several sites get up to 8 each, by the "
            "GPUs and cores of the largest node. With 2 or more at the only site, each part has a "
            "replica. At most 16 without `parallel: script` or `torchrun`"},
    {"sites[].ps_nodes", KEY_INT, 1, SERVERS_MAX, SITE(ps_nodes),
     .doc = "with `parallel: script` or `torchrun`: number of nodes that share the parameter "
            "servers, and then the default of `ps_shards`; default: all servers run on the first "
            "node"},
    {"sites[].door", KEY_ADDRESS, SITE(door),
     .doc = "HOST:PORT of the site's gateway: one TLS port for all its processes; port 0: any free "
            "port; default: none"},
    {"sites[].door_address", KEY_ADDRESS, SITE(door_address),
     .doc = "HOST:PORT under which others reach the gateway, if it is behind NAT or a forwarded "
            "port; for a Slurm site: the login node, where `viaduct relay` runs; default: `door`"},
    {"sites[].nodes", KEY_INT, 1, SITE_NODES_MAX, .fallback = "1", SITE(nodes),
     .doc = "slurm, join, kubernetes: number of nodes; ranks are spread evenly; at most 64 without "
            "`parallel: script` or `torchrun`"},
    {"sites[].kubernetes", KEY_MAP, SITE(kubernetes.on),
     .doc = "the pods of a site with `via: kubernetes`, one per node"},
    {"sites[].kubernetes.image", KEY_TEXT, .required = true, SITE(kubernetes.image),
     .doc =
         "container image with this release of `viaduct` on its PATH, and the script's packages"},
    {"sites[].kubernetes.volume", KEY_TEXT, .required = true, SITE(kubernetes.volume),
     .doc = "PersistentVolumeClaim for data and checkpoints; ReadWriteMany for several nodes"},
    {"sites[].kubernetes.mount", KEY_TEXT, .fallback = "/data", SITE(kubernetes.mount),
     .doc = "path of the volume in the pods, and working directory of the script"},
    {"sites[].kubernetes.context", KEY_TEXT, SITE(kubernetes.context),
     .doc = "context of kubectl, default: the current one"},
    {"sites[].kubernetes.namespace", KEY_NAME, SITE(kubernetes.space),
     .doc = "namespace, default: that of the context"},
    {"sites[].kubernetes.cpus", KEY_INT, 1, 4096, SITE(kubernetes.cpus),
     .doc = "cores that each pod requests, default: ranks * threads per node, plus 2 * gpus"},
    {"sites[].kubernetes.memory", KEY_TEXT, SITE(kubernetes.memory),
     .doc = "memory of each pod with its shared memory, like 64Gi; default: no request or limit"},
    {"sites[].kubernetes.patience", KEY_INT, 1, 1000, .fallback = "1",
     SITE(kubernetes.patience_hours),
     .doc = "hours that a pod waits for the other pods or the coordinator; then the Job fails"},
    {"sites[].kubernetes.overrides", KEY_LIST, 0, POD_OVERRIDES_MAX,
     .at = offsetof(struct job_site, kubernetes.overrides),
     .count_at = offsetof(struct job_site, kubernetes.override_count), .field = FIELD_TEXTS,
     .doc = "keys that differ in the pods, as for `viaduct join`"},
    {"sites[].kubernetes.overrides[]", KEY_TEXT,
     .doc = "KEY=VALUE, for data.train.*, data.eval.*, encryption.* or worker.*"},
    {"sites[].kubernetes.patch", KEY_PATH, .beside = true, SITE(kubernetes.patch),
     .doc = "strategic merge patch of the Job, for node selectors, tolerations, labels or volumes"},
    {"sites[].time", KEY_DURATION,
     .doc = "slurm, join: time limit, like 90m, 12h, 2d or D-HH:MM:SS; default: limit of the "
            "partition"},
    {"sites[].partition", KEY_WORD, .doc = "slurm, join: partition, default: default of Slurm"},
    {"sites[].account", KEY_WORD,
     .doc = "slurm, join: account to charge, default: default of Slurm"},
    {"sites[].slurm", KEY_MAP,
     .doc = "more `sbatch` options for this site, plus `drain` and `retries`; with `via: join` for "
            "the job that joins from another cluster"},
    {"sites[].slurm.drain", KEY_DURATION,
     .doc = "how long before the time limit Viaduct saves a checkpoint and requeues the job; "
            "default 2m, at most half of the time limit"},
    {"sites[].slurm.retries", KEY_MAP,
     .doc = "how often the job is requeued, by cause; set it at the first Slurm site, or at a site "
            "that joins"},
    {"sites[].slurm.retries.time_limit", KEY_INT, 0, 1000000, .fallback = "1000",
     .doc = "requeues after the time limit"},
    {"sites[].slurm.retries.preemption", KEY_INT, 0, 1000000, .fallback = "1000",
     .doc = "requeues after a preemption"},
    {"sites[].slurm.retries.node_failure", KEY_INT, 0, 1000000, .fallback = "10",
     .doc = "requeues after a node failure"},
    {"sites[].slurm.retries.job_failure", KEY_INT, 0, 1000000, .fallback = "0",
     .doc = "requeues after the run itself failed"},
    {"sites[].slurm.srun", KEY_LIST, 0, SRUN_OPTIONS_MAX,
     .doc = "options of the srun that starts each node's agent, such as those of pyxis"},
    {"sites[].slurm.srun[]", KEY_TEXT, .doc = "one option: --NAME or --NAME=VALUE"},
    {"sites[].slurm.qos", KEY_WORD, .doc = "sbatch: quality of service"},
    {"sites[].slurm.reservation", KEY_WORD, .doc = "sbatch: reservation"},
    {"sites[].slurm.constraint", KEY_WORD, .doc = "sbatch: required node features"},
    {"sites[].slurm.exclude", KEY_WORD, .doc = "sbatch: excluded nodes"},
    {"sites[].slurm.nodelist", KEY_WORD, .doc = "sbatch: required nodes"},
    {"sites[].slurm.mem", KEY_WORD, .doc = "sbatch: memory per node, like 64G"},
    {"sites[].slurm.mem-per-cpu", KEY_WORD, .doc = "sbatch: memory per core"},
    {"sites[].slurm.mem-per-gpu", KEY_WORD, .doc = "sbatch: memory per GPU"},
    {"sites[].slurm.gres", KEY_WORD, .doc = "sbatch: generic resources per node, like gpu:2"},
    {"sites[].slurm.gpus-per-node", KEY_WORD, .doc = "sbatch: GPUs per node"},
    {"sites[].slurm.gpu-freq", KEY_WORD, .doc = "sbatch: GPU frequency"},
    {"sites[].slurm.licenses", KEY_WORD, .doc = "sbatch: licenses"},
    {"sites[].slurm.comment", KEY_WORD, .doc = "sbatch: comment for accounting"},
    {"sites[].slurm.wckey", KEY_WORD, .doc = "sbatch: a key for accounting"},
    {"sites[].slurm.begin", KEY_WORD, .doc = "sbatch: earliest start time"},
    {"sites[].slurm.deadline", KEY_WORD, .doc = "sbatch: deadline of the job"},
    {"sites[].slurm.dependency", KEY_WORD, .doc = "sbatch: jobs to wait for, like afterok:12"},
    {"sites[].slurm.mail-type", KEY_WORD, .doc = "sbatch: events to send mail about"},
    {"sites[].slurm.mail-user", KEY_WORD, .doc = "sbatch: recipient of the mail"},
    {"sites[].slurm.switches", KEY_WORD, .doc = "sbatch: largest number of leaf switches"},
    {"sites[].slurm.tmp", KEY_WORD, .doc = "sbatch: temporary disk space per node"},
    {"sites[].slurm.hint", KEY_WORD, .doc = "sbatch: binding of cores"},
    {"sites[].slurm.network", KEY_WORD, .doc = "sbatch: network of the nodes"},
    {"sites[].slurm.profile", KEY_WORD, .doc = "sbatch: profiling data to record"},
    {"sites[].slurm.acctg-freq", KEY_WORD, .doc = "sbatch: interval of accounting and profiling"},
    {"sites[].slurm.cpus-per-task", KEY_INT, 1, 4096,
     .doc = "sbatch: cores per node, default: ranks * threads per node, plus 2 * gpus"},
    {"sites[].slurm.nice", KEY_INT, 0, 2147483645, .doc = "sbatch: lower priority by this value"},
    {"sites[].slurm.priority", KEY_INT, 1, 2147483645, .doc = "sbatch: priority"},
    {"sites[].slurm.cores-per-socket", KEY_INT, 1, 1024, .doc = "sbatch: cores per socket"},
    {"sites[].slurm.sockets-per-node", KEY_INT, 1, 1024, .doc = "sbatch: sockets per node"},
    {"sites[].slurm.threads-per-core", KEY_INT, 1, 16, .doc = "sbatch: hardware threads per core"},
    {"sites[].slurm.core-spec", KEY_INT, 0, 1024, .doc = "sbatch: cores reserved for the system"},
    {"sites[].slurm.exclusive", KEY_BOOL, .doc = "sbatch: no other jobs on the same nodes"},
    {"sites[].slurm.contiguous", KEY_BOOL, .doc = "sbatch: contiguous nodes"},
    {"sites[].slurm.spread-job", KEY_BOOL,
     .doc = "sbatch: spreads the job over many leaf switches"},
    {"sites[].slurm.job-name", KEY_WORD, .refused = "the job name is the name in the spec"},
    {"sites[].slurm.nodes", KEY_WORD, .refused = "set it as a key of the site, beside `via`"},
    {"sites[].slurm.time", KEY_WORD, .refused = "set it as a key of the site, beside `via`"},
    {"sites[].slurm.partition", KEY_WORD, .refused = "set it as a key of the site, beside `via`"},
    {"sites[].slurm.account", KEY_WORD, .refused = "set it as a key of the site, beside `via`"},
    {"sites[].slurm.ntasks", KEY_WORD,
     .refused = "each node has one task, the agent, which starts the ranks"},
    {"sites[].slurm.ntasks-per-node", KEY_WORD,
     .refused = "each node has one task, the agent, which starts the ranks"},
    {"sites[].slurm.mpi", KEY_WORD,
     .refused = "each node has one task, the agent, which starts the ranks"},
    {"sites[].slurm.output", KEY_WORD, .refused = "the output is in the run directory"},
    {"sites[].slurm.error", KEY_WORD, .refused = "the output is in the run directory"},
    {"sites[].slurm.open-mode", KEY_WORD, .refused = "the output must be appended after a requeue"},
    {"sites[].slurm.input", KEY_WORD, .refused = "the job reads no input"},
    {"sites[].slurm.requeue", KEY_WORD,
     .refused = "a requeued run resumes, so requeueing is always allowed"},
    {"sites[].slurm.no-requeue", KEY_WORD,
     .refused = "a requeued run resumes; to prevent requeueing, set slurm.retries to 0"},
    {"sites[].slurm.no-kill", KEY_WORD,
     .refused = "Slurm ends the job when a node dies, and the run resumes"},
    {"sites[].slurm.signal", KEY_WORD,
     .refused = "set slurm.drain instead: how long before the time limit to save the run"},
    {"sites[].slurm.array", KEY_WORD, .refused = "one job spec describes one run"},
    {"sites[].slurm.wrap", KEY_WORD, .refused = "viaduct writes the script"},
    {"sites[].slurm.chdir", KEY_WORD, .refused = "the script contains absolute paths"},
    {"sites[].slurm.export", KEY_WORD,
     .refused = "the script needs the environment from which you submit it"},
    {"sites[].slurm.export-file", KEY_WORD,
     .refused = "the script needs the environment from which you submit it"},
    {"sites[].slurm.get-user-env", KEY_WORD,
     .refused = "the script needs the environment from which you submit it"},
    {"sites[].slurm.clusters", KEY_WORD,
     .refused = "the Slurm sites of a run form one job on one cluster"},
    {"sites[].slurm.uid", KEY_WORD, .refused = "a run belongs to the user who submits it"},
    {"sites[].slurm.gid", KEY_WORD, .refused = "a run belongs to the user who submits it"},
    {"sites[].slurm.test-only", KEY_WORD,
     .refused = "use `viaduct slurm render SPEC | sbatch --test-only`"},
    {"sites[].slurm.parsable", KEY_WORD, .refused = "it is an option of the command line"},
    {"sites[].slurm.wait", KEY_WORD, .refused = "it is an option of the command line"},
    {"sites[].slurm.hold", KEY_WORD, .refused = "it is an option of the command line"},
    {"sites[].slurm.bcast", KEY_WORD, .refused = "it is an option of srun; put it into slurm.srun"},
    {"sites[].slurm.gpus", KEY_WORD, .refused = "set it as a key of the site, beside `via`"},
    {"sites[].slurm.gpus-per-task", KEY_WORD,
     .refused = "set `gpus` as a key of the site, beside `via`"},

    {"parallel", KEY_MAP, .word = "auto", .modes = {"torchrun", "script"},
     .doc = "with `worker`. With torchrun, an unchanged program runs, and `torch.distributed` "
            "spans all sites. With script, the script has its own loop, optimizers and mesh "
            "(`viaduct.join`). A map is for the earlier interface: how many ranks of a site hold "
            "one model together"},
    {"parallel.shard", KEY_INT, 1, RANKS_MAX, .fallback = "1", SPEC(parallel.shard),
     .doc = "number of ranks that shard parameters and gradients (FSDP)"},
    {"parallel.tensor", KEY_INT, 1, RANKS_MAX, .fallback = "1", SPEC(parallel.tensor),
     .doc = "number of ranks that compute each layer together (tensor parallelism)"},
    {"sync", KEY_MAP, .doc = "synchronization of gradients"},
    {"sync.inside", KEY_ENUM, CHOICES("allreduce"), .later = "ps", .fallback = "allreduce",
     .doc = "inside a site"},
    {"sync.between", KEY_MAP, .doc = "between sites"},
    {"sync.between.mode", KEY_ENUM, CHOICES("sync", "local"), .later = "ssp|async",
     .fallback = "sync", SPEC(between.mode),
     .doc = "sync: every step is exchanged; local: each site (with lanes: each lane) makes many "
            "steps by itself, and then "
            "the sites exchange what changed"},
    {"sync.between.every", KEY_INT, 2, PACE_EVERY_MAX, .fallback = "50", SPEC(between.every),
     .of = "local", .doc = "local: most steps between two exchanges"},
    {"sync.between.growth", KEY_INT, 0, PACE_GROWTH_MAX, .fallback = "16", SPEC(between.growth),
     .of = "local",
     .doc = "local: a round has at most 1 / growth of the steps before it, so that a new model "
            "learns well; 0: no such limit"},
    {"sync.between.span_epochs", KEY_BOOL, .fallback = "false", SPEC(between.span_epochs),
     .of = "local",
     .doc = "local: a round continues into the next epoch; for slow links and short epochs"},
    {"sync.between.overlap", KEY_INT, 1, PACE_EVERY_MAX, SPEC(between.overlap), .of = "local",
     .doc = "local, with `parallel: script`: steps that a site trains on while its change "
            "crosses, at most 3/4 of `every`; default: it stands still"},
    {"sync.between.outer", KEY_MAP, .of = "local",
     .doc = "local: how the mean change is applied, by SGD with Nesterov momentum"},
    {"sync.between.outer.lr", KEY_NUMBER, 0, 10, .exclusive_min = true, .fallback = "0.7",
     SPEC(between.lr),
     .doc = "learning rate; lr / (1 - momentum) is best between 1 and 1.75, but top-k with overlap "
            "can gain from more"},
    {"sync.between.outer.momentum", KEY_NUMBER, 0, 0.99, .fallback = "0.6", SPEC(between.momentum),
     .doc = "momentum; rounds of fewer than 10 steps use half of it, and add a third of it to lr"},
    {"sync.between.codec", KEY_ENUM, CHOICES("none", "int8", "int4", "top-k", "bf16"),
     .fallback = "none", SPEC(between.codec),
     .doc = "compression of gradients: int8 sends 4 times fewer bytes, int4 7.5 times; top-k, for "
            "local steps with `parallel: script`, 108 times; bf16, with `parallel: script` or "
            "`torchrun`, 2 times"},
    {"sync.between.density", KEY_NUMBER, 0, 0.25, .exclusive_min = true, SPEC(between.density),
     .doc = "top-k: fraction of the elements that a round sends, default 0.03125"},
    {"sync.between.quorum", KEY_INT, 1, SITES_MAX, SPEC(between.quorum), .of = "local",
     .doc = "local, with `parallel: script`: so many sites go on without one that is late"},
    {"sync.between.replay", KEY_TEXT, SPEC(between.replay),
     .doc = "with `parallel: script`: the text of a run's `rounds.txt`; sites go and come as there"},
    {"sync.between.wait", KEY_DURATION, .word = "forever", .fallback = "10m",
     .doc = "with `parallel: script` or `torchrun`: how long the other sites wait for a site that "
            "is away, before they go on with a smaller global batch. With `parallel: torchrun`, "
            "the default is forever"},

    {"checkpoint", KEY_MAP, .doc = "checkpoints"},
    {"checkpoint.every", KEY_STEPS, 1, 1e12, .fallback = "1000 steps", SPEC(checkpoint_every),
     .doc = "steps or time between checkpoints; the last step always gets one"},
    {"checkpoint.folder", KEY_TEXT, SPEC(checkpoint_folder),
     .doc = "with `parallel: torchrun`: the folder in which the program saves, relative to "
            "`worker.folder`; Viaduct copies it to all sites"},
    {"checkpoint.keep", KEY_INT, 1, 1000, .fallback = "3", SPEC(checkpoint_keep),
     .doc = "number of checkpoints that each site and each store keeps"},
    {"checkpoint.replicas", KEY_INT, 1, SITES_MAX, SPEC(checkpoint_replicas),
     .doc = "number of sites and stores that must have each checkpoint, default min(2, sites)"},
    {"checkpoint.to", KEY_LIST, 1, CHECKPOINT_STORES_MAX, .doc = "object stores that get copies",
     SPEC_TEXTS(checkpoint_to, checkpoint_to_count)},
    {"checkpoint.to[]", KEY_TEXT, .doc = "address that begins with s3://, gs://, az://, rclone://"},
    {"checkpoint.ram_every", KEY_INT, 1, 1000000, SPEC(ram_every),
     .doc = "steps between two snapshots in memory, from which a restarted rank continues; "
            "default 1, and on GPUs or between local steps as often as 1 % of the time allows"},

    {"encryption", KEY_MAP, .nullable = true, .doc = "encrypts stored weights and state with age"},
    {"encryption.key", KEY_PATH, SPEC(encryption.key), .doc = "file from `age-keygen -o FILE`"},
    {"encryption.old_keys", KEY_LIST, 0, 8, SPEC_TEXTS(encryption.old, encryption.old_count),
     .doc = "earlier keys, which only decrypt"},
    {"encryption.old_keys[]", KEY_PATH, .doc = "file with one or more keys"},

    {"export", KEY_MAP, .nullable = true, .doc = "export of the trained model; null: none"},
    {"export.prune", KEY_MAP,
     .doc = "magnitude pruning with fine-tuning after training; default: none"},
    {"export.prune.sparsity", KEY_NUMBER, 0, 0.99, .exclusive_min = true, .fallback = "0.8",
     SPEC(prune.sparsity),
     .doc = "fraction of the weights of convolutions and dense layers to set to zero; embeddings, "
            "the head and frozen tensors stay"},
    {"export.prune.epochs", KEY_NUMBER, 0, 1e6, .exclusive_min = true, .fallback = "1",
     SPEC(prune.epochs), .doc = "number of epochs for pruning and fine-tuning"},
    {"export.shrink", KEY_MAP, SPEC(recovery.shrinks),
     .doc = "own loop: a second run makes the model smaller, and distills the original into it"},
    {"export.shrink.layers", KEY_INT, 1, SHRINK_LAYERS_MAX, SPEC(recovery.layers),
     .doc = "number of layers to remove; the least important ones go"},
    {"export.shrink.layer_numbers", KEY_LIST, 1, SHRINK_LAYERS_MAX,
     SPEC_INTS(recovery.layer_numbers, recovery.number_count),
     .doc = "the layers to remove, instead of `layers`"},
    {"export.shrink.layer_numbers[]", KEY_INT, 0, 65535, .doc = "number of a layer, from 0"},
    {"export.shrink.heads", KEY_NUMBER, 0, 0.99, .exclusive_min = true, SPEC(recovery.heads),
     .doc = "fraction of the attention heads to remove"},
    {"export.shrink.channels", KEY_NUMBER, 0, 0.99, .exclusive_min = true, SPEC(recovery.channels),
     .doc = "fraction of the channels of convolutions and dense layers to remove"},
    {"export.shrink.student", KEY_BOOL, SPEC(recovery.student),
     .doc = "true: trains the model of run.export(student=...), instead of removing anything"},
    {"export.recover", KEY_MAP, SPEC(recovery.given),
     .doc = "own loop: how the second run trains after shrink, prune or quantize.aware"},
    {"export.recover.steps", KEY_INT, 1, BIG, SPEC(recovery.steps),
     .doc = "number of steps, instead of `epochs`"},
    {"export.recover.epochs", KEY_NUMBER, 0, 1e6, .exclusive_min = true, SPEC(recovery.epochs),
     .doc = "number of epochs; default: export.prune.epochs, or 1"},
    {"export.recover.lr", KEY_NUMBER, 0, 10, .exclusive_min = true, SPEC(recovery.lr),
     .doc = "learning rate; default: by the size of the weights"},
    {"export.recover.batch", KEY_INT, 1, 1e6, SPEC(recovery.batch),
     .doc = "samples per rank and step; default: as in the script"},
    {"export.recover.distill", KEY_NUMBER, 0, 1, .fallback = "0.9", SPEC(recovery.distill),
     .doc = "the teacher's share of the loss; the labels have the rest"},
    {"export.recover.temperature", KEY_NUMBER, 0, 100, .exclusive_min = true, .fallback = "1",
     SPEC(recovery.temperature), .doc = "softens the probabilities of teacher and student"},
    {"export.recover.freeze", KEY_LIST, 1, LAYER_PATTERNS_MAX,
     SPEC_TEXTS(recovery.freeze, recovery.freeze_count), .doc = "layers that do not train"},
    {"export.recover.freeze[]", KEY_TEXT, .doc = "name of a layer; * stands for any text"},
    {"export.recover.precision", KEY_ENUM, CHOICES("auto", "fp32", "bf16"), .fallback = "auto",
     SPEC(recovery.precision), .doc = "auto computes as the script's first step does"},
    {"export.recover.teacher", KEY_TEXT, SPEC(recovery.teacher),
     .doc = "checkpoint folder of the original, which makes this spec that of a second run. "
            "Viaduct sets it. It counts from the run directory, and {site} is the site's name"},
    {"export.quantize", KEY_MAP, SPEC(quantize.on),
     .doc = "quantization to integers; a built-in model needs data.eval to check the accuracy"},
    {"export.quantize.scheme", KEY_ENUM, CHOICES("static", "dynamic", "weight-only", "auto"),
     .fallback = "static", SPEC(quantize.scheme),
     .doc = "static measures value ranges on training samples, dynamic while the model runs. With "
            "4 bits or without ONNX, the default is weight-only. The scheme auto publishes the "
            "smallest model that passes the gate"},
    {"export.quantize.bits", KEY_INT, 4, 8, SPEC(quantize.bits),
     .doc = "4 or 8 bits per weight, default 8; auto tries both"},
    {"export.quantize.aware", KEY_BOOL, SPEC(recovery.aware),
     .doc = "own loop: true makes a second run train with simulated quantization first"},
    {"export.quantize.layers", KEY_LIST, 1, LAYER_PATTERNS_MAX,
     SPEC_TEXTS(quantize.layers, quantize.layer_count),
     .doc = "quantize only these layers, default: all"},
    {"export.quantize.layers[]", KEY_TEXT, .doc = "name of a layer; * stands for any text"},
    {"export.quantize.skip", KEY_LIST, 1, LAYER_PATTERNS_MAX,
     SPEC_TEXTS(quantize.skip, quantize.skip_count), .doc = "layers that stay in float"},
    {"export.quantize.skip[]", KEY_TEXT, .doc = "name of a layer; * stands for any text"},
    {"export.quantize.images", KEY_INT, 16, 100000, .fallback = "1024", SPEC(quantize.images),
     .doc = "number of training images to measure the ranges on; train.seed selects them"},
    {"export.quantize.calibration", KEY_ENUM, CHOICES("mse", "percentile", "entropy", "minmax"),
     .fallback = "mse", SPEC(quantize.calibration), .doc = "method that selects the range"},
    {"export.gate", KEY_MAP, .doc = "quality check before a compressed model is published"},
    {"export.gate.max_drop", KEY_NUMBER, -1, 1, .fallback = "0.005", SPEC(quantize.max_drop),
     .doc = "largest accepted loss of accuracy against the float model, with 95 % confidence"},
    {"export.gate.max_total_drop", KEY_NUMBER, -1, 1, SPEC(quantize.max_total_drop),
     .doc = "the same against the model as trained, before pruning and merging; default 0.02, or "
            "without pruning max_drop if that is larger"},
    {"export.to", KEY_LIST, 1, 6, SPEC(export_to),
     .doc = "formats, default [onnx, safetensors]; with `worker`: [safetensors], or both if "
            "quantize or registry is set"},
    {"export.to[]", KEY_ENUM,
     CHOICES("onnx", "safetensors", "triton", "huggingface", "gguf", "compressed-tensors"),
     .doc = "format; triton: a model repository for Triton with the best published model; the last "
            "three are for scripts with a model of transformers"},
    {"export.script", KEY_ENUM, CHOICES("auto", "start", "skip"), SPEC(export_script),
     .file_at = offsetof(struct job_spec, export_file),
     .doc = "whether the export starts the script, as one process with the whole model. With "
            "skip, it writes only the joined model, as safetensors. The default, auto, skips if "
            "that is the only format and a site has more than 64 ranks. With `parallel: torchrun`, "
            "the program never starts again, and FILE.py in worker.folder gives model and samples"},
    {"export.registry", KEY_PATH, SPEC(registry),
     .doc = "folder of the model registry, at the first site; the exported model becomes a new "
            "version there; default: none"},
    {"export.model", KEY_NAME, SPEC(registry_model),
     .doc = "name of the model in the registry, default: name of the job"},

    {"log", KEY_MAP, .doc = "what logs and reports may contain"},
    {"log.mask", KEY_VARIABLES, 0, 32,
     .doc = "regular expressions (PCRE2) by name; their matches are masked in logs and reports"},

    {"serve", KEY_MAP,
     .doc = "how `viaduct models serve` and `deploy` run the model; stored with each version"},
    {"serve.cpus", KEY_INT, 1, 1024, .fallback = "1", .doc = "cores of one replica"},
    {"serve.gpus", KEY_INT, 0, 16, .fallback = "0", .doc = "GPUs of one replica"},
    {"serve.memory_mib", KEY_INT, 64, 1e7,
     .doc = "memory of one replica on Kubernetes; default: twice the model and 1 GiB"},
    {"serve.instances", KEY_INT, 1, 256,
     .doc = "requests that a replica computes at once: Triton's instances (default 1), "
            "llama.cpp's slots (4), vLLM's sequences"},
    {"serve.context", KEY_INT, 64, 1e7,
     .doc = "language models: most tokens of one request; default 4096, or fewer if the model has "
            "fewer"},
    {"serve.cache_mib", KEY_INT, 0, 1e7, .fallback = "0",
     .doc = "size of the server's own cache: responses in Triton, prompts in llama.cpp; above 0, "
            "vLLM caches prefixes"},
    {"serve.labels", KEY_PATH, .doc = "text file with one class name per line, for Triton"},
    {"serve.limits", KEY_MAP,
     .doc = "limits that the export, `promote` and `rollout` check in the real server; "
            "default: none"},
    {"serve.limits.p50_ms", KEY_NUMBER, 0, 1e7, .exclusive_min = true,
     .doc = "median latency of one sample, or of one token"},
    {"serve.limits.p99_ms", KEY_NUMBER, 0, 1e7, .exclusive_min = true,
     .doc = "99th percentile of that latency"},
    {"serve.limits.memory_mib", KEY_INT, 1, 1e7, .doc = "peak resident memory of the server"},
    {"serve.limits.min_accuracy", KEY_NUMBER, 0, 1,
     .doc = "classifiers: accuracy on the stored evaluation"},
    {"serve.limits.max_perplexity", KEY_NUMBER, 0, 1e9, .exclusive_min = true,
     .doc = "language models: perplexity on the stored text"},
    {"serve.image", KEY_WORD, .doc = "container image of the server; default: its maker's"},
    {"serve.claim", KEY_NAME, .fallback = "models",
     .doc = "PersistentVolumeClaim whose root is the registry"},
    {"serve.key_secret", KEY_NAME, .doc = "encrypted versions: Secret whose entries are key files"},
    {"serve.age_image", KEY_WORD,
     .doc = "encrypted versions: container image with a shell and `age`"},
    {"serve.scaling", KEY_ENUM, CHOICES("auto", "fixed", "demand"), .fallback = "auto",
     .doc = "auto: by CPU load; fixed: always `replicas`; demand: by requests, down to zero "
            "(needs KServe)"},
    {"serve.replicas", KEY_INT, 1, 10000, .fallback = "2",
     .doc = "number of replicas; with auto, the smallest number"},
    {"serve.max_replicas", KEY_INT, 1, 10000,
     .doc = "auto, demand: largest number of replicas; default 8, or `replicas` if that is more"},
    {"serve.clients", KEY_LIST, 1, 16,
     .doc = "other namespaces that may send requests or read metrics; default: none"},
    {"serve.clients[]", KEY_NAME, .doc = "name of a namespace"},
    {"serve.clusters", KEY_LIST, 1, 16,
     .doc = "one kustomize overlay per entry; default: one overlay, `default`"},
    {"serve.clusters[]", KEY_MAP, .doc = "a cluster; missing keys come from `serve`"},
    {"serve.clusters[].name", KEY_NAME, .required = true, .doc = "name of the overlay"},
    {"serve.clusters[].scaling", KEY_ENUM, CHOICES("auto", "fixed", "demand"),
     .doc = "as serve.scaling"},
    {"serve.clusters[].replicas", KEY_INT, 1, 10000, .doc = "as serve.replicas"},
    {"serve.clusters[].max_replicas", KEY_INT, 1, 10000, .doc = "as serve.max_replicas"},
    {"serve.clusters[].cpus", KEY_INT, 1, 1024, .doc = "as serve.cpus"},
    {"serve.clusters[].gpus", KEY_INT, 0, 16, .doc = "as serve.gpus"},
    {"serve.clusters[].memory_mib", KEY_INT, 64, 1e7, .doc = "as serve.memory_mib"},
    {.path = NULL},
};
