/* Tells a joining site of an unchanged program what it must have itself: jobs/needs.h. */
#include <stdlib.h>
#include <string.h>

#include "coordinator/shell/shell.h"

/* Returns the size of the newest save. A hub has no copy, and so knows no size. */
static uint64_t copy_bytes(const struct shell *s)
{
    char dir[PATH_MAX];
    struct ckpt_manifest m;
    uint64_t bytes = 0;
    (void)snprintf(dir, sizeof dir, "%s/%s", s->run.path, s->saved.path);
    if (!s->saved.have || !*s->saved.path ||
        ckpt_open(&fs_real, dir, &m, &(struct err)ERR_INIT) < 0)
        return 0;
    for (uint32_t i = 0; i < m.file_count; i++)
        bytes += m.file[i].size_bytes;
    ckpt_manifest_fini(&m);
    return bytes;
}

int shell_send_needs(const struct shell *s, struct link *link, struct err *err)
{
    const struct job_spec *spec = &s->job.spec;
    if (spec->mode != MODE_TORCHRUN)
        return 0;
    struct msg_notice m = {.kind = NEEDS_SAVES, .step = copy_bytes(s)};
    int rc = link_send(link, MSG_NOTICE, 0, &m, NULL, 0, err);
    char *names = worker_large_inputs(spec);
    for (const char *name = names; *name && rc == 0; name += strlen(name) + 1) {
        m = (struct msg_notice){.kind = NEEDS_INPUT,
                                .step = input_count_files(spec->worker.folder, name)};
        (void)snprintf(m.text, sizeof m.text, "%s", name);
        rc = link_send(link, MSG_NOTICE, 0, &m, NULL, 0, err);
    }
    free(names);
    return rc;
}
