/* launch: how a process starts another on this host, what that one gets of the environment, and the
 * MPI world that a launcher put this process into. */
#ifndef VIADUCT_LAUNCH_LAUNCH_H
#define VIADUCT_LAUNCH_LAUNCH_H

#include <sched.h>
#include <stdint.h>
#include <sys/types.h>
#include "lib/base/err.h"
#include "lib/base/mode.h"
#include "lib/device/device.h"
#include "jobs/launch/scratch.h"

/* ---- what a program that we start gets of our environment ---- */
enum program_kind {
    PROGRAM_OURS, /* all of it */
    /* squeue, scontrol, ...: nothing that changes what they print; locale C */
    PROGRAM_ASKS,
    /* nothing of the job and the MPI world that we are in, which are not those of the new job;
     * SBATCH_* of a profile, and all else */
    PROGRAM_SBATCH,
    PROGRAM_SRUN, /* our job, but no options for its steps */
    /* a world of its own on this host: nothing of a surrounding world or Slurm job */
    PROGRAM_MPIRUN,
    PROGRAM_APART /* ours, but outside of the MPI world that we are in */
};
/* "NAME=value" of ours and of `more`, which wins (NULL-terminated; may be NULL). The caller frees
 * the array, not the texts. */
char **environment_for(enum program_kind kind, const char *const *more);
/* For a process that is in no MPI world any more: removes from its own environment what
 * PROGRAM_APART does not get. */
void environment_leave_world(void);

/* ---- what our own processes tell each other: the variables VIADUCT_* (variables.c) ---- */
/* {0}: not told. Negative: explicitly none, in an environment that has one. */
struct launch_number {
    bool set;
    int64_t value;
};
#define LAUNCH_NUMBER(v) ((struct launch_number){.set = true, .value = (v)})
/* A member that is not set stays as the environment has it; "" is explicitly none. The Python
 * package reads some of them under the same names. */
struct launch_variables {
    /* which process of which run this is; ranks: of its site */
    const char *run, *site;
    struct launch_number rank, incarnation, ranks;
    struct launch_number host_index; /* at a site of several hosts */
    const char *host_address;        /* where others reach this host */
    const char *transport;           /* between the ranks of a site: "mpi", "shm", "tcp" */
    const char *device;              /* where a rank computes: "cpu", "cuda:N" */
    const char *nic;                 /* the RDMA device that is nearest to its GPU: "mlx5_1" */
    const char *shm_dir;             /* in place of /dev/shm */
    const char *node_key;            /* for node_key_load */
    const char *agent_socket;        /* its end means that the agent is gone */
    struct launch_number parent_fd;  /* its end means that `viaduct run` is gone */
    struct launch_number visiting;   /* 1: the run lives elsewhere */
    const char *mpi_world, *mpi_world_process; /* name; "PID START_TICKS" of its rank 0 */
    struct launch_number mpi_world_ranks, terminal_fd;
    struct launch_number
        mpi_world_spread; /* 1: that MPI job, or a joined site, has several hosts */
    /* a script that is started for something else than training: "probe" or "export" */
    const char *phase, *probe, *export_request, *parallel;
    struct launch_number seed; /* train.seed */
    const char *exports;       /* what an export will ask the script for: "onnx,quantize" */
    const char *library;       /* path of libviaduct.so */
    const char *path;          /* PATH of the agent, in front of which mpirun puts its own folder */
    const char *shrink;        /* what its recovery run does, as JSON */
    const char *loop;          /* the settings of a script with its own loop, as JSON */
};
/* Those of this process. Texts live as long as its environment. */
struct launch_variables launch_variables_read(void);
/* "NAME=value" of all that are set, NULL-terminated; one block, which the caller frees. */
char **launch_variables_write(const struct launch_variables *v);
/* Puts them into the environment of this process, and so of all that it starts. */
int launch_variables_keep(const struct launch_variables *v, struct err *err);

/* ---- processes of this host ---- */
struct launch { /* one process */
    struct launch_variables tell;
    /* NULL: our own executable, argv[0] is the role; else this one, started with argv as its
     * arguments */
    const char *program;
    const char *const *argv; /* NULL-terminated */
    /* NULL-terminated "NAME=value" pairs added to ours; "NAME=" empties */
    const char *const *env;
    const char *output_path; /* stdout and stderr are appended here; NULL: inherited */
    const char *folder;      /* its working directory; NULL: ours */
    int keep_fd;             /* stays open in the child at the same number; -1: none */
    bool own_session;        /* setsid: out of the terminal's and mpirun's process group */
    /* SIGKILL when the thread that launched it ends, however it ends */
    bool dies_with_us;
    enum program_kind kind; /* which part of our environment it gets */
    /* it may use all cores that the mpirun above us may use, not only those of this rank */
    bool unbound;
    const cpu_set_t *cores; /* it runs on these; NULL or empty: on ours */
};
/* fork and exec; exec failures come back as an error here, not as a dead child. */
int launch_local(const struct launch *what, pid_t *pid, struct err *err);
/* This process becomes what->program, with its argv, env and folder. Returns only with an error. */
int launch_here(const struct launch *what, struct err *err);

/* How a training script is started on this host: members of struct launch. */
struct job_worker;
struct worker_command {
    char *program;
    const char **argv, **env;
    const char *folder;
    struct launch_variables tell; /* the caller adds which process of which run it is */
    char *text[9];                /* which the members above point to */
    /* of a script with its own loop: the end of `env`, and its texts; else NULL */
    const char **torchrun;
    char *torchrun_text;
};
struct job_spec;
/* Returns the settings of the spec as Python gets them, in JSON; malloc. */
char *launch_settings(const struct job_spec *spec);
/* Whether the sites of an own loop compare the files that their ranks read. */
bool launch_compares_reads(const struct job_spec *spec);

/* ERR_NOT_FOUND: there is no python3. The command points into `w`. A script with its own loop is
 * the only rank of its site, until worker_command_place. */
int worker_command(const struct job_worker *w, struct worker_command *out, struct err *err);
void worker_command_free(struct worker_command *c);

/* ---- the network that NCCL should use (interface.c) ---- */
#define INTERFACE_VARIABLE_BYTES 64
/* "NCCL_SOCKET_IFNAME==eth1", for the interface that has the address of a rank's node. False: this
 * is no rank, the variable is set already, or no interface has the address, as behind address
 * translation. */
bool nccl_interface_variable(const struct launch *what, char out[INTERFACE_VARIABLE_BYTES]);

/* ---- a script with its own loop: a site is one torchrun job (torchrun.c, store.c) ---- */
#define STORE_LOOPBACK "127.0.0.1"
struct store_address { /* MASTER_ADDR, MASTER_PORT */
    char host[256];
    uint16_t port;
};
struct torchrun_place {
    const char *run_id;
    unsigned rank, ranks, local_rank, local_ranks, node, nodes, restarts;
    struct store_address store;
};
/* Replaces torchrun's variables in c->env. */
void worker_command_place(struct worker_command *c, const struct job_worker *w,
                          const struct torchrun_place *place);
/* A free port, which stays reserved for a server with SO_REUSEADDR while *fd is open. */
int store_reserve(uint16_t *port, int *fd, struct err *err);
/* Files in the run directory by which the hosts of one gang tell each other their addresses. */
struct store_board {
    const char *run_dir, *site;
    uint32_t incarnation;
    const char *world; /* name of the MPI job, or "" */
};
int store_publish(const struct store_board *b, unsigned writer, const struct store_address *address,
                  struct err *err);
/* False: not there yet, or of another gang. */
bool store_find(const struct store_board *b, unsigned writer, struct store_address *out);
/* For a rank that mpirun started: fills all of *place but run_id and restarts. Waits for the other
 * ranks, and sets the board's world itself. */
int mpi_meet(struct store_board board, struct torchrun_place *place, struct err *err);

/* The parent of a process, and the name of the process itself; 0: it is gone, or has no parent
 * here. */
pid_t process_parent(pid_t pid, char name[32]);

/* The last non-empty line of a text file (for an exit's cause); empty when there is none. */
void last_line_of(const char *path, char *out, size_t size);

/* ---- the GPUs of a node (gpus.c) and their ranks (gpu_share.c) ---- */
#define VISIBLE_GPUS "CUDA_VISIBLE_DEVICES"
struct job_spec;
/* A site uses `count` GPUs from `first` on, modulo node_gpus. `ranks` share them, of which
 * ranks_before belong to earlier sites. */
struct gpu_share {
    unsigned node_gpus, first, count, ranks, ranks_before;
};
/* ranks: of the site on this node. Neither node_gpus nor the site's `gpus` may be 0. */
struct gpu_share gpu_share_of(const struct job_spec *spec, unsigned site, unsigned ranks,
                              unsigned node_gpus);
unsigned gpu_of_rank(struct gpu_share share, unsigned local_rank);

struct node_gpus {
    bool script;          /* the ranks are not the built-in worker */
    enum run_mode mode;   /* without lanes, they take the GPU with the number LOCAL_RANK */
    bool by_user;         /* VIADUCT_DEVICE or worker.env chooses the device */
    bool hidden;          /* the ranks must see no GPU */
    unsigned threads;     /* per rank */
    const char *visible;  /* VISIBLE_GPUS of this process, or NULL */
    struct gpu_list list; /* count 0: the ranks use CPUs */
    struct err unusable;  /* why the ranks use CPUs although the node has a GPU; or code 0 */
    /* only node_gpus_open fills these */
    struct gpu_share share;
    struct gpu_neighbours near[GPUS_MAX];
    cpu_set_t allowed; /* empty: ranks are not bound */
};
/* ERR_NOT_FOUND: this node has fewer usable GPUs than the site requires. */
int node_gpus_find(const struct job_spec *spec, unsigned site, struct node_gpus *out,
                   struct err *err);
/* What to try if the site fails in GPU code. NULL: it is not known to use GPUs. here: the site runs
 * on this node. */
const char *gpu_failure_advice(const struct job_spec *spec, unsigned site, bool here);
/* Like node_gpus_find, and prepares to place `ranks` on this node. Nothing needs to be freed. */
int node_gpus_open(const struct job_spec *spec, unsigned site, unsigned ranks,
                   struct node_gpus *out, struct err *err);

/* Empty members leave the rank's environment as it is. */
struct rank_place {
    int gpu; /* index into the node's list; -1: none */
    char device[16];
    const char *nic; /* points into struct node_gpus, or NULL */
    /* For a script, "CUDA_VISIBLE_DEVICES=2,3,0,1". Its own GPU is the first, so `cuda` in PyTorch
     * means that GPU. NCCL needs the others as peers. */
    char visible[GPUS_MAX * 48];
    cpu_set_t cores;
};
void rank_place_of(const struct node_gpus *gpus, unsigned local_rank, struct rank_place *out);
/* For a place with a GPU: "GPU 2 (NVIDIA H100), cores 32-63, NIC mlx5_2". */
void rank_place_text(const struct node_gpus *gpus, const struct rank_place *place, char *out,
                     size_t size);
/* Places this process, which mpirun started: sets its variables and binds the calling thread. */
int mpi_take_place(const struct job_spec *spec, unsigned site, struct err *err);

/* ---- MPI ---- */
/* The world that Open MPI's mpirun put this process into; ranks = 0 when there is none. */
struct mpi_environment {
    unsigned rank, ranks, local_rank, local_ranks;
};
struct mpi_environment mpi_environment_read(void);
const char *mpi_world_name(void); /* no two MPI jobs have the same; NULL: mpirun has not told it */
/* Another launcher started this process as one of several; launcher NULL: none did. variable: what
 * says so. */
struct foreign_world {
    const char *launcher, *variable;
    unsigned rank, processes;
};
struct foreign_world foreign_world_read(void);
/* The cores that the mpirun above this process may use, whatever it bound this rank to. */
bool mpi_cores_of_launcher(cpu_set_t *out);
/* Cores that this process may use. */
unsigned mpi_cores_here(void);
/* "mpirun -n RANKS", with what Open MPI demands of the present user. */
void mpirun_words(unsigned ranks, char *out, size_t size);
/* Path of Open MPI's mpirun, whatever the first `mpirun` on the PATH is. */
int mpirun_find(char *out, size_t size, struct err *err);
/* "Open MPI 4.1.4", "MPICH 4.0.2", ...: of what `mpirun --version` says. */
void mpirun_name(const char *said, char *out, size_t size);

/* ---- commands that answer with text ---- */
/* Full path of a command in PATH; false: it is not there. */
bool command_find(const char *name, char *out, size_t size);
/* Runs a command to its end. `out` gets its output, or its errors when it fails. ERR_FAILED with
 * its last words: it ended with another code than 0. ERR_TEMPORARY: it was killed, after timeout_ms
 * or by a signal. ERR_NOT_FOUND: there is no such command. */
int command_run(const char *const *argv, enum program_kind kind, uint64_t timeout_ms, char *out,
                size_t size, struct err *err);
/* With more variables, "NAME=value". On a command line, `ps` would show their values. */
int command_run_with(const char *const *argv, const char *const *variables, enum program_kind kind,
                     uint64_t timeout_ms, char *out, size_t size, struct err *err);

#endif
