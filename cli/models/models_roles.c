/* `viaduct models grant` and `roles`. */
#include <pwd.h>
#include <sys/stat.h>

#include "lib/base/base.h"
#include "cli/json_fields.h"
#include "cli/models/models.h"

static void add_role(void *all, const char *user, const char *role)
{
    json_object_set_new(all, user, json_string(role));
}

static void add_file_owner(json_t *all, const char *root)
{
    char text[PATH_MAX];
    struct stat st;
    snprintf(text, sizeof text, "%s/registry.db", root);
    if (stat(text, &st) < 0)
        return;
    const struct passwd *owner = getpwuid(st.st_uid);
    snprintf(text, sizeof text, "%u", (unsigned)st.st_uid);
    json_object_del(all, text);
    add_role(all, owner ? owner->pw_name : text, "owner");
}

int models_roles(const struct models_command *c, struct err *err)
{
    char head[SHA256_HEX];
    const char *user;
    TRY(registry_audit(c->r, NULL, NULL, NULL, head, err));
    json_t *all = json_object(), *role;
    int rc = registry_roles(c->r, add_role, all, err);
    bool any = json_object_size(all) > 0;
    if (any)
        add_file_owner(all, c->root);
    if (rc == 0 && args_value(c->a, "--json")) {
        json_dumpf(all, stdout, JSON_COMPACT | JSON_SORT_KEYS);
        printf("\n");
    } else if (rc == 0) {
        json_object_foreach(all, user, role) printf("%-24s %s\n", user, json_string_value(role));
        puts(any ? "all other users are viewers"
                 : "no roles: each user who can write the registry's files may promote");
    }
    json_decref(all);
    return rc;
}

int models_grant(const struct models_command *c, struct err *err)
{
    const char *user = c->a->positional[1];
    TRY(registry_grant(c->r, user, c->a->positional[2], err));
    if (user[strspn(user, "0123456789")] && !getpwnam(user))
        fprintf(stderr, "viaduct models: warning: this machine has no user '%s'\n", user);
    return models_roles(c, err);
}
