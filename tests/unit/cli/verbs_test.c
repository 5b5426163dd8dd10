/* The table of verbs: every row is whole, and every example is a command line that its verb takes,
 * with a spec that loads. */
#include "tests/unit/unit.h"

#include <netinet/in.h>
#include <poll.h>
#include <signal.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>
#include <wordexp.h>

#include "lib/base/base.h"
#include "cli/help.h"

static void rows_are_whole(void **state)
{
    (void)state;
    unsigned verbs_seen = 0;
    for (const struct verb *v = verb_after(NULL); v; v = verb_after(v)) {
        assert_non_null(v->main);
        if (v->role)
            continue;
        verbs_seen++;
        assert_non_null(v->arguments);
        assert_true(strlen(v->does) > 8);
        assert_non_null(v->examples[0]);
        assert_non_null(v->examples[1]);
        for (const struct option *o = v->options; o < v->options + CLI_OPTIONS_MAX && o->name;
             o++) {
            assert_true(strncmp(o->name, "--", 2) == 0);
            assert_true(strlen(o->help) > 3);
            /* a flag takes nothing */
            assert_true(o->value != NULL || (o->takes == TAKES_NOTHING && !o->choices));
            assert_true(o->value == NULL || o->choices != NULL || o->takes != TAKES_NOTHING ||
                        o->hidden);
        }
    }
    assert_true(verbs_seen > 20);
}

static void each_verb_is_in_one_group(void **state)
{
    (void)state;
    for (const struct verb *v = verb_after(NULL); v; v = verb_after(v)) {
        unsigned groups = 0;
        for (const struct help_entry *group = help_groups; group->name; group++)
            groups += words_have(group->text, v->name);
        assert_int_equal(groups, !v->role);
    }
}

static char *first_spec(void)
{
    static const char *const files[] = {"/data/images.gz", "/data/labels.gz"};
    struct job_init what = {.name = "small",
                            .family = "cnn",
                            .train = {files[0], files[1]},
                            .eval = {files[0], files[1]},
                            .classes = 10,
                            .channels = 1,
                            .height = 28,
                            .width = 28,
                            .sites = 1,
                            .ranks = 1};
    char *text = NULL;
    size_t size;
    FILE *out = open_memstream(&text, &size);
    job_init_print(out, &what);
    fclose(out);
    return text;
}

static void check_overrides(const char *spec, const struct args *a)
{
    struct job *job = calloc(1, sizeof *job);
    struct err err = ERR_INIT;
    if (strcmp(a->verb->name, "apply") == 0) /* it serves only this mode */
        spec = "{viaduct: v1, name: gpt, parallel: torchrun, worker: {program: train.py}, "
               "sites: [{name: a, ranks: 1}]}";
    int rc = job_load_text(job, "example", spec, strlen(spec), a->override, a->override_count,
                           false, &err);
    problems_print(&job->problems, stderr);
    assert_int_equal(rc, 0);
    job_fini(job);
    free(job);
}

/* "viaduct VERB ..." alone, as a shell would split it. */
static void check_command(const char *command, const char *spec)
{
    wordexp_t words;
    struct args a;
    struct err err = ERR_INIT;
    print_message("# %s\n", command);
    assert_int_equal(wordexp(command, &words, WRDE_NOCMD | WRDE_UNDEF), 0);
    assert_true(words.we_wordc > 1);
    const struct verb *v = verb_find(words.we_wordv[1]);
    assert_non_null(v);
    int rc = args_parse(&a, (int)words.we_wordc - 1, words.we_wordv + 1, &err);
    if (rc < 0)
        fail_msg("%s", err.text);
    if (v->nouns)
        assert_true(words_have(v->nouns, a.positional[0]));
    const struct subcommand *s = subcommand_find(v, a.positional[0]);
    assert_true(s || !v->subcommands);
    assert_true(a.override_count == 0 || v->overrides);
    for (const struct option *o = v->options; o < v->options + CLI_OPTIONS_MAX && o->name; o++) {
        const char *value = args_value(&a, o->name), *rest = o->choices;
        char word[40];
        bool known = !value || !rest;
        while (!known && words_next(&rest, word, sizeof word))
            known = strcmp(word, value) == 0;
        assert_true(known);
        assert_true(value || !o->required);
        if (s)
            assert_true(value ? words_have(s->options, o->name)
                              : !words_have(s->required, o->name));
    }
    if (a.override_count)
        check_overrides(spec, &a);
    wordfree(&words);
}

/* Commands end at ` | `, ` > ` and ` && `, which no example has inside quotes; those of other
 * programs are theirs. */
static void examples_parse(void **state)
{
    (void)state;
    char *spec = first_spec();
    for (const struct verb *v = verb_after(NULL); v; v = verb_after(v))
        for (unsigned i = 0; !v->role && i < ARRAY_LEN(v->examples) && v->examples[i]; i++) {
            char line[400];
            bool own = false;
            snprintf(line, sizeof line, "%s", v->examples[i]);
            for (char *at = line, *end; at; at = end) {
                char *stops[] = {strstr(at, " | "), strstr(at, " > "), strstr(at, " && ")};
                end = NULL;
                for (unsigned s = 0; s < ARRAY_LEN(stops); s++)
                    end = stops[s] && (!end || stops[s] < end) ? stops[s] : end;
                if (end) {
                    *end++ = '\0';
                    end += strspn(end, "&|> ");
                }
                if (strncmp(at, "viaduct ", 8) == 0) {
                    check_command(at, spec);
                    own = own || strncmp(at + 8, v->name, strlen(v->name)) == 0;
                }
            }
            assert_true(own);
        }
    free(spec);
}

static void subcommands_have_examples_and_all_options(void **state)
{
    (void)state;
    char *spec = first_spec(), word[80];
    for (const struct verb *v = verb_after(NULL); v; v = verb_after(v)) {
        bool used[CLI_OPTIONS_MAX] = {false};
        for (const struct subcommand *s = v->subcommands; s && s->name; s++) {
            snprintf(word, sizeof word, "viaduct %s %s", v->name, s->name);
            assert_non_null(s->examples[0]);
            for (unsigned i = 0; i < ARRAY_LEN(s->examples) && s->examples[i]; i++) {
                assert_non_null(strstr(s->examples[i], word));
                check_command(s->examples[i], spec);
            }
            for (const char *rest = s->options; words_next(&rest, word, sizeof word);)
                assert_null(args_value(&(struct args){.verb = v}, word)); /* else it aborts */
            for (unsigned i = 0; v->options[i].name; i++)
                used[i] = used[i] || words_have(s->options, v->options[i].name);
        }
        for (unsigned i = 0; v->subcommands && v->options[i].name; i++)
            assert_true(used[i]);
    }
    free(spec);
}

/* bash leaves the ~ after a = alone. */
static void a_home_folder_is_found_after_an_equals_sign(void **state)
{
    (void)state;
    static char verb[] = "models", noun[] = "ls", registry[] = "--registry=~/models",
                reason[] = "--reason=~/models";
    char *argv[] = {verb, noun, registry, reason}, home[200];
    struct args a;
    struct err e = ERR_INIT;
    snprintf(home, sizeof home, "%s", getenv("HOME") ? getenv("HOME") : "");
    setenv("HOME", "/home/ann", 1);
    assert_ok(args_parse(&a, 4, argv, &e));
    assert_string_equal(args_value(&a, "--registry"), "/home/ann/models");
    assert_string_equal(args_value(&a, "--reason"), "~/models"); /* no path */
    unsetenv("HOME");
    assert_int_equal(args_parse(&a, 4, argv, &e), ERR_USAGE);
    assert_non_null(strstr(e.text, "--registry ~/models: ~ needs the environment variable HOME"));
    setenv("HOME", home, 1);
}

static int refused(const char *line, char *text, size_t size)
{
    wordexp_t words;
    struct args a;
    struct err err = ERR_INIT;
    assert_int_equal(wordexp(line, &words, WRDE_NOCMD), 0);
    int rc = args_parse(&a, (int)words.we_wordc, words.we_wordv, &err);
    snprintf(text, size, "%s", err.text);
    wordfree(&words);
    return rc;
}

static void wrong_options_are_refused(void **state)
{
    (void)state;
    char text[600];
    assert_int_equal(refused("run job.yaml --resum", text, sizeof text), ERR_USAGE);
    assert_non_null(strstr(text, "did you mean '--resume'?"));
    assert_null(strstr(text, "external"));
    assert_int_equal(refused("run job.yaml --resume=yes", text, sizeof text), ERR_USAGE);
    assert_int_equal(refused("run job.yaml --dir", text, sizeof text), ERR_USAGE);
    assert_int_equal(refused("version --dir x", text, sizeof text), ERR_USAGE);
    assert_non_null(strstr(text, "options of this command: --json"));
    assert_int_equal(refused("logs runs/a -f", text, sizeof text), 0);
    assert_int_equal(refused("run job.yaml --dir=a train.steps=3", text, sizeof text), 0);
}

/* Its sites dial a door with a free port, and nobody else does. */
static void a_relay_needs_a_site_that_joins(void **state)
{
    (void)state;
    static const char spec[] =
        "viaduct: v1\nname: x\nmodel: {family: mlp, classes: 10, input: [1, 28, 28]}\n"
        "data: {train: {images: /a, labels: /b}}\ntrain: {steps: 1}\ncoordinator: {door: a}\n"
        "sites: [{name: a, via: local, ranks: 1, door: \"127.0.0.1:0\"}]\n";
    char dir[] = "/tmp/viaduct-relay-XXXXXX", path[64], name[] = "relay";
    struct err e = ERR_INIT;
    assert_non_null(mkdtemp(dir));
    snprintf(path, sizeof path, "%s/spec.yaml", dir);
    assert_int_equal(fs_publish_file(&fs_real, path, spec, strlen(spec), &e), 0);
    assert_int_equal(verb_find("relay")->main(2, (char *[]){name, dir, NULL}),
                     err_exit_code(ERR_USAGE));
    assert_int_equal(unlink(path), 0);
    assert_int_equal(rmdir(dir), 0);
}

/* Reserves a port. Until this socket listens, a server with SO_REUSEADDR can listen there. */
static int reserve_port(char port[8])
{
    struct sockaddr_in at = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    socklen_t size = sizeof at;
    int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    assert_true(fd >= 0);
    assert_int_equal(bind(fd, (struct sockaddr *)&at, size), 0);
    assert_int_equal(setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int)), 0);
    assert_int_equal(getsockname(fd, (struct sockaddr *)&at, &size), 0);
    snprintf(port, 8, "%u", ntohs(at.sin_port));
    return fd;
}

static int dial_port(const char *port)
{
    struct sockaddr_in at = {.sin_family = AF_INET,
                             .sin_addr.s_addr = htonl(INADDR_LOOPBACK),
                             .sin_port = htons((uint16_t)atoi(port))};
    for (unsigned i = 0; i < 500; i++) {
        int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
        if (connect(fd, (struct sockaddr *)&at, sizeof at) == 0)
            return fd;
        close(fd);
        usleep(20000);
    }
    fail_msg("nobody listens at port %s", port);
    return -1;
}

/* The run has closed the connection, and the caller keeps it open: the relay closes it too. */
static void a_relay_drops_a_caller_that_the_run_dropped(void **state)
{
    (void)state;
    char dir[] = "/tmp/viaduct-relay-XXXXXX", port[8], own[8], listen_at[32], text[700], byte;
    static const char *const names[] = {"spec.yaml", "report.json", "state/coordinator.addr",
                                        "state"};
    struct err e = ERR_INIT;
    int run = reserve_port(port), reserved = reserve_port(own);
    assert_int_equal(listen(run, 4), 0);
    assert_non_null(mkdtemp(dir));
    for (unsigned i = 0; i < 3; i++) {
        char path[80];
        const char *const texts[] = {
            "viaduct: v1\nname: x\nmodel: {family: mlp, classes: 10, input: [1, 28, 28]}\n"
            "data: {train: {images: /a, labels: /b}}\ntrain: {steps: 1}\ncoordinator: {door: a}\n"
            "sites: [{name: a, via: local, ranks: 1, door: \"127.0.0.1:7443\"}, {name: b, via: "
            "join}]\n",
            "{\"status\": \"running\"}", "tls:127.0.0.1:%s/x\n"};
        snprintf(text, sizeof text, texts[i], port);
        snprintf(path, sizeof path, "%s/state", dir);
        assert_int_equal(fs_mkdirs(&fs_real, path, &e), 0);
        snprintf(path, sizeof path, "%s/%s", dir, names[i]);
        assert_int_equal(fs_publish_file(&fs_real, path, text, strlen(text), &e), 0);
    }
    snprintf(listen_at, sizeof listen_at, "--listen=127.0.0.1:%s", own);
    pid_t relay = fork();
    if (relay == 0) {
        char name[] = "relay";
        _exit(verb_find("relay")->main(3, (char *[]){name, dir, listen_at, NULL}));
    }
    int caller = dial_port(own), end = accept(run, NULL, NULL);
    assert_true(end >= 0);
    assert_int_equal(shutdown(end, SHUT_WR), 0);
    struct pollfd p = {.fd = end, .events = POLLIN};
    int told = poll(&p, 1, 30000);
    kill(relay, SIGKILL);
    waitpid(relay, NULL, 0);
    assert_int_equal(told, 1);
    assert_int_equal(read(end, &byte, 1), 0);
    close(caller);
    close(end);
    close(run);
    close(reserved);
    for (unsigned i = 0; i < ARRAY_LEN(names); i++) {
        snprintf(text, sizeof text, "%s/%s", dir, names[i]);
        remove(text);
    }
    assert_int_equal(rmdir(dir), 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(rows_are_whole),
        cmocka_unit_test(a_home_folder_is_found_after_an_equals_sign),
        cmocka_unit_test(examples_parse),
        cmocka_unit_test(each_verb_is_in_one_group),
        cmocka_unit_test(subcommands_have_examples_and_all_options),
        cmocka_unit_test(wrong_options_are_refused),
        cmocka_unit_test(a_relay_needs_a_site_that_joins),
        cmocka_unit_test(a_relay_drops_a_caller_that_the_run_dropped)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
