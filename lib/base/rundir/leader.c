/* Each file is one line: numbers with a space behind each, then a text. */
#include "lib/base/rundir/leader.h"

#include <ctype.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"

enum { NUMBERS_MAX = 4, LINE_BYTES = ADDRESS_BYTES + (NUMBERS_MAX * 21) + 2 };
#define STEP_MAX (LEADER_OFFERS_OWN - 1)

struct line {
    uint64_t number[NUMBERS_MAX];
    char text[ADDRESS_BYTES];
};

struct kind {
    const char *name;
    unsigned count;
    uint64_t most[NUMBERS_MAX];
};
static const struct kind takeover_file = {"takeover", 4, {LEADER_MAX, 255, 255, STEP_MAX}};
static const struct kind promise_file = {"leader", 1, {LEADER_MAX}};
static const struct kind mirror_file = {"mirror", 2, {UINT32_MAX, STEP_MAX}};
static const struct kind made_file = {"last-takeover", 1, {LEADER_MAX}};

static bool parse(const struct kind *k, const char *at, struct line *out)
{
    for (unsigned i = 0; i < k->count; i++) {
        char *end = NULL;
        out->number[i] = strtoull(at, &end, 10);
        if (!isdigit((unsigned char)*at) || *end != ' ' || out->number[i] > k->most[i])
            return false;
        at = end + 1;
    }
    size_t length = strcspn(at, "\n");
    snprintf(out->text, sizeof out->text, "%.*s", (int)length, at);
    return length < sizeof out->text && strcmp(at + length, "\n") == 0;
}

static int read_line(const char *dir, const struct kind *k, struct line *out, struct err *err)
{
    char path[PATH_MAX + 32];
    struct err why = ERR_INIT;
    void *bytes = NULL;
    size_t size = 0;
    *out = (struct line){0};
    snprintf(path, sizeof path, "%s/state/%s", dir, k->name);
    int rc = fs_read_file(&fs_real, path, LINE_BYTES, &bytes, &size, &why);
    if (rc == ERR_NOT_FOUND)
        return 0;
    if (rc < 0) {
        *err = why;
        return rc;
    }
    bool good = parse(k, bytes, out);
    free(bytes);
    if (good)
        return 0;
    *out = (struct line){0};
    return err_set(err, ERR_CORRUPT, "%s is damaged; restore it from a copy", path);
}

static int write_line(const char *dir, const struct kind *k, const struct line *l, struct err *err)
{
    char path[PATH_MAX + 32], text[LINE_BYTES];
    size_t used = 0;
    for (unsigned i = 0; i < k->count; i++)
        used += (size_t)snprintf(text + used, sizeof text - used, "%llu ",
                                 (unsigned long long)l->number[i]);
    snprintf(text + used, sizeof text - used, "%s\n", l->text);
    snprintf(path, sizeof path, "%s/state/%s", dir, k->name);
    return fs_publish_file(&fs_real, path, text, strlen(text), err);
}

int takeover_read(const char *run_dir, struct takeover *out, struct err *err)
{
    struct line l;
    int rc = read_line(run_dir, &takeover_file, &l, err);
    *out = (struct takeover){(uint32_t)l.number[0], (uint8_t)l.number[1], (uint8_t)l.number[2],
                             l.number[3]};
    return rc;
}

int takeover_write(const char *run_dir, const struct takeover *t, struct err *err)
{
    const struct line l = {.number = {t->leader, t->needed, t->optional, t->step}};
    return write_line(run_dir, &takeover_file, &l, err);
}

int promise_read(const char *dir, struct promise *out, struct err *err)
{
    struct line l;
    int rc = read_line(dir, &promise_file, &l, err);
    out->leader = (uint32_t)l.number[0];
    memcpy(out->address, l.text, sizeof out->address);
    return rc;
}

int promise_write(const char *dir, const struct promise *p, struct err *err)
{
    struct line l = {.number = {p->leader}};
    memcpy(l.text, p->address, sizeof l.text);
    return write_line(dir, &promise_file, &l, err);
}

int mirror_read(const char *dir, struct mirror *out, struct err *err)
{
    struct line l;
    int rc = read_line(dir, &mirror_file, &l, err);
    *out = (struct mirror){(uint32_t)l.number[0], l.number[1]};
    return rc;
}

int mirror_write(const char *dir, const struct mirror *m, struct err *err)
{
    return write_line(dir, &mirror_file, &(struct line){.number = {m->generation, m->step}}, err);
}

int leader_read_made(const char *dir, uint32_t *leader, struct err *err)
{
    struct line l;
    int rc = read_line(dir, &made_file, &l, err);
    *leader = (uint32_t)l.number[0];
    return rc;
}

int leader_write_made(const char *dir, uint32_t leader, struct err *err)
{
    return write_line(dir, &made_file, &(struct line){.number = {leader}}, err);
}
