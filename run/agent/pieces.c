/* A hub fetches the last checkpoint of this site. Each question stands alone, so a new link or a
 * new agent needs nothing from the one before. */
#include <stdio.h>
#include <stdlib.h>

#include "run/agent/agent_private.h"

void agent_send_piece(struct agent *a, const struct msg_fetch *m)
{
    char folder[700];
    struct err err = ERR_INIT;
    struct msg_piece answer = {.turn = m->turn};
    size_t size_bytes = FETCH_PIECE_BYTES;
    if (!job_has_hub(&a->job.spec))
        return;
    void *data = malloc(size_bytes);
    CHECK(data != NULL);
    snprintf(folder, sizeof folder, "%s/ckpt/%s", a->run.path, a->site);
    if (ckpt_read_piece(folder, m->step, m->name, m->offset_bytes, data, &size_bytes, &err) < 0) {
        snprintf(answer.text, sizeof answer.text, "%.*s", (int)sizeof answer.text - 1, err.text);
        size_bytes = 0;
    }
    const struct bytes payload = {data, size_bytes};
    if (link_send(a->link, MSG_PIECE, a->view.number, &answer, &payload, 1, &err) < 0) {
        log_warn(&a->log, "%s", err.text);
        link_close(a->link); /* the hub asks again over the next one */
    }
    free(data);
}
