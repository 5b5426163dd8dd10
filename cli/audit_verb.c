/* `viaduct audit`. */
#include <stdlib.h>
#include <string.h>

#include "run/audit/audit.h"
#include "lib/base/base.h"
#include "cli/cli.h"

static int write_page(const struct audit *audit, const char *path, struct err *err)
{
    char *text = NULL;
    size_t size = 0;
    FILE *f = open_memstream(&text, &size);
    CHECK(f != NULL);
    audit_print_html(audit, f);
    CHECK(fclose(f) == 0);
    int rc = fs_publish_secret(&fs_real, path, text, size, err); /* it names people */
    free(text);
    return rc < 0 ? err_wrap(err, "the report is not written; name another file with --out") : 0;
}

static int examine(const struct args *a, struct audit **out, struct err *err)
{
    struct audit_head kept;
    const char *head = args_value(a, "--head"), *file = args_value(a, "--out"),
               *suffix = file ? strrchr(file, '.') : ".html";
    if (a->positional_count != 1)
        return err_set(err, ERR_USAGE, "give one run directory: viaduct audit RUN");
    if (head && (!audit_head_decode(head, &kept) || !kept.position))
        return err_set(err, ERR_USAGE, "--head takes NUMBER:HASH, as an earlier audit printed it");
    if (!suffix || strcmp(suffix, ".html") != 0) /* a slip must not replace audit.jsonl */
        return err_set(err, ERR_USAGE, "--out takes a file whose name ends with .html");
    return audit_run(a->positional[0], head ? &kept : NULL, out, err);
}

int verb_audit(int argc, char **argv)
{
    char usual[PATH_MAX + 16];
    struct args a;
    struct err err = ERR_INIT;
    struct audit *audit = NULL;
    if (args_parse(&a, argc, argv, &err) < 0 || examine(&a, &audit, &err) < 0)
        return err_print("audit", &err);
    snprintf(usual, sizeof usual, "%s/audit.html", a.positional[0]);
    const char *json = args_value(&a, "--json"), *file = args_value(&a, "--out");
    if (!file && !json)
        file = usual;
    (json ? audit_print_json : audit_print_text)(audit, stdout);
    bool failed = file && write_page(audit, file, &err) < 0;
    if (failed)
        (void)err_print("audit", &err); /* its code might be that of a damaged log */
    else if (!json)
        printf("HTML report: %s\n", file);
    int code = audit_count(audit, FINDING_DAMAGED)               ? ERR_CORRUPT
               : failed || audit_count(audit, FINDING_ATTENTION) ? ERR_FAILED
                                                                 : 0;
    audit_free(audit);
    return err_exit_code(code);
}
