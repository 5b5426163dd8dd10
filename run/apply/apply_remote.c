/* `viaduct apply` after `viaduct login`. The run's host checks and proposes the change, from its
 * own files. Files from here would not be on that disk, so the next resume would undo them. */
#include <stdlib.h>
#include <string.h>

#include "lib/net/net.h"
#include "run/apply/apply.h"

enum { LOOK_MS = 1000, GONE_MS = 180000 }; /* a coordinator is away between two starts */

static bool collect(void *stream, const char *text, size_t size, bool last)
{
    (void)last;
    return fwrite(text, 1, size, stream) == size && ftell(stream) < APPLY_WORDS_BYTES * 16L;
}

/* Sends the command to the run. The caller frees *answer, also after an error. */
static int ask(const char *dir, const struct msg_command *m, struct bytes payload, char **answer,
               struct err *err)
{
    size_t size = 0;
    FILE *f = open_memstream(answer, &size);
    CHECK(f != NULL);
    const int rc = remote_command_with(dir, m, payload.data, payload.size, collect, f, err);
    CHECK(fclose(f) == 0);
    return rc;
}

static char *ask_about(const struct apply_wait *w, const char *request)
{
    char *answer = NULL;
    struct msg_command m = {.action = ACTION_APPLY};
    (void)snprintf(m.level, sizeof m.level, "%s", request);
    (void)snprintf(m.name, sizeof m.name, "%u", w->number);
    if (ask(w->dir, &m, (struct bytes){0}, &answer, &(struct err)ERR_INIT) == 0)
        return answer;
    free(answer);
    return NULL;
}

/* Asks the host how far the proposal is, and parses the answer of versions_describe(). */
static bool look(const struct apply_wait *w, struct apply_sight *out)
{
    char *answer = ask_about(w, APPLY_LOOK), *at = answer;
    uint32_t n[7];
    if (!answer)
        return false;
    for (unsigned i = 0; i < ARRAY_LEN(n); i++)
        n[i] = (uint32_t)strtoul(at, &at, 10);
    out->facts = (struct version_facts){.now = {n[0], n[1]},
                                        .of_current = n[2] % VERSION_OUTCOMES,
                                        .proposal = {.number = n[3], .base = n[4]},
                                        .of_proposal = n[5] % VERSION_OUTCOMES};
    out->outcome = n[6] % VERSION_OUTCOMES;
    (void)snprintf(out->text, sizeof out->text, "%s", text_plain(at + (*at == '\n')));
    free(answer);
    return true;
}

static void withdraw(const struct apply_wait *w)
{
    free(ask_about(w, APPLY_WITHDRAW));
}

/* Prints the host's lines. Returns the number that it has proposed, or 0. */
static uint32_t print_answer(char *answer)
{
    uint32_t number = 0;
    for (char *line; (line = strsep(&answer, "\n"));)
        if (strncmp(line, APPLY_PROPOSED, strlen(APPLY_PROPOSED)) == 0)
            number = (uint32_t)strtoul(line + strlen(APPLY_PROPOSED), NULL, 10);
        else if (*line)
            printf("%s\n", line);
    (void)fflush(stdout);
    return number;
}

int apply_remotely(const struct apply_request *q, struct err *err)
{
    char words[APPLY_WORDS_BYTES], *answer = NULL;
    struct writer w = writer_over(words, sizeof words);
    const struct msg_command m = {.action = ACTION_APPLY, .follow = q->is_forced};
    if (q->spec)
        put_bytes(&w, q->spec, strlen(q->spec) + 1);
    for (unsigned i = 0; i < q->override_count; i++)
        put_bytes(&w, q->overrides[i], strlen(q->overrides[i]) + 1);
    if (w.bad)
        return err_set(err, ERR_USAGE,
                       "the overrides have more than %d bytes; put them into a spec",
                       APPLY_WORDS_BYTES);
    const int rc = ask(q->dir, &m, (struct bytes){words, w.pos}, &answer, err);
    const uint32_t number = print_answer(answer);
    free(answer);
    if (rc < 0 || !number)
        return rc;
    return apply_await(&(struct apply_wait){.dir = q->dir,
                                            .number = number,
                                            .look_ms = LOOK_MS,
                                            .gone_ms = GONE_MS,
                                            .look = look,
                                            .withdraw = withdraw},
                       err);
}
