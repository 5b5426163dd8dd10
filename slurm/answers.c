/* Whether a command has reached Slurm's controller, and what the lists of squeue, sacct and sinfo
 * say. Pure. */
#include <stdlib.h>
#include <string.h>

#include "lib/base/base.h"
#include "slurm/slurm.h"

/* The exit code is 1 for every failure, so only the words tell them apart. */
enum slurm_outcome slurm_outcome_of(int rc, const char *said)
{
    static const char *const lost[] = {"timed out",
                                       "Unable to contact",
                                       "Zero Bytes were transmitted",
                                       "Communication connection failure",
                                       "Communication shutdown failure",
                                       "Message send failure",
                                       "Message receive failure",
                                       "Unexpected message received",
                                       "Unexpected missing socket",
                                       "Insane message length",
                                       "Protocol authentication error",
                                       "Connection refused",
                                       "Connection reset",
                                       "Transport endpoint",
                                       "Broken pipe",
                                       "standby mode",
                                       "temporarily un",
                                       "try again"};
    if (rc != ERR_FAILED)
        return rc == 0 ? SLURM_DONE : rc == ERR_TEMPORARY ? SLURM_LOST : SLURM_REFUSED;
    bool timed_out = strstr(said, "Socket timed out") != NULL; /* at an earlier controller */
    if (strstr(said, "(connect failure)") && !timed_out)
        return SLURM_NOT_SENT;
    for (unsigned i = 0; i < ARRAY_LEN(lost); i++)
        if (strstr(said, lost[i]))
            return SLURM_LOST;
    return SLURM_REFUSED;
}

static const char *next_line(const char *text)
{
    text += strcspn(text, "\n");
    return text + (*text == '\n');
}

bool slurm_queue_next(const char **text, struct slurm_queued *out)
{
    for (const char *line = *text; *line; line = *text) {
        *text = next_line(line);
        /* "12+1" is a component of job 12 */
        const char *state = line + strspn(line, "0123456789+");
        if (*line < '1' || *line > '9' || *state != '|')
            continue;
        const char *script = state + 1 + strcspn(state + 1, "|\n");
        script += *script == '|';
        out->job = strtoull(line, NULL, 10);
        out->state = slurm_state_of(state + 1);
        snprintf(out->script, sizeof out->script, "%.*s", (int)strcspn(script, "\n"), script);
        return true;
    }
    return false;
}

enum slurm_state slurm_accounted(const char *text, uint64_t job, uint32_t restart)
{
    struct slurm_queued line;
    enum slurm_state ended = SLURM_UNKNOWN;
    uint64_t ends = 0;
    while (slurm_queue_next(&text, &line))
        if (line.job == job && (slurm_state_is_end(line.state) || line.state == SLURM_REQUEUED)) {
            ended = line.state;
            ends++;
        }
    /* the database lags behind the controller: its last end may be that of an earlier start */
    return ends > restart ? ended : SLURM_UNKNOWN;
}

bool slurm_node_is_down(const char *text)
{
    static const char mark[] = "state=";
    for (; *text; text = next_line(text)) {
        if (strncmp(text, mark, strlen(mark)) != 0)
            continue;
        const char *state = text + strlen(mark);
        /* a star: it does not respond */
        if (strncmp(state, "down", 4) == 0 || strncmp(state, "fail", 4) == 0 ||
            state[strcspn(state, "*\n")] == '*')
            return true;
    }
    return false;
}
