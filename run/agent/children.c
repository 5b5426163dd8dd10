#include "run/agent/children.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "run/agent/scripts.h"
#include "lib/base/security/patterns.h"
#include "jobs/launch/launch.h"

#define WORLD_MS 5000 /* mpirun ends its ranks within 2 s */

static const char *role_word(uint8_t role)
{
    return role == ROLE_WORKER ? "worker" : role == ROLE_PS ? "ps" : "export";
}

static void output_path_of(const struct children *c, struct process_id who, char *out, size_t size)
{
    snprintf(out, size, "%s/log/%s-%s-%u.out", c->run_dir, role_word(who.role), c->site, who.index);
}

/* ---- the record: one line a fact, written whole after every change ---- */
static void print_record(const struct children *c, FILE *f)
{
    if (c->gang_launched)
        fprintf(f, "launched %u 0 %u\n", ROLE_WORKER, c->gang_launched);
    for (unsigned s = 0; s < SLOTS_LIMIT; s++)
        if (c->slot_launched[s])
            fprintf(f, "launched %u %u %u\n", ROLE_PS, s, c->slot_launched[s]);
    for (unsigned i = 0; i < CHILDREN_MAX; i++) {
        const struct child *k = &c->child[i];
        if (k->used)
            fprintf(f, "alive %u %u %u %u %d %llu %llu\n", k->who.role, k->who.site, k->who.index,
                    k->who.instance, (int)k->pid, (unsigned long long)k->start_ticks,
                    (unsigned long long)k->output_from);
    }
    for (unsigned i = 0; i < c->death_count; i++) {
        const struct msg_exited *m = &c->death[i];
        fprintf(f, "dead %u %u %u %u %d %d %.*s\n", m->who.role, m->who.site, m->who.index,
                m->who.instance, m->code, m->signal, (int)strcspn(m->text, "\n"), m->text);
    }
}

/* Not synced: it must outlive this process, not the host, which takes the processes with it. */
static int write_record(const struct children *c, struct err *err)
{
    char *text = NULL, temporary[660];
    size_t size = 0;
    if (!c->record_path[0])
        return 0;
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    print_record(c, f);
    CHECK(fclose(f) == 0);
    snprintf(temporary, sizeof temporary, "%s.new", c->record_path);
    int fd = open(temporary, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
    bool ok = fd >= 0 && write(fd, text, size) == (ssize_t)size;
    int why = errno;
    if (fd >= 0)
        close(fd);
    free(text);
    if (!ok || rename(temporary, c->record_path) < 0)
        return err_errno(err, ok ? errno : why, "cannot write %s", c->record_path);
    return 0;
}

static void remember(struct children *c)
{
    struct err err = ERR_INIT;
    if (write_record(c, &err) < 0)
        log_warn(c->log,
                 "if this agent ends, the next one cannot take over the running processes: %s",
                 err.text);
}

static void mark(struct children *c, unsigned role, unsigned index, uint32_t instance)
{
    if (role == ROLE_WORKER)
        c->gang_launched = MAX(c->gang_launched, instance);
    else if (role == ROLE_PS && index < SLOTS_LIMIT)
        c->slot_launched[index] = MAX(c->slot_launched[index], instance);
}

int children_mark(struct children *c, enum role role, uint16_t index, uint32_t instance,
                  struct err *err)
{
    mark(c, role, index, instance);
    return write_record(c, err);
}

/* ---- deaths ---- */
const struct msg_exited *children_death(const struct children *c, struct process_id who)
{
    for (unsigned i = 0; i < c->death_count; i++) {
        const struct process_id *d = &c->death[i].who;
        if (d->role == who.role && d->index == who.index && d->instance == who.instance)
            return &c->death[i];
    }
    return NULL;
}

static void add_death(struct children *c, const struct msg_exited *m)
{
    if (children_death(c, m->who))
        return;
    if (c->death_count == ARRAY_LEN(c->death))
        memmove(c->death, c->death + 1, --c->death_count * sizeof c->death[0]);
    c->death[c->death_count++] = *m;
}

void children_remember_death(struct children *c, const struct msg_exited *m)
{
    add_death(c, m);
    remember(c);
}

void children_forget(struct children *c, bool (*over)(void *arg, const struct process_id *who),
                     void *arg)
{
    unsigned kept = 0;
    for (unsigned i = 0; i < c->death_count; i++)
        if (!over(arg, &c->death[i].who))
            c->death[kept++] = c->death[i];
    if (kept == c->death_count)
        return;
    c->death_count = kept;
    remember(c);
}

/* ---- ends ---- */
static bool is_world(const struct child *k)
{
    return k->owner->mpirun && k->who.role == ROLE_WORKER;
}

static bool is_script(const struct child *k)
{
    return k->owner->worker && k->who.role == ROLE_WORKER;
}

bool children_has_finished(const struct child *k)
{
    const struct children *c = k->owner;
    return is_script(k) && rundir_has_finished(c->run_dir, c->site, k->who.index, k->who.instance) >
                               (c->run_failed ? RUNDIR_STOPPED : RUNDIR_TRAINS);
}

bool children_cleans_up(const struct child *k)
{
    struct script_rank who = {k->owner->run_dir, k->owner->site, k->who.index, k->who.instance};
    return is_script(k) && script_cleans_up(who);
}

static void time_output(struct child *k)
{
    char path[700], times[720], now[32];
    output_path_of(k->owner, k->who, path, sizeof path);
    uint64_t size = script_output_size(path);
    if (size <= k->output_timed)
        return;
    secrets_mask_file(&k->owner->masks, path, k->output_timed);
    k->output_timed = size;
    if (!is_script(k))
        return;
    snprintf(times, sizeof times, "%.*s.times", (int)(strlen(path) - strlen(".out")), path);
    time_text(now);
    FILE *f = fopen(times, "ae");
    if (f)
        fprintf(f, "%llu %s\n", (unsigned long long)size, now);
    if (f)
        fclose(f);
}

void children_time_output(struct children *c)
{
    for (unsigned i = 0; i < CHILDREN_MAX; i++)
        if (c->child[i].used)
            time_output(&c->child[i]);
}

/* For `viaduct run`, which tells it when everything is over. */
static void keep_end(const struct child *k, const char *output, int code, int signo)
{
    if (signo < 0) { /* an earlier agent has started it */
        struct process_end end = process_zombie_end(k->pid, k->start_ticks);
        code = end.code;
        signo = end.signo;
    }
    bool finished = children_has_finished(k), cleans = children_cleans_up(k);
    bool fell = cleans ? code != 0 : !k->killed && (code != 0 || signo != 0 || !finished);
    struct script_end e = {.rank = k->who.index,
                           .code = code,
                           .signo = signo,
                           .when = k->late    ? SCRIPT_LATE
                                   : finished ? SCRIPT_AFTER
                                              : SCRIPT_TRAINS,
                           .from = k->output_from,
                           .to = script_output_size(output)};
    struct err err = ERR_INIT;
    snprintf(e.site, sizeof e.site, "%s", k->owner->site);
    if (is_script(k) && (k->late || fell) && script_end_add(k->owner->run_dir, &e, &err) < 0)
        log_warn(k->owner->log, "%s", err.text);
}

/* A script that ends early without an error may never have joined. */
static void last_words_of_script(const struct child *k, const char *output, int code, char *out,
                                 size_t size)
{
    if (code == 0)
        snprintf(
            out, size,
            "its script ended with code 0 before the run was over; the script must call "
            "viaduct.join and train until its loop ends by itself. A program that neither does so "
            "nor builds a trainer needs `parallel: torchrun`");
    else if (k->owner->withholds_output)
        snprintf(out, size, "its script ended with code %d; " SCRIPT_WITHHELD, code);
    else
        script_last_words(output, k->output_from, out, size);
}

/* mpirun reports the crash of a rank as its own exit code. */
static void note_gpu(const struct child *k, struct msg_exited *m)
{
    bool crashed = (m->signal > 0 && m->signal != SIGKILL) || (is_world(k) && m->code > 128),
         fell = crashed || (m->code > 0 && m->code != err_exit_code(ERR_TEMPORARY));
    size_t n = MIN(strlen(m->text), sizeof m->text - sizeof GPU_SUSPECTED);
    if (k->who.role == ROLE_WORKER && fell && !k->killed &&
        gpu_trust_suspects(k->owner->run_dir, k->owner->site, k->who.index, crashed))
        memcpy(m->text + n, GPU_SUSPECTED, sizeof GPU_SUSPECTED);
}

static void on_end(void *arg, pid_t pid, int code, int signo)
{
    struct child *k = arg;
    struct children *c = k->owner;
    struct msg_exited m = {.who = k->who, .code = code, .signal = signo};
    char path[700];
    output_path_of(c, k->who, path, sizeof path);
    filter_finish(&k->filter);
    time_output(k); /* before anything quotes it */
    /* mpirun tells of its ranks with a code of its own */
    bool killed = k->killed,
         by_kernel = !killed && (signo == SIGKILL || (is_world(k) && code != 0));
    if (by_kernel && oom_explains(&c->oom, loop_now_ms(c->loop), m.text, sizeof m.text))
        ;
    else if (signo > 0)
        snprintf(m.text, sizeof m.text, "killed by signal %d%s", signo,
                 process_signal_words(signo));
    else if (is_world(k) && !c->withholds_output)
        last_words_of_world(path, m.text, sizeof m.text);
    if (signo <= 0 && !m.text[0] && is_script(k))
        last_words_of_script(k, path, code, m.text, sizeof m.text);
    else if (!m.text[0] && !is_world(k))
        last_line_of(path, m.text, sizeof m.text);
    /* Of a successful export, only the stage's warning counts. Its script prints there too. */
    if (k->who.role == ROLE_EXPORT && code == 0 && signo <= 0 && strncmp(m.text, "warn: ", 6) != 0)
        m.text[0] = '\0';
    note_gpu(k, &m);
    keep_end(k, path, code, signo);
    timer_stop(k->patience);
    log_at(c->log, killed || code == 0 ? LOG_INFO : LOG_WARN,
           "%s %s/%u (pid %d, instance %u) ended: %s %d", role_word(k->who.role), c->site,
           k->who.index, (int)pid, k->who.instance, signo > 0 ? "signal" : "code",
           signo > 0 ? signo : code);
    k->used = false;
    k->watch = NULL;
    if (!killed)
        add_death(c, &m);
    remember(c);
    c->ended(c->arg, &m, killed);
}

static struct child *free_place(struct children *c)
{
    for (unsigned i = 0; i < CHILDREN_MAX; i++)
        if (!c->child[i].used)
            return &c->child[i];
    return NULL;
}

static int watch(struct children *c, struct child *k, struct err *err)
{
    k->owner = c;
    return process_watch(c->loop, k->pid, on_end, k, &k->watch, err);
}

/* ---- taking over ---- */
static bool is_it(const struct child *k)
{
    return k->start_ticks != 0 && process_start_ticks(k->pid) == k->start_ticks;
}

static int adopt(struct children *c, const char *line, struct err *err)
{
    struct child listed;
    if (!children_parse_alive(line, &listed))
        return 0;
    const struct process_id who = listed.who;
    mark(c, who.role, who.index, who.instance);
    struct child *k = free_place(c);
    if (!k)
        return err_set(err, ERR_CORRUPT, "%s lists more than %d processes; remove the file",
                       c->record_path, CHILDREN_MAX);
    *k = listed;
    if (is_it(k)) {
        TRY(watch(c, k, err));
        /* still: from here on the watch means this process, whatever becomes of its number */
        k->used = is_it(k);
    }
    if (k->used) {
        log_info(c->log, "adopted %s %s/%u (pid %d, instance %u)", role_word(who.role), c->site,
                 who.index, (int)k->pid, who.instance);
        return 0;
    }
    process_unwatch(k->watch);
    if (c->worker && who.role == ROLE_WORKER)
        children_note_unseen_end(c, k);
    struct msg_exited m = {.who = who, .code = -1, .signal = -1};
    snprintf(m.text, sizeof m.text, "ended while no agent was running");
    add_death(c, &m);
    return 0;
}

static int read_line(struct children *c, const char *line, struct err *err)
{
    unsigned role, site, index, instance;
    int code, signo, at = 0;
    if (sscanf(line, "launched %u %u %u", &role, &index, &instance) == 3)
        mark(c, role, index, instance);
    if (sscanf(line, "dead %u %u %u %u %d %d %n", &role, &site, &index, &instance, &code, &signo,
               &at) >= 6 &&
        at > 0) {
        struct process_id who = {.role = (uint8_t)role,
                                 .site = (uint8_t)site,
                                 .index = (uint16_t)index,
                                 .instance = instance};
        struct msg_exited m = {.who = who, .code = code, .signal = signo};
        snprintf(m.text, sizeof m.text, "%s", line + at);
        add_death(c, &m);
    }
    return adopt(c, line, err);
}

int children_init(struct children *c, struct err *err)
{
    void *bytes = NULL;
    size_t size = 0;
    struct err none = ERR_INIT;
    oom_look(&c->oom, loop_now_ms(c->loop));
    if (c->run_dir)
        TRY(secrets_read(&c->masks, c->run_dir, err));
    c->private_output = secrets_longest_mask(&c->masks) > 0;
    secrets_note_environment(&c->masks);
    if (fs_read_file(&fs_real, c->record_path, 1 << 20, &bytes, &size, &none) < 0)
        return none.code == ERR_NOT_FOUND ? 0 : (*err = none, none.code);
    char *rest = bytes;
    int rc = 0;
    for (char *line; rc == 0 && (line = strsep(&rest, "\n"));)
        rc = read_line(c, line, err);
    free(bytes);
    if (rc == 0)
        remember(c);
    return rc;
}

/* ---- launching ---- */
static int launch(struct children *c, struct child *k, struct process_id who,
                  const struct launch *what, const char *visible_gpus, struct err *err)
{
    pid_t pid;
    uint64_t from = script_output_size(what->output_path);
    if (who.role != ROLE_PS)
        script_output_prepare(what->output_path, &c->masks, c->private_output);
    struct filter filter = {0};
    struct launch masked = *what;
    if (who.role != ROLE_PS && patterns_exist(&c->masks)) {
        TRY(filter_start(&filter, c->loop, c->run_dir, what->output_path, err));
        masked.output_path = filter.input;
    }
    if ((who.role != ROLE_WORKER || !spare_launch(c->spare, &masked, visible_gpus, &pid)) &&
        launch_local(&masked, &pid, err) < 0) {
        filter_finish(&filter);
        return err->code;
    }
    *k = (struct child){.used = true,
                        .filter = filter,
                        .who = who,
                        .pid = pid,
                        .start_ticks = process_start_ticks(pid),
                        .output_from = from,
                        .output_timed = from};
    remember(c);
    log_info(c->log, "launched %s %s/%u (pid %d, instance %u)", role_word(who.role), c->site,
             who.index, (int)pid, who.instance);
    return watch(c, k, err);
}

/* NULL-terminated lists as one; malloc. */
static const char **join_lists(const char *const *const *list, unsigned count)
{
    unsigned n = 0, size = 1;
    for (unsigned i = 0; i < count; i++)
        for (const char *const *t = list[i]; t && *t; t++)
            size++;
    const char **out = calloc(size, sizeof *out);
    CHECK(out != NULL);
    for (unsigned i = 0; i < count; i++)
        for (const char *const *t = list[i]; t && *t; t++)
            out[n++] = *t;
    return out;
}

/* Gradients of another script than that of the other ranks would go unnoticed. */
static void look_at_script(struct children *c)
{
    struct stat st;
    if (!c->script || stat(c->script, &st) < 0)
        return; /* the launch fails, and says why */
    int64_t now = st.st_mtim.tv_sec * 1000000000ll + st.st_mtim.tv_nsec;
    if (c->script_ns && c->script_ns != now)
        log_warn(c->log,
                 "%s has changed since the run began; ranks that start from now on run the new "
                 "version, running ranks keep the old one",
                 c->script);
    c->script_ns = now;
}

static void place_rank(struct children *c, unsigned rank, struct rank_place *place)
{
    char text[320];
    rank_place_of(&c->gpus, rank - c->first_rank, place);
    if (place->gpu < 0)
        return;
    rank_place_text(&c->gpus, place, text, sizeof text);
    log_info(c->log, "rank %u uses %s", rank, text);
}

int children_launch(struct children *c, struct process_id who, const char *const *extra_argv,
                    struct err *err)
{
    struct child *k = free_place(c);
    if (!k)
        return err_set(err, ERR_CONFLICT, "site %s already runs %d processes", c->site,
                       CHILDREN_MAX);
    char index[16], instance[16], path[700];
    snprintf(index, sizeof index, "%u", who.index);
    snprintf(instance, sizeof instance, "%u", who.instance);
    struct rank_place place = {0};
    if (who.role == ROLE_WORKER)
        place_rank(c, who.index, &place);
    output_path_of(c, who, path, sizeof path);
    const char *argv[24] = {role_word(who.role), "--run", c->run_dir, "--site", c->site};
    unsigned n = 5;
    if (who.role != ROLE_EXPORT) {
        argv[n++] = who.role == ROLE_WORKER ? "--rank" : "--slot";
        argv[n++] = index;
        argv[n++] = who.role == ROLE_WORKER ? "--incarnation" : "--instance";
        argv[n++] = instance;
    }
    for (; extra_argv && *extra_argv && n < ARRAY_LEN(argv) - 1; extra_argv++)
        argv[n++] = *extra_argv;
    const struct worker_command *own = who.role == ROLE_WORKER ? c->worker : NULL;
    if (own)
        look_at_script(c);
    const char *const script[] = {*place.visible ? place.visible : NULL, NULL};
    const char **env = own ? join_lists((const char *const *[]){script, own->env}, 2) : NULL;
    struct launch_variables tell = own ? own->tell : (struct launch_variables){0};
    tell.run = c->run_dir;
    tell.site = c->site;
    tell.rank = LAUNCH_NUMBER(who.index);
    tell.incarnation = LAUNCH_NUMBER(who.instance);
    tell.node_key = node_key_place(c->node_key);
    tell.host_index = LAUNCH_NUMBER(c->hosts > 1 ? (int64_t)c->host : -1);
    tell.host_address = c->host_address[0] ? c->host_address : NULL;
    tell.device = *place.device ? place.device : NULL;
    tell.nic = place.nic;
    tell.agent_socket = c->socket_path;
    tell.parent_fd = LAUNCH_NUMBER(-1);
    if (own)
        tell.ranks = LAUNCH_NUMBER(c->ranks);
    struct launch what = {.tell = tell,
                          .program = own ? own->program : NULL,
                          .argv = own ? own->argv : argv,
                          .env = env,
                          .folder = own ? own->folder : NULL,
                          .cores = &place.cores,
                          .output_path = path,
                          .keep_fd = -1};
    int rc = launch(c, k, who, &what, script[0], err);
    free(env);
    return rc;
}

/* The spec says how many ranks this host has, whatever mpirun takes for its slots; threads of a
 * rank run where they like. */
int children_launch_world(struct children *c, struct process_id who, unsigned ranks,
                          struct err *err)
{
    struct child *k = free_place(c);
    if (!k)
        return err_set(err, ERR_CONFLICT, "site %s already runs %d processes", c->site,
                       CHILDREN_MAX);
    char count[16], instance[16], own[PATH_MAX], path[700];
    ssize_t n = readlink("/proc/self/exe", own, sizeof own - 1);
    if (n < 0)
        return err_errno(err, errno, "cannot find the path of the viaduct program");
    own[n] = '\0';
    snprintf(count, sizeof count, "%u", ranks);
    snprintf(instance, sizeof instance, "%u", who.instance);
    output_path_of(c, who, path, sizeof path);
    /* a default hostfile, or a job of PBS or LSF, would send ranks to other hosts */
    const char *const argv[] = {"-n",        count,    "--host", "localhost",     "--oversubscribe",
                                "--bind-to", "none",   own,      "worker",        "--run",
                                c->run_dir,  "--site", c->site,  "--incarnation", instance,
                                NULL};
    bool root = geteuid() == 0; /* who starts a run as root has decided that */
    const char *const env[] = {root ? "OMPI_ALLOW_RUN_AS_ROOT=1" : NULL,
                               "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1", NULL};
    struct launch what = {.tell = {.transport = "mpi",
                                   .path = c->worker ? getenv("PATH") : NULL,
                                   .agent_socket = c->socket_path,
                                   .parent_fd = LAUNCH_NUMBER(-1)},
                          .program = c->mpirun,
                          .argv = argv,
                          .env = env,
                          .output_path = path,
                          .keep_fd = -1,
                          .kind = PROGRAM_MPIRUN};
    return launch(c, k, who, &what, NULL, err);
}

static void kill_hard(void *arg)
{
    struct child *k = arg;
    k->patience = NULL;
    process_signal(k->watch, SIGKILL); /* its ranks die with it */
}

void children_kill(struct child *child)
{
    bool gently = is_world(child) && !child->killed;
    child->killed = true;
    if (child->watch)
        process_signal(child->watch, gently ? SIGTERM : SIGKILL);
    /* a child of ours, which there was no memory or descriptor to watch */
    else
        kill(child->pid, SIGKILL);
    if (gently)
        child->patience = timer_start(child->owner->loop, WORLD_MS, 0, kill_hard, child);
}

static void cut_clean_up(void *arg)
{
    struct child *k = arg;
    kill_hard(k);
    k->owner->cut_short(k->owner->arg, k->who);
}

void children_dismiss(struct child *child)
{
    if (is_world(child) || !child->watch || !children_cleans_up(child)) {
        children_kill(child);
        return;
    }
    child->killed = true;
    uint64_t limit_ms = script_clean_up_ms(child->pid, child->owner->grace_s);
    child->patience = timer_start(child->owner->loop, limit_ms, 0, cut_clean_up, child);
}

unsigned children_count(const struct children *c)
{
    unsigned n = 0;
    for (unsigned i = 0; i < CHILDREN_MAX; i++)
        n += c->child[i].used;
    return n;
}

struct child *children_find(struct children *c, enum role role, uint16_t index, uint32_t instance)
{
    for (unsigned i = 0; i < CHILDREN_MAX; i++) {
        struct child *k = &c->child[i];
        if (k->used && k->who.role == role && k->who.index == index && k->who.instance == instance)
            return k;
    }
    return NULL;
}
