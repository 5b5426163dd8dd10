/* `viaduct models replicate`, `clone`, `restore` and `sync`. */
#include <errno.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "cli/json_fields.h"
#include "cli/models/models.h"
#include "jobs/launch/launch.h"
#include "lib/store/store.h"

static void print_copies(const struct args *a, const struct registry_copy *all, unsigned count)
{
    json_t *list = json_array();
    for (const struct registry_copy *c = all; c < all + count; c++) {
        json_array_append_new(
            list, json_pack("{sssbsbsisi}", "address", c->address, "current", !*c->failure,
                            "samples", c->samples, "sent", c->sent, "fetched", c->fetched));
        if (!args_value(a, "--json"))
            printf("%s: %s; versions: %u sent, %u fetched, %s evaluation samples\n", c->address,
                   *c->failure ? "not up to date" : "up to date", c->sent, c->fetched,
                   c->samples ? "with" : "without");
    }
    if (args_value(a, "--json")) {
        json_dumpf(list, stdout, JSON_COMPACT | JSON_SORT_KEYS);
        printf("\n");
    }
    json_decref(list);
}

int models_sync(const struct models_command *c, struct err *err)
{
    struct registry_copies all;
    int rc = registry_sync_all(c->r, args_value(c->a, "--repair") != NULL, &all, err);
    if (rc == 0 && !all.count)
        return err_set(err, ERR_NOT_FOUND,
                       "%s has no copy; add one with `viaduct models replicate COPY%s`", c->root,
                       REGISTRY_OPTION(c->root));
    print_copies(c->a, all.copy, all.count);
    return rc;
}

void models_warn_of_copies(struct registry *r)
{
    struct registry_copies all;
    struct err ignored = ERR_INIT; /* the command itself reports a damaged database */
    (void)registry_copies(r, &all, &ignored);
    for (const struct registry_copy *c = all.copy; c < all.copy + all.count; c++)
        if (c->lines_behind || *c->failure)
            fprintf(stderr,
                    "viaduct models: warning: the copy %s is not up to date%s%s; run `viaduct "
                    "models sync%s`\n",
                    c->address, *c->failure ? ": " : "", c->failure,
                    REGISTRY_OPTION(registry_root(r)));
}

int models_check_copy(const struct args *a, struct registry_copy *copy, struct err *err)
{
    char db[PATH_MAX];
    TRY(registry_copy_name(a->positional[1], copy, err));
    copy->samples = args_value(a, "--samples") != NULL;
    if (args_value(a, "--remove"))
        return 0;
    if (store_is_address(copy->address))
        return store_check_tool(err);
    snprintf(db, sizeof db, "%s/registry.db", copy->address);
    return access(db, F_OK) < 0 ? 0
                                : err_set(err, ERR_USAGE,
                                          "%s is a registry, not a copy. `viaduct models replicate "
                                          "COPY` makes a copy, and `clone COPY` a registry from it",
                                          copy->address);
}

int models_check_origin(const char *root, const struct registry_copy *copy, struct err *err)
{
    char db[PATH_MAX];
    snprintf(db, sizeof db, "%s/registry.db", root);
    return access(db, F_OK) == 0 ? 0 : registry_copy_probe(copy, err);
}

/* Creates the copy's folder with the registry's group and mode, so a private one stays private. */
static int make_folder(const char *root, const char *copy, struct err *err)
{
    char real[PATH_MAX];
    struct stat st;
    if (!realpath(root, real) || stat(root, &st) < 0)
        return err_errno(err, errno, "cannot read %s", root);
    if (path_is_within(copy, real) || path_is_within(real, copy))
        return err_set(err, ERR_USAGE, "a registry and its copy must not contain each other");
    if (mkdir(copy, S_IRWXU) < 0)
        return errno == EEXIST ? 0 : err_errno(err, errno, "cannot create %s", copy);
    if (chown(copy, (uid_t)-1, st.st_gid) == 0)
        chmod(copy, st.st_mode & 07777);
    return fs_fsync_parent(&fs_real, copy, err);
}

static int note(const struct models_command *c, const char *action,
                const struct registry_copy *copy, struct err *err)
{
    char text[sizeof copy->address + 32];
    snprintf(text, sizeof text, "%s%s", copy->address, copy->samples ? " with samples" : "");
    return registry_note(c->r, action, "", 0, 0, text, err);
}

/* Syncs a new copy. An absent one stays on the list, and one that can never fit leaves it. */
static int first_sync(const struct models_command *c, struct registry_copy *copy, struct err *err)
{
    struct err ignored = ERR_INIT;
    int rc = registry_sync(c->r, copy, false, err);
    if (rc == ERR_CONFLICT || rc == ERR_USAGE)
        (void)registry_link(c->r, copy, LINK_REMOVE, &ignored);
    else
        print_copies(c->a, copy, 1);
    return rc;
}

int models_replicate(const struct models_command *c, struct err *err)
{
    struct registry_copy copy;
    TRY(models_check_copy(c->a, &copy, err));
    if (args_value(c->a, "--remove")) {
        TRY(registry_link(c->r, &copy, LINK_REMOVE, err));
        fprintf(stderr, "viaduct models: %s gets no more changes; its files stay\n", copy.address);
        return note(c, "unreplicate", &copy, err);
    }
    if (!store_is_address(copy.address))
        TRY(make_folder(c->root, copy.address, err));
    TRY(models_check_copy(c->a, &copy, err)); /* now by its real path */
    TRY(registry_link(c->r, &copy, LINK_ADD, err));
    TRY(note(c, "replicate", &copy, err));
    return first_sync(c, &copy, err);
}

/* Fills the registry from a copy, and links it `as` that. A new registry is a clone until it has
 * the whole history: it must not give a number twice. */
static int follow(const struct models_command *c, enum registry_link as, struct err *err)
{
    struct registry_copy copy;
    char head[SHA256_HEX];
    TRY(models_check_copy(c->a, &copy, err));
    TRY(registry_audit(c->r, NULL, NULL, NULL, head, err));
    TRY(registry_link(c->r, &copy, *head ? LINK_ADD : LINK_CLONE, err));
    int rc = first_sync(c, &copy, err);
    struct err later = ERR_INIT;
    if (rc == ERR_CORRUPT && registry_audit(c->r, NULL, NULL, NULL, head, &later) == 0 && *head &&
        registry_link(c->r, &copy, as, &later) == 0)
        return err_wrap(err, "%s has all that is not damaged", c->root);
    return rc < 0 ? rc : registry_link(c->r, &copy, as, err);
}

int models_clone(const struct models_command *c, struct err *err)
{
    return follow(c, LINK_CLONE, err);
}

int models_restore(const struct models_command *c, struct err *err)
{
    return follow(c, LINK_HOME, err);
}
