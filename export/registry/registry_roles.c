/* Who may change a registry. A role is the last line `grant` of a user in the audit log, so the
 * chain covers roles, and copies carry them. */
#include <pwd.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "export/registry/registry_sql.h"

static const char *const names[] = {[REGISTRY_VIEWER] = "viewer",
                                    [REGISTRY_OPERATOR] = "operator",
                                    [REGISTRY_PROMOTER] = "promoter",
                                    [REGISTRY_OWNER] = "owner"};

static int role_named(const char *name)
{
    int role = REGISTRY_OWNER;
    while (role >= 0 && strcmp(names[role], name) != 0)
        role--;
    return role;
}

int registry_roles(struct registry *r, void (*visit)(void *arg, const char *user, const char *role),
                   void *arg, struct err *err)
{
    char user[REGISTRY_NAME_MAX], role[16];
    sqlite3_stmt *s;
    int step;
    TRY(sql_prepare(r->db, &s, err,
                    "SELECT substr(reason, 1, instr(reason, ' ') - 1), substr(reason, "
                    "instr(reason, ' ') + 1), max(position) FROM audit WHERE action = 'grant' "
                    "GROUP BY 1 ORDER BY 3",
                    ""));
    while ((step = sqlite3_step(s)) == SQLITE_ROW) {
        sql_text(s, 0, user, sizeof user);
        sql_text(s, 1, role, sizeof role);
        visit(arg, user, names[MAX(role_named(role), (int)REGISTRY_VIEWER)]);
    }
    return rows_end(r->db, s, step, 0, err);
}

struct caller {
    char name[REGISTRY_NAME_MAX], uid[24];
    bool has_roles;
    int role;
};

static void see_grant(void *arg, const char *user, const char *role)
{
    struct caller *me = arg;
    me->has_roles = true;
    if (strcmp(user, me->name) == 0 || strcmp(user, me->uid) == 0)
        me->role = role_named(role);
}

int registry_permit(struct registry *r, enum registry_role needed, const char *action,
                    struct err *err)
{
    const struct passwd *user = getpwuid(geteuid());
    struct caller me = {.role = REGISTRY_VIEWER};
    struct err unlogged = ERR_INIT; /* a user who may only read the files */
    struct stat st;
    /* The owner of the database could change it anyway, and is never locked out. */
    if (needed == REGISTRY_VIEWER || (stat(r->db->path, &st) == 0 && st.st_uid == geteuid()))
        return 0;
    snprintf(me.uid, sizeof me.uid, "%u", (unsigned)geteuid());
    snprintf(me.name, sizeof me.name, "%s", user ? user->pw_name : me.uid);
    TRY(registry_roles(r, see_grant, &me, err));
    /* Without roles the file modes decide, but nobody may make themselves the first owner. */
    if (me.has_roles ? me.role >= (int)needed : strcmp(action, "grant") != 0)
        return 0;
    (void)registry_note(r, "deny", "", 0, 0, action, &unlogged);
    return err_set(err, ERR_DENIED,
                   "`%s` needs the role %s, and %s is %s in %s; an owner can run `viaduct models "
                   "grant %s %s%s`",
                   action, names[needed], me.name, names[me.role], r->root, me.name, names[needed],
                   REGISTRY_OPTION(r->root));
}

int registry_check_home(struct registry *r, const char *action, struct err *err)
{
    struct registry_copies all;
    TRY(registry_copies(r, &all, err));
    return all.is_clone
               ? err_set(err, ERR_CONFLICT,
                         "%s is a clone, so run `%s` in the registry at home. If that is "
                         "lost, `viaduct models restore COPY%s` puts this one in its place",
                         r->root, action, REGISTRY_OPTION(r->root))
               : 0;
}

int registry_grant(struct registry *r, const char *user, const char *role, struct err *err)
{
    char text[2 * REGISTRY_NAME_MAX];
    size_t n = strspn(user, "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789._-@");
    if (!n || n >= REGISTRY_NAME_MAX || user[n])
        return err_set(err, ERR_USAGE, "'%.70s' is neither a login name nor a user ID", user);
    if (role_named(role) < 0)
        return err_set(err, ERR_USAGE,
                       "'%.40s' is no role; use viewer, operator, promoter or owner", role);
    TRY(registry_check_home(r, "grant", err));
    snprintf(text, sizeof text, "%s %s", user, role);
    struct registry_audit line = registry_line("grant", "", "", 0, 0, text);
    TRY(registry_db_begin(r->db, err));
    int rc = registry_db_upgrade(r->db, err); /* releases without roles then refuse the registry */
    if (rc == 0)
        rc = registry_db_audit_add(r->db, &line, err);
    if (rc == 0)
        rc = registry_db_commit(r->db, err);
    registry_db_abandon(r->db);
    return rc;
}
