/* `viaduct init`: a short spec that works on this machine, from what lies there. It is loaded
 * before it is written, so that what comes out is valid. */
#include <ctype.h>
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/text/console.h"
#include "lib/base/security/crypt.h"
#include "cli/cli.h"
#include "cli/init/init_batch.h"
#include "cli/init/init_mode.h"
#include "cli/init/init_next.h"
#include "cli/init/init_program.h"
#include "cli/init/init_script.h"
#include "worker/data/data.h"
#include "lib/device/device.h"
#include "jobs/launch/launch.h"
#include "lib/store/store.h"

#define FASHION_MNIST "/usr/share/datasets/fashion-mnist"

struct found {
    char path[4][PATH_MAX + 64];
    bool eval;
};

static bool find_file(const char *dir, const char *set, const char *what, unsigned dims, char *path,
                      size_t size)
{
    for (unsigned i = 0; i < 4; i++) {
        snprintf(path, size, "%s/%s-%s%cidx%u-ubyte%s", dir, set, what, i < 2 ? '-' : '.', dims,
                 i % 2 ? "" : ".gz");
        if (access(path, R_OK) == 0)
            return true;
    }
    return false;
}

/* Grey pictures have three dimensions, colour ones four. */
static bool find_images(const char *dir, const char *set, char *path, size_t size)
{
    return find_file(dir, set, "images", 3, path, size) ||
           find_file(dir, set, "images", 4, path, size);
}

/* Files of a folder: false when the training set is not whole. */
static bool find_files(const char *dir, struct found *f)
{
    bool images = find_images(dir, "train", f->path[0], sizeof f->path[0]),
         labels = find_file(dir, "train", "labels", 1, f->path[1], sizeof f->path[1]);
    f->eval = find_images(dir, "t10k", f->path[2], sizeof f->path[2]) &&
              find_file(dir, "t10k", "labels", 1, f->path[3], sizeof f->path[3]);
    return images && labels;
}

/* The size of the pictures and the number of classes, out of the files. */
static int look_into(const char *dir, struct found *f, struct job_init *what, struct err *err)
{
    char whole[PATH_MAX];
    struct dataset d;
    if (!realpath(dir, whole))
        return err_errno(err, errno, "%s", dir);
    if (!find_files(whole, f))
        return err_set(err, ERR_NOT_FOUND,
                       "%s does not contain train-images-idx3-ubyte and train-labels-idx1-ubyte, "
                       "plain or .gz; for other file names, edit the spec",
                       dir);
    TRY(dataset_open_idx(&d, f->path[0], f->path[1], 0, 0, 0, 0, err));
    what->samples = d.count;
    what->classes = d.classes;
    what->channels = d.channels;
    what->height = d.height;
    what->width = d.width;
    dataset_close(&d);
    return 0;
}

static int find_data(const char *dir, struct found *f, struct job_init *what, struct err *err)
{
    if (dir)
        TRY(look_into(dir, f, what, err));
    else if (!find_files(FASHION_MNIST, f)) {
        static const char *const names[] = {"train-images-idx3", "train-labels-idx1",
                                            "t10k-images-idx3", "t10k-labels-idx1"};
        for (unsigned i = 0; i < ARRAY_LEN(names); i++)
            snprintf(f->path[i], sizeof f->path[i], FASHION_MNIST "/%s-ubyte.gz", names[i]);
        f->eval = true;
        fprintf(stderr, "viaduct init: the spec uses Fashion-MNIST, which is not installed: "
                        "apt-get install dataset-fashion-mnist, or use --data DIR\n");
    }
    for (unsigned i = 0; i < 2; i++) {
        what->train[i] = f->path[i];
        what->eval[i] = f->eval ? f->path[2 + i] : NULL;
    }
    return 0;
}

static int choose(const struct args *a, const char *option, int *index, struct err *err)
{
    const char *given = args_value(a, option), *choices = args_choices(a, option), *rest = choices;
    char word[40];
    *index = 0;
    for (int i = 0; given && words_next(&rest, word, sizeof word); i++)
        if (strcmp(word, given) == 0)
            return *index = i, 0;
    return given ? err_set(err, ERR_USAGE, "unknown %s '%s'; allowed: %s", option, given, choices)
                 : 0;
}

/* The sites are other machines, so the cores and GPUs of this one say nothing. */
static int settle_hub(const struct args *a, struct job_init *what, struct err *err)
{
    const char *via = args_value(a, "--via"), *port = strrchr(what->hub, ':');
    uint64_t sites = 2, gpus = 0;
    if (!args_value(a, "--torch"))
        return err_set(err, ERR_USAGE, "a hub needs a PyTorch script; add --torch");
    if ((via && strcmp(via, "join") != 0) || args_value(a, "--cloud") || args_value(a, "--host"))
        return err_set(
            err, ERR_USAGE,
            "all sites join a hub, so leave out --via, --host and --cloud; a Slurm job joins "
            "with `viaduct slurm render --site`");
    if (!port || port == what->hub || port[1 + strspn(port + 1, "0123456789")] ||
        strtoul(port + 1, NULL, 10) - 1 >= UINT16_MAX || strchr(what->hub, '/') ||
        host_is_everywhere(what->hub))
        return err_set(err, ERR_USAGE,
                       "--hub takes the HOST:PORT at which the sites reach the hub, like "
                       "hub.example.org:7443");
    TRY(args_number(a, "--sites", SITES_MAX - 1, &sites, err));
    TRY(args_number(a, "--gpus", NODE_GPUS_MAX, &gpus, err));
    what->sites = (unsigned)sites;
    what->gpus = (unsigned)gpus;
    what->ranks = MAX(what->gpus, 1u);
    return 0;
}

/* A relative path in a spec would count from the spec's folder. */
static int settle_store_and_key(const struct args *a, struct job_init *what,
                                struct crypt_keys *keys, struct err *err)
{
    what->store = args_value(a, "--store");
    if (what->store && store_check_address(what->store, err) < 0)
        return err_wrap(err, "--store");
    if (args_value(a, "--key") && crypt_keys_add(keys, args_value(a, "--key"), err) < 0)
        return err_wrap(err, "--key");
    what->key = keys->count ? keys->path[0] : NULL;
    return 0;
}

/* The host is a second site, beside this machine or a Slurm job. */
static int settle_ssh(const struct args *a, struct job_init *what, uint64_t *sites, struct err *err)
{
    const char *via = args_value(a, "--via");
    what->ssh = args_value(a, "--host");
    if (!what->ssh && via && strcmp(via, "ssh") == 0)
        return err_set(err, ERR_USAGE,
                       "--via ssh needs the machine, like --host ubuntu@gpu.example.org");
    if (!what->ssh)
        return 0;
    if (!args_value(a, "--torch"))
        return err_set(err, ERR_USAGE, "--host needs your own program; add --torch PROGRAM");
    if (what->via == VIA_MPIRUN || what->via == VIA_JOIN || args_value(a, "--cloud") ||
        (args_value(a, "--sites") && *sites != 2))
        return err_set(err, ERR_USAGE,
                       "--host adds one machine to this machine or to one Slurm site; use it with "
                       "--via ssh or --via slurm, and without --sites and --cloud");
    *sites = 1;
    return 0;
}

static int settle_batch(const struct args *a, struct job_init *what, const struct init_batch *b,
                        struct err *err)
{
    const char *via = args_value(a, "--via");
    if ((via && !words_have("slurm|ssh", via)) || what->hub || args_value(a, "--gpus") ||
        what->sites != 1)
        return err_set(err, ERR_USAGE,
                       "the batch script %s describes one Slurm site, so leave out --via, --sites, "
                       "--gpus and --hub. To add a machine, use --host or --cloud",
                       b->file);
    what->ranks = MAX(b->batch.ranks / b->batch.nodes, 1u); /* of that machine */
    return 0;
}

static int settle_sites(const struct args *a, bool has_batch, struct job_init *what,
                        struct err *err)
{
    /* in the order of the option's choices; with ssh, the first site is this machine */
    static const enum job_via launchers[] = {VIA_LOCAL, VIA_MPIRUN, VIA_SLURM, VIA_JOIN, VIA_LOCAL};
    int via;
    uint64_t sites;
    what->hub = args_value(a, "--hub");
    if (what->hub)
        return settle_hub(a, what, err);
    TRY(choose(a, "--via", &via, err));
    what->via = has_batch ? VIA_SLURM : launchers[via];
    sites = what->via == VIA_JOIN ? 2 : 1;
    TRY(args_number(a, "--sites", SITES_MAX, &sites, err));
    TRY(settle_ssh(a, what, &sites, err));
    if (what->via == VIA_MPIRUN && sites > 1)
        return err_set(err, ERR_USAGE, "all ranks of one mpirun form one site; leave --sites out");
    if (what->via == VIA_JOIN && sites < 2)
        return err_set(err, ERR_USAGE,
                       "joining needs another site that starts the run; --sites must be 2 or more");
    what->relay = args_value(a, "--cloud");
    if (what->relay && (what->via != VIA_SLURM || sites != 1))
        return err_set(err, ERR_USAGE,
                       "--cloud adds a joining machine to one Slurm site; use it with --via slurm "
                       "and without --sites");
    unsigned cores = machine_cpus(), here = what->via == VIA_LOCAL ? (unsigned)sites : 1;
    what->sites = (unsigned)sites;
    uint64_t gpus = 0;
    TRY(args_number(a, "--gpus", NODE_GPUS_MAX, &gpus, err));
    struct gpu_list list;
    struct err none = ERR_INIT;
    if (what->via != VIA_SLURM && device_list_gpus(&list, &none) == 0)
        cores = list.count; /* ranks that share a GPU are slower than one */
    what->gpus = (unsigned)gpus;
    what->ranks =
        gpus ? what->gpus : MAX(1u, MIN(cores / here, (unsigned)(JOB_INIT_LANES / sites)));
    return 0;
}

struct draft {
    struct job job;
    char *text; /* malloc */
    size_t size;
    char *const *args; /* of the program, up to a NULL */
    struct recipe recipe;
    struct init_batch *batch; /* or NULL */
};

static int load_draft(struct job_init what, struct draft *d, struct err *err)
{
    char *site = d->batch ? init_batch_site(d->batch) : NULL;
    what.slurm_lines = site;
    job_fini(&d->job);
    free(d->text);
    FILE *out = open_memstream(&d->text, &d->size);
    CHECK(out != NULL);
    if (what.script)
        init_print_program(out, &what, d->args, &d->recipe, d->batch ? &d->batch->batch : NULL);
    job_init_print(out, &what);
    fclose(out);
    free(site);
    return job_load_text(&d->job, "the new spec", d->text, d->size, NULL, 0, false, err);
}

/* Whole and valid, or an error. */
static int make(const struct job_init *what, struct draft *d, struct err *err)
{
    int rc = load_draft(*what, d, err);
    while (d->batch && init_batch_yield(d->batch, &d->job.problems))
        rc = load_draft(*what, d, err);
    if (what->script ? d->job.problems.errors : d->job.problems.count)
        rc = err_set(err, ERR_USAGE, "%s: %s", d->job.problems.item[0].path,
                     d->job.problems.item[0].text);
    return rc;
}

/* other: what else may be named. */
static int write_new(const char *path, const char *text, size_t size, const char *other,
                     struct err *err)
{
    int fd = open(path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0666);
    if (fd < 0)
        return errno == EEXIST
                   ? err_set(err, ERR_CONFLICT,
                             "%s exists; choose another %s, or move the existing file", path, other)
                   : err_errno(err, errno, "%s", path);
    ssize_t wrote = write(fd, text, size);
    int why = wrote < 0 ? errno : wrote < (ssize_t)size ? ENOSPC : 0;
    if (close(fd) < 0 && !why)
        why = errno;
    if (!why)
        return 0;
    unlink(path); /* a part of a spec would be in the way of the next try */
    return err_errno(err, why, "cannot write %s", path);
}

/* The key comes last, so that a refused command leaves none. */
static int write_spec(const char *path, const struct draft *d, const char *other, struct err *err)
{
    TRY(write_new(path, d->text, d->size, other, err));
    int rc = init_key(&d->job.spec, err);
    if (rc < 0)
        unlink(path);
    return rc;
}

/* What a job may be called, out of a file's name; else "my-model". */
static void name_after(const char *word, char out[64])
{
    size_t n = 0;
    for (; *word && n < 63; word++)
        if (isalnum((unsigned char)*word))
            out[n++] = (char)tolower((unsigned char)*word);
        else if (n && out[n - 1] != '-')
            out[n++] = '-';
    out[n] = '\0';
    if (!n || strspn(out, "0123456789") == n)
        snprintf(out, 64, "my-model");
}

/* Where the spec and its script go, from a folder or a script that is there. */
struct torch_files {
    char script[PATH_MAX + 16], spec[PATH_MAX + 16], name[64];
    const char *file; /* the script's, without its folder */
    enum init_program kind;
};

/* An executable file, a command of the PATH, or a module. Its spec goes into the working folder.
 * Without arguments, a binary of the PATH, such as `test`, is more likely a name for a folder. */
static bool place_command(const char *given, bool has_args, struct torch_files *f)
{
    struct stat st;
    f->kind = INIT_COMMAND;
    if (stat(given, &st) == 0 && S_ISREG(st.st_mode)) {
        snprintf(f->script, sizeof f->script, "%s", given);
        if (access(given, X_OK) < 0)
            return false;
    } else if (!init_find_command(given, f->script) &&
               !(has_args && !strchr(given, '/') && command_find(given, f->script, PATH_MAX))) {
        f->kind = INIT_MODULE;
        if (*given == '.' || strchr(given, '/') || !recipe_find_module(given, f->script))
            return false;
    }
    f->file = given;
    name_after(strrchr(given, '/') ? strrchr(given, '/') + 1 : given, f->name);
    snprintf(f->spec, sizeof f->spec, "%s.yaml", f->name);
    return true;
}

/* An example must never stand in for a program that the user meant. */
static int check_room_for_example(const char *given, bool has_args, struct err *err)
{
    static const char commands[] =
        "trl|llamafactory-cli|lmf|swift|litgpt|accelerate|deepspeed|torchrun|fabric|python|python3";
    const char *slash = strrchr(given, '/');
    DIR *folder = opendir(given);
    int rc = 0;
    if (!folder && errno == ENOTDIR)
        return err_set(err, ERR_USAGE, "%s is not executable, and its name does not end in .py",
                       given);
    if (has_args ||
        (!folder && (strchr(slash ? slash : given, '.') || words_have(commands, given))))
        rc = err_set(
            err, ERR_NOT_FOUND,
            "%s is no script, no module and no script of the PATH; check the name, and activate "
            "its virtual environment. For an example in a new folder, end the name with /",
            given);
    for (const struct dirent *e; rc == 0 && folder && (e = readdir(folder));) {
        const char *suffix = strrchr(e->d_name, '.');
        if (suffix && strcmp(suffix, ".py") == 0)
            rc = err_set(err, ERR_NOT_FOUND,
                         "the folder %s has %s, but no train.py; name your script, or a new folder "
                         "for an example",
                         given, e->d_name);
    }
    if (folder)
        closedir(folder);
    return rc;
}

static int place_files(const char *given, bool has_args, struct torch_files *f, struct err *err)
{
    size_t n = strlen(given);
    bool script = n > 3 && n < PATH_MAX && strcmp(given + n - 3, ".py") == 0;
    char whole[PATH_MAX];
    snprintf(f->script, sizeof f->script, "%s/train.py", given);
    if (!script && access(f->script, F_OK) < 0) {
        if (place_command(given, has_args, f))
            return 0;
        TRY(check_room_for_example(given, has_args, err));
    }
    f->kind = INIT_SCRIPT;
    if (script && access(given, R_OK) < 0)
        return err_errno(err, errno, "cannot open %s", given);
    if (script) {
        snprintf(f->script, sizeof f->script, "%s", given);
        snprintf(f->spec, sizeof f->spec, "%.*s.yaml", (int)(n - 3), given);
    } else {
        const char *folder = strcmp(given, ".") == 0 ? "" : given,
                   *slash = *folder && given[n - 1] != '/' ? "/" : "";
        TRY(fs_mkdirs(&fs_real, given, err));
        snprintf(f->script, sizeof f->script, "%s%strain.py", folder, slash);
        snprintf(f->spec, sizeof f->spec, "%s%strain.yaml", folder, slash);
    }
    f->file = strrchr(f->script, '/') ? strrchr(f->script, '/') + 1 : f->script;
    if (script)
        snprintf(whole, sizeof whole, "/%.*s", (int)(strlen(f->file) - 3), f->file);
    else if (!realpath(given, whole))
        return err_errno(err, errno, "%s", given);
    name_after(strrchr(whole, '/') + 1, f->name);
    return 0;
}

/* The spec goes into the working folder, from which the script's paths count. */
static int place_for_batch(const struct init_batch *b, struct torch_files *f, struct err *err)
{
    const char *file = strrchr(b->file, '/') ? strrchr(b->file, '/') + 1 : b->file;
    const char *dot = strrchr(file, '.');
    char stem[NAME_MAX + 1];
    f->kind = INIT_MODULE;
    if (b->batch.is_module && !recipe_find_module(b->program, f->script))
        err_set(err, ERR_NOT_FOUND, "python3 finds no module %s; activate its virtual environment",
                b->program);
    else if (b->batch.is_module || place_files(b->program, true, f, err) == 0)
        f->file = b->program;
    if (f->file != b->program)
        return err_wrap(err, "line %u of the batch script %s", b->batch.launch_line, b->file);
    snprintf(stem, sizeof stem, "%.*s", (int)(dot && dot > file ? dot - file : NAME_MAX), file);
    snprintf(f->spec, sizeof f->spec, "%s.yaml", stem);
    name_after(b->batch.name ? b->batch.name : stem, f->name);
    return 0;
}

static int init_torch(const struct args *a, struct job_init *what, struct draft *d, struct err *err)
{
    static const char *const of_others[] = {"--family", "--data", "--out"};
    struct torch_files f = {0};
    for (unsigned i = 0; i < ARRAY_LEN(of_others); i++)
        if (args_value(a, of_others[i]))
            return err_set(err, ERR_USAGE,
                           "%s is only for built-in models; with --torch, the script defines model "
                           "and data, and the spec is written beside it",
                           of_others[i]);
    TRY(d->batch
            ? place_for_batch(d->batch, &f, err)
            : place_files(a->positional_count ? a->positional[0] : ".", *d->args != NULL, &f, err));
    what->name = f.name;
    what->script = f.file;
    bool own = access(f.script, F_OK) == 0;
    struct init_mode mode = own ? init_mode_of(f.script, f.kind, d->args) : (struct init_mode){0};
    if (own && (d->batch || what->ssh))
        init_mode_keep_unchanged(&mode, d->batch ? "it runs in a batch script today"
                                                 : "a site with `via: ssh` needs that mode");
    what->module = f.kind == INIT_MODULE;
    what->mode = mode.mode;
    TRY(make(what, d, err));
    if (own && !mode.calls_viaduct) {
        if (f.kind == INIT_SCRIPT) /* the draft does not lie beside the script yet */
            d->job.spec.worker.program = f.script;
        recipe_propose(&d->job.spec, &d->recipe);
        init_mode_follow(&mode, &d->recipe);
        what->mode = mode.mode;
        TRY(make(what, d, err));
    }
    int rc = own ? 0 : write_new(f.script, init_script, strlen(init_script), "folder", err);
    if (rc == 0 && (rc = write_spec(f.spec, d, "folder", err)) < 0 && !own)
        unlink(f.script);
    if (rc == 0 && own)
        fprintf(stderr, "wrote %s for %s\n", f.spec, d->batch ? d->batch->file : f.script);
    if (rc == 0 && d->batch)
        init_batch_print_notes(d->batch);
    if (rc == 0 && own)
        init_print_mode(&mode, &d->recipe, *d->args != NULL);
    if (rc == 0 && !own)
        fprintf(stderr, "wrote %s and %s\n", f.spec, f.script);
    if (rc == 0)
        init_print_next(&d->job.spec, f.spec);
    return rc;
}

static int init_built_in(const struct args *a, struct job_init what, struct draft *d,
                         struct err *err)
{
    const char *out = args_value(a, "--out");
    struct found f = {0};
    int family = 0;
    TRY(choose(a, "--family", &family, err));
    TRY(find_data(args_value(a, "--data"), &f, &what, err));
    what.name = a->positional_count ? a->positional[0] : "my-job";
    what.family = family ? "mlp" : "cnn";
    TRY(make(&what, d, err));
    TRY(out ? write_spec(out, d, "--out", err) : init_key(&d->job.spec, err));
    if (out) {
        fprintf(stderr, "wrote %s\n", out);
        init_print_next(&d->job.spec, out);
    } else {
        console_quote_stdout();
        console_lines(stdout, d->text);
    }
    return 0;
}

int verb_init(int argc, char **argv)
{
    struct args a;
    struct err err = ERR_INIT;
    /* of Fashion-MNIST */
    struct job_init what = {
        .samples = 60000, .classes = 10, .channels = 1, .height = 28, .width = 28};
    char host[256] = "localhost";
    struct crypt_keys keys = {0};
    struct draft *d = calloc(1, sizeof *d);
    CHECK(d != NULL);
    int ours = 1;
    while (ours < argc && strcmp(argv[ours], "--") != 0)
        ours++;
    d->args = argv + MIN(ours + 1, argc);
    int rc = args_parse(&a, argc, argv, &err);
    bool has_more = a.positional_count > 1 || a.override_count;
    if (has_more && args_value(&a, "--torch"))
        rc = err_set(&err, ERR_USAGE,
                     "put the program's arguments after --, like `viaduct init --torch trl --sites "
                     "2 -- sft --config sft.yaml`");
    if (rc == 0 && (has_more || (*d->args && !args_value(&a, "--torch"))))
        rc = args_usage(&a, &err);
    if (rc == 0 && a.positional_count && args_value(&a, "--torch"))
        rc = init_batch_open(a.positional[0], d->args, &d->batch, &err);
    if (rc == 0)
        rc = settle_sites(&a, d->batch != NULL, &what, &err);
    if (rc == 0 && d->batch) {
        d->args = d->batch->args;
        rc = settle_batch(&a, &what, d->batch, &err);
    }
    if (rc == 0)
        rc = settle_store_and_key(&a, &what, &keys, &err);
    gethostname(host, sizeof host - 1);
    what.host = host;
    if (rc == 0)
        rc = args_value(&a, "--torch") ? init_torch(&a, &what, d, &err)
                                       : init_built_in(&a, what, d, &err);
    job_fini(&d->job);
    init_batch_close(d->batch);
    free(d->text);
    free(d);
    return rc < 0 ? err_print("init", &err) : 0;
}
