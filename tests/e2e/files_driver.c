/* Viaduct's operations on files, one per command, for tests/cluster. It is linked as the
 * program is. It prints the result, or the error with exit code 1. */
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <jansson.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/base/files/folder_lock.h"
#include "lib/base/security/access.h"
#include "ckpt/files.h"
#include "coordinator/log/log.h"
#include "export/registry/registry_db.h"
#include "export/registry/registry_sql.h"
#include "lib/net/net.h"

#define TEXT_BYTES 200
#define ROUNDS 40

static struct err err = ERR_INIT;

static int or_errno(bool good)
{
    return good ? 0 : err_errno(&err, errno, "failed");
}

/* ---- each way to look at a file ---- */
static int by_table(char **words)
{
    void *text = NULL;
    size_t size = 0;
    TRY(fs_read_file(&fs_real, words[0], TEXT_BYTES, &text, &size, &err));
    puts(text);
    free(text);
    return 0;
}

static int by_stream(char **words)
{
    char line[TEXT_BYTES];
    FILE *f = fopen(words[0], "re");
    int rc = or_errno(f && fgets(line, sizeof line, f) && puts(line) >= 0);
    if (f)
        (void)fclose(f);
    return rc;
}

static int by_json(char **words)
{
    json_t *list = json_load_file(words[0], 0, NULL);
    TRY(or_errno(list != NULL));
    printf("[%d]\n", (int)json_integer_value(json_array_get(list, 0)));
    json_decref(list);
    return 0;
}

static int by_access(char **words)
{
    return or_errno(access(words[0], F_OK) == 0);
}

static int by_stat(char **words)
{
    struct stat st;
    return or_errno(stat(words[0], &st) == 0 && printf("%lld\n", (long long)st.st_size) > 0);
}

static int by_unlink(char **words)
{
    return or_errno(unlink(words[0]) == 0);
}

static int read_often(char **words)
{
    for (unsigned i = 0; i < 10 * ROUNDS; i++) {
        TRY(by_table(words));
        TRY(by_stream(words));
        TRY(by_json(words));
    }
    return 0;
}

static int issue(char **words)
{
    TRY(identity_make_ca(words[0], "job", &err));
    return identity_issue(words[0], "job", "a", ROLE_AGENT, &err);
}

static int by_openssl(char **words)
{
    return or_errno(identity_facts(words[0], "a", ROLE_AGENT).until_s > 0);
}

/* ---- what several hosts change: PATH NAME ---- */
static int append_lines(char **words)
{
    char line[TEXT_BYTES];
    for (unsigned i = 0; i < ROUNDS; i++) {
        (void)snprintf(line, sizeof line, "%s-%u\n", words[1], i);
        TRY(folder_lock_append(words[0], line, &err));
    }
    return 0;
}

static int revoke_people(char **words)
{
    for (unsigned i = 0; i < ROUNDS / 4; i++) {
        struct access_entry e = access_entry_of("", "", ACCESS_VIEWER, "a test");
        e.revoked = true;
        (void)snprintf(e.name, sizeof e.name, "%s-%u", words[1], i);
        TRY(access_store(words[0], e, &err));
    }
    return 0;
}

static int count_in_registry(char **words)
{
    struct registry_db *db;
    TRY(registry_db_open(words[0], true, &db, &err));
    for (unsigned i = 0; i < ROUNDS; i++) {
        TRY(registry_db_begin(db, &err));
        TRY(sql_run(db, "INSERT INTO standing SELECT 'm', 'a', count(*), 1 FROM standing", "write",
                    &err));
        TRY(registry_db_commit(db, &err));
        usleep(1000); /* for the others */
    }
    registry_db_close(db);
    return 0;
}

static int remove_while_open(char **words)
{
    const int fd = open(words[1], O_RDONLY | O_CLOEXEC);
    TRY(or_errno(fd >= 0));
    int rc = ckpt_remove_folder(&fs_real, words[0], &err);
    close(fd);
    return rc;
}

/* ---- the decision log ---- */
static int print_round(void *arg, const struct log_entry *entry, const void *blob, size_t size,
                       struct err *why)
{
    (void)arg, (void)blob, (void)size, (void)why;
    printf("%llu\n", (unsigned long long)entry->u.record.round);
    return 0;
}

static int replay(char **words)
{
    struct decision_log *log;
    TRY(decision_log_sqlite.open(words[0], &log, &err));
    int rc = decision_log_sqlite.replay(log, print_round, NULL, &err);
    decision_log_sqlite.close(log);
    return rc;
}

/* Appends each number that it reads, and prints the number when others may be told of it. */
static int lead(char **words)
{
    struct decision_log *log;
    uint64_t number;
    TRY(decision_log_sqlite.open(words[0], &log, &err));
    int rc = decision_log_sqlite.take_over(log, &number, &err);
    for (char line[TEXT_BYTES]; rc == 0 && fgets(line, sizeof line, stdin);) {
        struct log_entry commit = {.kind = LOG_COMMIT};
        commit.u.record = (struct record){.round = strtoull(line, NULL, 10),
                                          .generation = 1,
                                          .view = 2,
                                          .count = 1,
                                          .cover_count = 1};
        commit.u.record.cover[0] = (struct name){{0, 1}, 0};
        rc = decision_log_sqlite.append(log, &commit, NULL, 0, true, &number, &err);
        if (rc == 0)
            rc = or_errno(fputs(line, stdout) >= 0 && fflush(stdout) == 0);
    }
    decision_log_sqlite.close(log);
    return rc;
}

int main(int argc, char **argv)
{
    static const struct {
        const char *name;
        int (*run)(char **words);
    } commands[] = {{"table", by_table},
                    {"stream", by_stream},
                    {"json", by_json},
                    {"access", by_access},
                    {"stat", by_stat},
                    {"unlink", by_unlink},
                    {"issue", issue},
                    {"certificate", by_openssl},
                    {"read-often", read_often},
                    {"append", append_lines},
                    {"revoke", revoke_people},
                    {"registry", count_in_registry},
                    {"remove", remove_while_open},
                    {"replay", replay},
                    {"lead", lead}};
    for (unsigned i = 0; argc > 2 && i < ARRAY_LEN(commands); i++)
        if (strcmp(argv[1], commands[i].name) == 0)
            return commands[i].run(argv + 2) < 0 && puts(err.text) >= 0;
    return 2;
}
