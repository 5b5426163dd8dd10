/* What the running `viaduct models serve` report: python/viaduct/serve/live.py writes it. */
#include <dirent.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <time.h>

#include "lib/base/base.h"
#include "cli/json_fields.h"
#include "cli/models/models.h"

#define DEAD_S 30
#define STATUS_BYTES_MAX (1u << 20)

static void print_server(const char *path, FILE *out)
{
    char url[300];
    const char *told;
    json_int_t champion, canary;
    double share;
    void *text;
    size_t size;
    if (fs_read_file(&fs_real, path, STATUS_BYTES_MAX, &text, &size, &(struct err)ERR_INIT) < 0)
        return;
    json_t *status = json_loadb(text, size, 0, NULL);
    if (json_unpack(status, "{s:s, s:I, s:I, s:F}", "url", &told, "champion", &champion, "canary",
                    &canary, "share", &share) == 0) {
        text_shorten(url, sizeof url, told);
        fprintf(out, "server %s ", text_plain(url));
        if (champion)
            fprintf(out, "answers with version %lld", (long long)champion);
        else
            fputs("is loading", out);
        if (canary)
            fprintf(out, "; the canary, version %lld, gets %g %%", (long long)canary, share);
        fputc('\n', out);
    }
    json_decref(status);
    free(text);
}

unsigned models_servers(const struct models_command *c, FILE *out)
{
    char dir[PATH_MAX], path[2 * PATH_MAX];
    struct stat st;
    unsigned count = 0;
    snprintf(dir, sizeof dir, "%s/live/%s", c->root, c->a->positional[1]);
    DIR *d = opendir(dir);
    for (const struct dirent *e; d && (e = readdir(d));) {
        snprintf(path, sizeof path, "%s/%s", dir, e->d_name);
        FILE *file = strncmp(e->d_name, "server-", 7) == 0 ? fopen(path, "re") : NULL;
        if (!file) /* NFS gives the present time only of a file that was just opened */
            continue;
        bool lives = fstat(fileno(file), &st) == 0 && time(NULL) - st.st_mtime <= DEAD_S;
        fclose(file);
        count += lives;
        if (lives && out)
            print_server(path, out);
    }
    if (d)
        closedir(d);
    return count;
}
