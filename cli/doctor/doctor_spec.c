/* `viaduct doctor SPEC`: what this spec needs on this machine, and nothing else. */
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/security/crypt.h"
#include "cli/doctor/doctor.h"
#include "cli/export_needs.h"
#include "jobs/launch/launch.h"
#include "lib/base/text/size_text.h"
#include "lib/store/store.h"

#define PYTHON_MS 180000 /* PyTorch loads slowly from a network file system */
#define SMALL_SHM_BYTES (256u << 20)
#define SET(text, ...) snprintf((text), sizeof(text), __VA_ARGS__)

/* What this machine does in the run. */
struct role {
    const struct job_spec *spec;
    const char *joined; /* its site, if that joins */
    bool starts;        /* `viaduct run` or `submit` runs here */
    bool submits;       /* so the run itself is on other nodes, perhaps in a container */
    unsigned trains;    /* a bit for each site that has ranks here */
    bool may_use_gpus, requires_gpus;
    bool is_over_ssh; /* --site names a machine that this one reaches */
};

static int find_role(const struct job_spec *spec, const char *site, struct role *r, struct err *err)
{
    bool found = !site;
    *r = (struct role){.spec = spec, .starts = !site};
    for (unsigned i = 0; i < spec->site_count; i++) {
        const struct job_site *s = &spec->sites[i];
        r->submits = r->submits || (!site && s->via == VIA_SLURM);
        if (site ? strcmp(s->name, site) != 0 : !job_site_is_local(s))
            continue;
        found = true;
        r->joined = s->via == VIA_JOIN ? s->name : NULL;
        r->starts = job_site_is_local(s);
        r->is_over_ssh = s->ssh.is_given;
        r->trains |= s->ranks ? 1u << i : 0;
        r->may_use_gpus = r->may_use_gpus || s->gpus != 0;
        r->requires_gpus = r->requires_gpus || job_required_gpus(s);
    }
    return found ? 0 : err_set(err, ERR_NOT_FOUND, "the spec has no site '%.60s'", site);
}

static void lacks(struct finding *f, const char *found, const char *fix)
{
    f->state = MISSING;
    text_shorten(f->found, sizeof f->found, found);
    text_shorten(f->fix, sizeof f->fix, fix);
}

static void check_files(struct checkup *c, const struct role *r, const struct args *a)
{
    const char *script = r->spec->worker.program, *path = script ? script : r->spec->train.images,
               *fix = script ? "correct worker.program in the spec"
                             : "copy the data to this machine, or correct data.* in the spec";
    struct err err = ERR_INIT;
    if (script && r->joined) /* the run sends it */
        return;
    struct finding *f = doctor_add(c, script ? "script" : "data", !r->submits, "training");
    struct job *job = calloc(1, sizeof *job);
    CHECK(job != NULL);
    text_shorten(f->found, sizeof f->found, path);
    if ((!script || strchr(script, '/')) && access(path, R_OK) < 0) { /* not for a command */
        err_errno(&err, errno, "cannot open %s", path);
        lacks(f, err.text, fix);
    } else if (job_load(job, a->positional[0], a->override, a->override_count, true, &err) < 0) {
        const struct problem *p = job->problems.item, *end = p + job->problems.count;
        while (p < end && p->level != PROBLEM_ERROR)
            p++;
        lacks(f, p < end ? p->text : err.text,
              p < end && p->hint ? p->hint : "`viaduct validate SPEC` shows each error");
    }
    job_fini(job);
    free(job);
}

/* Adds findings for the lines of python/viaduct/doctor.py. Returns their number. */
static unsigned read_python(struct checkup *c, char *said, bool needed)
{
    unsigned count = 0;
    for (char *line; (line = strsep(&said, "\n")) && count < 8;) {
        const char *state = strsep(&line, "\t"), *name = strsep(&line, "\t"),
                   *found = strsep(&line, "\t");
        if (!line || !words_have("ok|missing|warning", state))
            continue; /* a package printed it */
        struct finding *f =
            doctor_add(c, name, needed && strcmp(state, "warning") != 0, "the training script");
        lacks(f, found, line);
        f->state = strcmp(state, "ok") == 0 ? OK : MISSING;
        count++;
    }
    return count;
}

/* Checks the script's Python and its packages. False: that Python cannot be asked. */
static bool check_python(struct checkup *c, const struct role *r, bool has_gpus)
{
    const struct job_worker *w = &r->spec->worker;
    const char *end = strrchr(w->program, '.');
    struct worker_command command;
    struct err err = ERR_INIT;
    char said[8192];
    if (!end || strcmp(end, ".py") != 0) {
        if (r->spec->mode == MODE_TORCHRUN || job_worker_is_python(w))
            lacks(doctor_add(c, "Python", false, "the training script"),
                  "not checked, because worker.program is not a .py file",
                  "add worker.program=SCRIPT.py to this command");
        return false;
    }
    if (!r->joined && access(w->folder, X_OK) < 0) {
        err_errno(&err, errno, "cannot enter %s", w->folder);
        lacks(doctor_add(c, "folder", !r->submits, "the training script"), err.text,
              "create it, or correct worker.folder in the spec");
        return false;
    }
    int rc = worker_command(w, &command, &err);
    if (rc == 0) {
        const char *gpus = !has_gpus ? "none" : r->requires_gpus ? "required" : "present";
        const struct job_lend *lend = &r->spec->between.lend;
        const char *argv[10 + LEND_TRUST_MAX] = {
            "env",           "-C", r->joined ? "." : w->folder,
            command.program, "-m", "viaduct.doctor",
            w->program,      gpus, lend->is_on && job_training_sites(r->spec) > 1 ? "lend" : NULL};
        for (uint32_t i = 0; i < lend->trust_count; i++)
            argv[9 + i] = lend->trust[i];
        rc = command_run_with(argv, command.env, PROGRAM_ASKS, PYTHON_MS, said, sizeof said, &err);
        worker_command_free(&command);
    }
    if (rc == 0 && read_python(c, said, !r->submits) > 0)
        return true;
    lacks(doctor_add(c, "Python", !r->submits, "the training script"),
          rc < 0 ? err.text : "python3 gave no answer",
          "activate an environment with Python 3.9 or newer, PyTorch and Viaduct");
    return false;
}

/* Adds the export's findings. said: a line "what is missing. How to get it" for each lack. */
static void add_export(struct checkup *c, const struct role *r, const char *what, char *said)
{
    unsigned count = 0;
    do {
        struct finding *f = doctor_add(c, "export", !r->submits, "the section `export`");
        char *line = strsep(&said, "\n"), *fix = strstr(line, ". ");
        SET(f->found, "all that %s needs", what);
        if (fix)
            *fix = '\0';
        if (*line)
            lacks(f, line, fix ? fix + 2 : "install it, or change the section `export`");
    } while (said && *said && ++count < 4);
}

static void check_export(struct checkup *c, const struct role *r)
{
    const struct job_spec *s = r->spec;
    const char *formats = NULL;
    struct err err = ERR_INIT;
    char said[2048];
    for (unsigned i = 0; !r->joined && !formats && i < s->site_count; i++)
        formats = job_worker_exports(s, i);
    if (formats)
        add_export(
            c, r, formats,
            export_needs(&s->worker, formats, said, sizeof said, &err) < 0 ? err.text : said);
    char *request = job_recovers(s) ? job_recovery_json(s, r->joined != NULL) : NULL;
    if (request)
        add_export(
            c, r, "the recovery run",
            recovery_needs(&s->worker, request, said, sizeof said, &err) < 0 ? err.text : said);
    free(request);
}

/* Checks the GPUs, if a site here may use any. True: ranks on this machine get GPUs. */
static bool check_gpus(struct checkup *c, const struct role *r)
{
    struct node_gpus gpus;
    struct err err = ERR_INIT;
    unsigned count = 0;
    if (!r->may_use_gpus)
        return false;
    doctor_test_gpus(c->gpus);
    struct finding *f = doctor_add(c, "GPUs", r->requires_gpus, "sites[].gpus");
    SET(f->found, "none; the ranks train on CPUs");
    for (unsigned i = 0; i < r->spec->site_count; i++) {
        if (!(r->trains & 1u << i))
            continue;
        if (node_gpus_find(r->spec, i, &gpus, &err) < 0 || gpus.unusable.code) {
            lacks(f, err.code ? err.text : gpus.unusable.text,
                  "check the GPUs with nvidia-smi, or change `gpus` of the site");
            return false;
        }
        if (gpus.by_user)
            SET(f->found, "not checked, because your variables choose the device");
        count = MAX(count, gpus.list.count);
    }
    if (!count)
        return false;
    SET(f->found, "%u on this machine", count);
    if (doctor_check(c, "GPU driver", false))
        doctor_check(
            c,
            r->spec->worker.program ? "GPU kernels|GPU links" : "GPU kernels|GPU models|GPU links",
            false);
    return true;
}

/* Checks shared memory. Little room only warns, because an own loop's need depends on its model. */
static void check_shared_memory(struct checkup *c, const struct role *r)
{
    static const char fix[] = "mount -o remount,size=8G /dev/shm; for a container --shm-size=8g; "
                              "or set VIADUCT_SHM_DIR to a folder in memory";
    struct finding *f = doctor_add(c, "shared memory", true, "the state that survives a restart");
    struct err err = ERR_INIT;
    uint64_t bytes = shm_room(shm_dir());
    SET(f->found, "%s free in %.400s; `viaduct plan` shows the need", SIZE_TEXT(bytes), shm_dir());
    if (!bytes)
        err_set(&err, ERR_IO, "%s is full, or not writable", shm_dir());
    if (!bytes || (r->spec->encryption.key && crypt_check_memory(&err) < 0)) {
        lacks(f, err.text, fix);
    } else if (bytes < SMALL_SHM_BYTES) {
        f->state = TOO_SMALL;
        f->needed = false;
        SET(f->fix, "%s", fix);
    }
}

static void check_launchers(struct checkup *c, const struct role *r)
{
    bool mpi = false, pods = false;
    char path[1024];
    for (unsigned i = 0; i < r->spec->site_count; i++) {
        mpi = mpi || r->spec->sites[i].via == VIA_MPIRUN;
        pods = pods || r->spec->sites[i].kubernetes.on;
    }
    if (mpi)
        doctor_check(c, r->spec->mode != MODE_LANES ? "Open MPI" : "Open MPI|MPI plugin", true);
    if (r->submits && doctor_check(c, "Slurm", true))
        doctor_check(c, "Slurm cluster", true);
    if (!pods)
        return;
    struct finding *f = doctor_add(c, "kubectl", true, "a site with `via: kubernetes`");
    if (command_find("kubectl", path, sizeof path))
        SET(f->found, "%.900s; the cluster was not asked", path);
    else
        lacks(f, "no kubectl on the PATH", "install it, and check that `kubectl get jobs` works");
}

/* Writes and deletes a file in the store, because read-only credentials would pass a listing. */
static int try_store(const char *address, struct err *err)
{
    char name[64], file[STORE_ADDRESS_BYTES];
    int rc = store_check_exists(address, err);
    /* A remote may have real folders, which the first upload creates. */
    if (rc < 0 && (rc != ERR_NOT_FOUND || strncmp(address, "rclone://", 9) != 0))
        return rc;
    SET(name, "viaduct-doctor-%d-%llu", (int)getpid(), (unsigned long long)clock_now_ms());
    TRY(store_join(address, name, file, err));
    rc = store_write(file, name, strlen(name), err);
    int deleted = store_delete(file, rc < 0 ? &(struct err)ERR_INIT : err);
    return rc < 0 ? rc : deleted;
}

static void check_stores(struct checkup *c, const struct role *r)
{
    if (!r->spec->checkpoint_to_count || (r->joined && !job_has_hub(r->spec)) ||
        !doctor_check(c, "rclone", !r->submits))
        return;
    for (unsigned i = 0; i < r->spec->checkpoint_to_count; i++) {
        const char *address = r->spec->checkpoint_to[i];
        struct finding *f = doctor_add(c, "store", true, "checkpoint.to");
        struct err err = ERR_INIT;
        if (isatty(STDERR_FILENO)) /* an absent store takes minutes */
            fprintf(stderr, "trying %s ...\n", address);
        int rc = try_store(address, &err);
        SET(f->found, "wrote, read and deleted a file in %.800s", address);
        if (rc < 0)
            lacks(f, err.text,
                  rc == ERR_USAGE ? "add the remote with `rclone config`, or correct checkpoint.to"
                  : rc == ERR_NOT_FOUND ? "create the bucket, or correct checkpoint.to"
                                        : "check the address, the network, and that this machine "
                                          "has credentials to list, read, write and delete");
    }
}

static void check_keys(struct checkup *c, const struct role *r)
{
    const struct job_spec *s = r->spec;
    struct err err = ERR_INIT;
    if ((!s->encryption.key && !s->encryption.old_count) || !doctor_check(c, "age", !r->submits))
        return;
    struct finding *f = doctor_add(c, "key", !r->submits, "the section `encryption`");
    SET(f->found, "%.900s", s->encryption.key ? s->encryption.key : s->encryption.old[0]);
    if (job_check_keys(s, &err) < 0)
        lacks(f, err.text,
              r->joined ? "copy the run's key to this machine, and add encryption.key=FILE"
                        : "put the run's key there; only for a new run: age-keygen -o FILE");
}

int doctor_check_spec(struct checkup *c, const struct job_spec *spec, const struct args *a,
                      struct err *err)
{
    struct role r;
    struct err why = ERR_INIT;
    TRY(find_role(spec, args_value(a, "--site"), &r, err));
    if (r.is_over_ssh)
        return doctor_check_ssh(c, spec, r.joined, err);
    doctor_check_machine(c, false);
    if (!r.submits && run_check_file_limits("doctor", spec, r.joined, &why) < 0)
        lacks(doctor_add(c, "connections", true, "this number of ranks"), why.text,
              "raise the limit of open files with ulimit -n");
    if (spec->mode != MODE_LANES && (r.trains || (spec->encryption.key && !r.submits)))
        check_shared_memory(c, &r);
    else if (r.trains)
        doctor_check(c, "/dev/shm", false);
    bool has_gpus = check_gpus(c, &r);
    check_files(c, &r, a);
    /* A hub writes safetensors without the script's packages. */
    bool runs_script = r.trains || r.submits || (spec->has_export && job_export_needs_script(spec));
    if (spec->worker.program && runs_script && check_python(c, &r, has_gpus))
        check_export(c, &r);
    if (r.starts)
        check_launchers(c, &r);
    struct err unsent = ERR_INIT;
    if (r.starts && worker_check_pack(spec, &unsent) == ERR_CONFLICT)
        lacks(doctor_add(c, "git", !r.submits, "a site that joins"), unsent.text,
              "make `git status` work in the project's folder");
    check_stores(c, &r);
    check_keys(c, &r);
    return r.starts && job_has_ssh_site(spec) ? doctor_check_ssh(c, spec, NULL, err) : 0;
}
