/* What the trainer tells the coordinator: failures, notices and saved checkpoints, which must
 * arrive, and values, which may be lost. The loop's thread sends them; no step waits for that. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "lib/base/security/secrets.h"
#include "lib/base/text/utf8.h"
#include "client/membership_private.h"
#include "jobs/launch/launch.h"

/* More of them wait only when there is no link to the coordinator. Then the oldest give way. */
#define VALUES_WAITING_MAX 4096
#define LETTERS_MAX 256 /* of one type */

struct letter {
    struct letter *next;
    enum msg_type type;
    bool sent;
    max_align_t msg[];
};

void letters_send(struct membership *m, bool again)
{
    pthread_mutex_lock(&m->letters_lock);
    for (struct letter *l = m->letters; l; l = l->next) {
        if (again || !l->sent)
            membership_send(m, l->type, l->msg, NULL, 0);
        l->sent = true;
    }
    m->times.generation = m->is.view.generation;
    if (m->times.count)
        membership_send(m, MSG_TIMES, &m->times, NULL, 0);
    m->times.count = 0;
    pthread_mutex_unlock(&m->letters_lock);
}

static void send_now(void *arg)
{
    membership_lock(arg);
    letters_send(arg, false);
    membership_tell_values(arg);
    membership_unlock(arg);
}

/* If that fails, the next tick sends. */
static void send_soon(struct membership *m)
{
    if (m->is.loop)
        loop_post(m->is.loop, send_now, m);
}

static bool is_wait(const struct letter *l)
{
    const struct msg_notice *notice = (const void *)l->msg;
    return l->type == MSG_NOTICE && strcmp(notice->kind, NOTICE_WAITS_FOR) == 0;
}

/* Returns the end of the list. */
static struct letter **make_room(struct membership *m, const struct letter *next)
{
    const enum msg_type type = next->type;
    unsigned count = 0;
    for (const struct letter *l = m->letters; l; l = l->next)
        count += l->type == type;
    struct letter **at = &m->letters;
    while (*at) {
        struct letter *l = *at;
        if (l->type == type && (count >= LETTERS_MAX || (l->sent && type != MSG_NOTICE) ||
                                (is_wait(l) && is_wait(next)))) {
            *at = l->next;
            free(l);
            count--;
        } else {
            at = &l->next;
        }
    }
    return at;
}

int membership_letter(struct membership *m, enum msg_type type, const void *msg, struct err *err)
{
    struct letter *l = calloc(1, sizeof *l + msg_struct_size(type));
    if (!l)
        return err_set(err, ERR_NO_MEMORY, "no memory for a message to the coordinator");
    l->type = type;
    memcpy(l->msg, msg, msg_struct_size(type));
    pthread_mutex_lock(&m->letters_lock);
    *make_room(m, l) = l;
    pthread_mutex_unlock(&m->letters_lock);
    send_soon(m);
    return 0;
}

void letters_free(struct membership *m)
{
    while (m->letters) {
        struct letter *l = m->letters;
        m->letters = l->next;
        free(l);
    }
    free(m->given);
}

/* ---- failures and notices ---- */
static void cut_text(char out[TEXT_LIMIT], const char *text)
{
    size_t at = 0;
    for (const unsigned char *p = (const unsigned char *)text; *p;) {
        size_t length = utf8_length(p), taken = MAX(length, 1u);
        if (at + taken >= TEXT_LIMIT)
            break;
        memcpy(out + at, length ? (const void *)p : "?", taken);
        at += taken;
        p += taken;
    }
    out[at] = '\0';
}

/* The mask comes first, because the cut may go through a match. */
void letter_text(const char *run_dir, char out[TEXT_LIMIT], const char *text)
{
    char whole[4 * TEXT_LIMIT];
    snprintf(whole, sizeof whole, "%s", text);
    cut_text(out, *whole ? secrets_mask_of_run(run_dir, whole) : whole);
}

static void tell_failure(struct membership *m, enum role of, int code, uint64_t step,
                         const char *text)
{
    struct err err = ERR_INIT;
    struct msg_failed failed = {.who = m->is.who, .code = code, .step = step};
    failed.who.role = (uint8_t)of;
    letter_text(m->is.run.path, failed.text, text);
    char whole[2 * TEXT_LIMIT];
    snprintf(whole, sizeof whole, "%s", text);
    log_error(&m->log, "%s", secrets_mask_of_run(m->is.run.path, whole));
    if (membership_letter(m, MSG_FAILED, &failed, &err) < 0)
        log_warn(&m->log, "%s", err.text);
}

void membership_tell_failure(struct membership *m, int code, uint64_t step, const char *text)
{
    tell_failure(m, m->is.plan.embedded ? ROLE_PS : ROLE_WORKER, code, step, text);
}

/* An MPI job cannot take new processes, and only an agent can begin another job. An own loop does
 * not use MPI itself. */
static int code_to_report(struct membership *m, int code, uint64_t step)
{
    const struct launch_variables told = launch_variables_read();
    bool asks_for_start = code == ERR_TEMPORARY || code == ERR_ABORTED;
    bool once =
        told.transport && strcmp(told.transport, "mpi") == 0 && !told.agent_socket && !told.loop;
    if (!asks_for_start || !once)
        return code >= 0 ? ERR_JOB : code;
    membership_notice(
        m, "no_second_try", step,
        "an error that may pass is not tried again, because an MPI job cannot replace "
        "its ranks. Go on with the mpirun command that is printed at the end. For "
        "automatic restarts on one host, use `viaduct run` without mpirun, and "
        "`via: mpirun`",
        &(struct err)ERR_INIT);
    return ERR_JOB;
}

void membership_await_end(struct membership *m, uint64_t patience_ms)
{
    struct timespec until;
    clock_gettime(CLOCK_MONOTONIC, &until);
    uint64_t ns = (uint64_t)until.tv_nsec + patience_ms * 1000000;
    until.tv_sec += (time_t)(ns / 1000000000);
    until.tv_nsec = (long)(ns % 1000000000);
    while (membership_goes_on(m) && pthread_cond_timedwait(&m->wake, &m->lock, &until) == 0)
        ;
}

void membership_fail(struct membership *m, int code, uint64_t step, const char *text,
                     uint64_t patience_ms)
{
    tell_failure(m, ROLE_WORKER, code_to_report(m, code, step), step,
                 text ? text : "the training program reported a failure without a reason");
    membership_await_end(m, patience_ms);
}

int membership_notice(struct membership *m, const char *kind, uint64_t step, const char *text,
                      struct err *err)
{
    struct msg_notice notice = {.step = step};
    if (!kind || strlen(kind) >= sizeof notice.kind || !value_name_is_ascii(kind))
        return err_set(err, ERR_USAGE,
                       "'%.80s' is not a valid kind of notice; use 1 to %zu letters, digits and "
                       "\"_./-\"",
                       kind ? kind : "", sizeof notice.kind - 1);
    if (!text || !*text)
        return err_set(err, ERR_USAGE, "the notice '%s' has no text", kind);
    snprintf(notice.kind, sizeof notice.kind, "%s", kind);
    if (strncmp(kind, "same/", 5) == 0) { /* patterns would make different hashes look equal */
        cut_text(notice.text, text);
        secrets_mask_values_of_run(m->is.run.path, notice.text);
    } else {
        letter_text(m->is.run.path, notice.text, text);
    }
    /* These kinds carry a parent's state to the coordinator, and no text for people. */
    if (strncmp(kind, "program/", 8) != 0 && strncmp(kind, "version/", 8) != 0)
        log_info(&m->log, "%s", notice.text);
    return membership_letter(m, MSG_NOTICE, &notice, err);
}

/* ---- times and values ---- */
void membership_times(struct membership *m, const struct step_times *t)
{
    pthread_mutex_lock(&m->letters_lock);
    if (m->times.count < TIMES_LIMIT)
        m->times.step[m->times.count++] = *t;
    bool fills_up = m->times.count == TIMES_LIMIT / 2;
    pthread_mutex_unlock(&m->letters_lock);
    if (fills_up)
        send_soon(m);
}

static int note_name(struct membership *m, const char *name, struct err *err)
{
    for (unsigned i = 0; i < m->value_names; i++)
        if (strcmp(m->value_name[i], name) == 0)
            return 0;
    if (m->value_names == VALUE_NAMES_LIMIT)
        return err_set(err, ERR_USAGE, "viaduct_value: too many names at '%s'; a run can have %d",
                       name, VALUE_NAMES_LIMIT);
    memcpy(m->value_name[m->value_names++], name, strlen(name) + 1);
    return 0;
}

/* The place of that name's value in that round, perhaps one from before. */
static struct given_value *place_for(struct membership *m, uint64_t round, const char *name)
{
    for (unsigned i = m->given_count; i-- > 0 && m->given[i].round == round;)
        if (strcmp(m->given[i].name, name) == 0)
            return &m->given[i];
    if (m->given_count == m->given_room && m->given_room < VALUES_WAITING_MAX) {
        unsigned room = m->given_room ? 2 * m->given_room : VALUES_LIMIT;
        struct given_value *more = realloc(m->given, room * sizeof *more);
        if (!more)
            return NULL;
        m->given = more;
        m->given_room = room;
    }
    if (m->given_count == m->given_room)
        memmove(m->given, m->given + 1, --m->given_count * sizeof *m->given);
    return &m->given[m->given_count++];
}

int membership_value(struct membership *m, const char *name, uint64_t round, double value,
                     bool counted, struct err *err)
{
    if (!name || !value_name_is_sound(name))
        return err_set(err, ERR_USAGE,
                       "viaduct_value: '%.80s' is not a valid name; use 1 to %d bytes of letters "
                       "in UTF-8, digits and \"_./-\"",
                       name ? name : "", VALUE_NAME_BYTES - 1);
    if (!isfinite(value))
        return 0;
    if (counted)
        TRY(note_name(m, name, err));
    struct given_value *to = place_for(m, round, name);
    if (!to)
        return err_set(err, ERR_NO_MEMORY, "no memory for the value '%s'", name);
    *to = (struct given_value){.round = round, .value = value};
    memcpy(to->name, name, strlen(name) + 1);
    if (m->given_count == VALUES_LIMIT) /* quick steps: do not wait for the next tick */
        send_soon(m);
    return 0;
}

void membership_tell_values(struct membership *m)
{
    if (m->given_count == 0)
        return;
    struct msg_values values = {.generation = m->is.view.generation};
    for (unsigned at = 0; at < m->given_count; at += values.count) {
        values.count = (uint8_t)MIN(m->given_count - at, (unsigned)VALUES_LIMIT);
        memcpy(values.value, m->given + at, values.count * sizeof *values.value);
        membership_send(m, MSG_VALUES, &values, NULL, 0);
    }
    m->given_count = 0;
}
