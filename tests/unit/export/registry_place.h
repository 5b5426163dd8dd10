/* Runs that exported a model, and a registry. */
#ifndef VIADUCT_TESTS_UNIT_EXPORT_REGISTRY_PLACE_H
#define VIADUCT_TESTS_UNIT_EXPORT_REGISTRY_PLACE_H

#include <dirent.h>
#include <jansson.h>
#include <signal.h>

#include "export/parts.h"
#include "export/registry/registry_db.h"
#include "tests/unit/unit.h"

static const struct model_config config = {.family = MODEL_CNN,
                                           .classes = 5,
                                           .channels = 1,
                                           .height = 9,
                                           .width = 7,
                                           .conv_count = 2,
                                           .conv = {3, 8},
                                           .hidden_count = 1,
                                           .hidden = {6},
                                           .batch_norm = true,
                                           .mean = {0.4f},
                                           .deviation = {0.3f, 1, 1, 1}};

struct place {
    char dir[64], root[80], run[2][80];
    struct registry *r;
};

static char *card_text(size_t *size)
{
    struct err e = ERR_INIT;
    void *text;
    assert_ok(fs_read_file(&fs_real, "tests/fixtures/model-card.json", CARD_MAX, &text, size, &e));
    return text;
}

static void make_model(struct exported_model *m, uint64_t seed)
{
    struct err e = ERR_INIT;
    *m = (struct exported_model){.config = config};
    assert_ok(graph_build(&config, &m->graph, &e));
    assert_ok(graph_layout(m->graph, &m->layout, &e));
    m->weights_bytes = m->layout.elems * sizeof(float);
    m->weights = pages_alloc(m->weights_bytes, &e);
    graph_init_weights(m->graph, &m->layout, seed, m->weights);
}

static void put_run(const char *dir, const struct exported_model *m)
{
    struct err e = ERR_INIT;
    char path[160], sha256[SHA256_HEX];
    int64_t bytes;
    size_t size;
    snprintf(path, sizeof path, "%s/export/float", dir);
    assert_ok(exported_model_write(m, path, EXPORT_ONNX, &e));
    snprintf(path, sizeof path, "%s/export/float/model.onnx", dir);
    assert_ok(file_sha256(path, sha256, &bytes, &e));
    char *text = card_text(&size);
    json_t *card = json_loads(text, 0, NULL), *export = json_object_get(card, "export");
    json_object_set_new(export, "quantized", json_null());
    json_object_set_new(json_object_get(export, "float"), "sha256", json_string(sha256));
    json_object_set_new(json_object_get(export, "float"), "bytes", json_integer(bytes));
    free(text);
    text = json_dumps(card, 0);
    snprintf(path, sizeof path, "%s/export/card", dir);
    assert_ok(fs_mkdirs(&fs_real, path, &e));
    snprintf(path, sizeof path, "%s/export/card/model-card.json", dir);
    assert_ok(fs_write_file(&fs_real, path, text, strlen(text), &e));
    free(text);
    json_decref(card);
}

static void make_run(const char *dir, uint64_t seed)
{
    struct exported_model m;
    make_model(&m, seed);
    put_run(dir, &m);
    exported_model_close(&m);
}

static void place_open(struct place *p)
{
    /* Syncs are made as ever, but of memory where there is a file system of it: this is about
     * processes that die, not about disks. */
    snprintf(p->dir, sizeof p->dir, "%s/registry-test-XXXXXX",
             access("/dev/shm", W_OK) == 0 ? "/dev/shm" : "/tmp");
    assert_non_null(mkdtemp(p->dir));
    snprintf(p->root, sizeof p->root, "%s/models", p->dir);
    for (unsigned i = 0; i < 2; i++) {
        snprintf(p->run[i], sizeof p->run[i], "%s/run%u", p->dir, i);
        make_run(p->run[i], i + 1);
    }
    p->r = NULL;
}

static void remove_all(const char *path)
{
    char below[600];
    DIR *d = opendir(path);
    for (struct dirent *f; d && (f = readdir(d));) {
        if (strcmp(f->d_name, ".") == 0 || strcmp(f->d_name, "..") == 0)
            continue;
        if (snprintf(below, sizeof below, "%s/%s", path, f->d_name) < (int)sizeof below)
            remove_all(below);
    }
    if (d)
        closedir(d);
    remove(path);
}

static void place_close(struct place *p)
{
    registry_close(p->r);
    remove_all(p->dir);
}

static int enter(struct registry *r, const char *run, int64_t *version, struct err *e)
{
    static struct registry_version v;
    int rc = registry_register(r, run, NULL, &v, e);
    *version = v.version;
    return rc;
}

static int move(struct registry *r, int64_t to, int64_t expect, struct err *e)
{
    struct registry_move m = {
        .model = "small", .alias = REGISTRY_CHAMPION, .version = to, .expect = expect};
    int64_t was, is;
    return registry_move(r, &m, &was, &is, e);
}

static void two_versions(struct place *p)
{
    struct err e = ERR_INIT;
    int64_t version;
    place_open(p);
    assert_ok(registry_open(p->root, true, &p->r, &e));
    for (int64_t i = 0; i < 2; i++) {
        assert_ok(enter(p->r, p->run[i], &version, &e));
        assert_int_equal(version, i + 1);
    }
}

static int see_alias(void *arg, const struct registry_alias *a, struct err *e)
{
    (void)e;
    *(int64_t *)arg = a->version;
    return 0;
}

static int64_t stands(struct registry *r)
{
    struct err e = ERR_INIT;
    int64_t at = 0;
    assert_ok(registry_aliases(r, "small", see_alias, &at, &e));
    return at;
}

/* The version that a server is told of; 0: none. */
static int64_t served(const struct place *p)
{
    struct err e = ERR_INIT;
    char path[200];
    void *text;
    size_t size;
    snprintf(path, sizeof path, "%s/triton/small/config.pbtxt", p->root);
    if (fs_read_file(&fs_real, path, 1 << 20, &text, &size, &e) < 0)
        return 0;
    const char *at = strstr(text, "versions: [ ");
    int64_t version = at ? strtoll(at + 12, NULL, 10) : 0;
    free(text);
    return version;
}

static void ignore(void *arg, const char *text)
{
    (void)text, ++*(unsigned *)arg;
}

static unsigned wrong(struct registry *r)
{
    struct err e = ERR_INIT;
    unsigned files, count = 0;
    registry_verify(r, ignore, &count, &files, &e);
    return count;
}

static int count_line(void *arg, const struct registry_audit *a, struct err *e)
{
    (void)e, ++*(int64_t *)arg;
    return a->position > 0 ? 0 : -1;
}

static int64_t lines(struct registry *r)
{
    struct err e = ERR_INIT;
    char head[SHA256_HEX];
    int64_t n = 0;
    assert_ok(registry_audit(r, NULL, count_line, &n, head, &e));
    return n;
}

#endif
