/* Reads new notices and warnings from events.jsonl, for a terminal. */
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lib/base/base.h"
#include "lib/report/report.h"
#include "lib/report/whole.h"

long notices_end(const char *run_dir)
{
    char path[PATH_MAX + 64];
    struct stat st;
    snprintf(path, sizeof path, "%s/events.jsonl", run_dir);
    return stat(path, &st) == 0 ? (long)st.st_size : 0;
}

bool event_is_warning(const char *kind)
{
    static const char *const kinds[] = {"dead",          "waiting",      "slow start",
                                        "set aside",     "went back",    "lanes moved",
                                        "export failed", "error at stop"};
    for (unsigned i = 0; i < ARRAY_LEN(kinds); i++)
        if (strcmp(kinds[i], kind) == 0)
            return true;
    return strncmp(kind, "store ", 6) == 0;
}

/* Whether a site with `via: ssh` is being prepared. Before the first step, the relay tells how far
 * it has come. */
static bool is_being_prepared(const char *run_dir, const char *who, json_int_t step)
{
    char site[64], path[PATH_MAX + 128];
    if (step != 0 || sscanf(who, "agent %63[^/]", site) != 1)
        return false;
    snprintf(path, sizeof path, "%s/state/machines/%s.given", run_dir, site);
    return access(path, F_OK) == 0;
}

/* Writes an event as a line. False: it is not for the terminal. */
static bool event_line(const char *run_dir, json_t *event, char *out, size_t size)
{
    const char *kind = "", *who = "", *text = "";
    json_int_t step = 0;
    if (json_unpack(event, "{s:s, s:s, s:I, s:s}", "event", &kind, "who", &who, "step", &step,
                    "text", &text) < 0)
        return false;
    if (strcmp(kind, "waiting") == 0 && is_being_prepared(run_dir, who, step))
        return false;
    bool names_site = strcmp(kind, "waiting") == 0 || strcmp(kind, "slow start") == 0;
    if (strcmp(kind, "notice") == 0)
        snprintf(out, size, "notice: %s", text);
    else if (!event_is_warning(kind))
        return false;
    else if (strcmp(kind, "dead") == 0)
        snprintf(out, size, "warning: %s died after step %lld or later: %s", who, (long long)step,
                 text);
    else if (names_site || strcmp(who, "coordinator") == 0)
        snprintf(out, size, "warning: %s", text);
    else
        snprintf(out, size, "warning: %s: %s: %s", who, kind, text);
    return true;
}

void notices_follow(const char *run_dir, long *offset, void (*show)(void *arg, const char *line),
                    void *arg)
{
    char path[PATH_MAX + 64], text[1024], *line = NULL;
    size_t room = 0;
    snprintf(path, sizeof path, "%s/events.jsonl", run_dir);
    FILE *f = notices_end(run_dir) > *offset ? fopen(path, "re") : NULL;
    bool placed = f && fseek(f, *offset, SEEK_SET) == 0;
    for (ssize_t n; placed && (n = getline(&line, &room, f)) > 0 && line[n - 1] == '\n';) {
        *offset += n;
        json_t *event = json_loads(line, 0, NULL);
        /* another site may have written it, and a terminal obeys some characters */
        if (event_line(run_dir, event, text, sizeof text))
            show(arg, text_plain(text));
        json_decref(event);
    }
    free(line);
    if (f)
        fclose(f);
}
