/* What trainers measured themselves, until the line of that step is written. A round's value is the
 * mean over the ranks that gave one, added in the order of site and rank: it does not depend on
 * whose message came first. Pure, but for the memory of the book. */
#include <stdlib.h>
#include <string.h>

#include "coordinator/shell/shell.h"

#define WAITING_MAX 65536 /* values; then the oldest give way */
#define WAITING_PER_RANK (4U * VALUE_NAMES_LIMIT)

static_assert((int)METRIC_NAME_BYTES == (int)VALUE_NAME_BYTES &&
                  (int)METRIC_VALUES_MAX == (int)VALUE_NAMES_LIMIT + (int)SITES_LIMIT,
              "every name that a trainer can give fits a line, and each site's loss");

static int compare(const struct value_kept *a, const struct value_kept *b)
{
    int by_round = (a->given.round > b->given.round) - (a->given.round < b->given.round),
        by_name = strcmp(a->given.name, b->given.name),
        by_site = (int)a->who.site - (int)b->who.site,
        by_rank = (int)a->who.index - (int)b->who.index;
    return by_round ? by_round : by_name ? by_name : by_site ? by_site : by_rank;
}

static int in_order(const void *one, const void *other)
{
    const struct value_kept *a = one, *b = other;
    int order = compare(a, b);
    return order ? order : (a->number > b->number) - (a->number < b->number);
}

/* Not at each arrival, which would move the values of thousands of ranks each time. */
static void sort(struct value_book *b)
{
    unsigned kept = 0;
    if (!b->mixed)
        return;
    qsort(b->value, b->count, sizeof *b->value, in_order);
    for (unsigned i = 0; i < b->count; i++) /* the last one counts */
        if (i + 1 == b->count || compare(&b->value[i], &b->value[i + 1]) != 0)
            b->value[kept++] = b->value[i];
    b->count = kept;
    b->mixed = false;
}

/* Whole rounds, so that no mean is of some ranks only. */
static void drop_oldest(struct value_book *b)
{
    unsigned gone = 0, keep = b->room - b->room / 8;
    sort(b);
    while (gone < b->count &&
           (b->count - gone > keep ||
            (gone && b->value[gone].given.round == b->value[gone - 1].given.round)))
        gone++;
    b->count -= gone;
    memmove(b->value, b->value + gone, b->count * sizeof *b->value);
}

void values_take(struct value_book *b, struct process_id who, const struct given_value *given)
{
    if (b->count == b->room && b->room < MAX((unsigned)WAITING_MAX, WAITING_PER_RANK * b->ranks)) {
        unsigned room = b->room ? 2 * b->room : 256;
        struct value_kept *more = realloc(b->value, room * sizeof *more);
        if (!more)
            return;
        b->value = more;
        b->room = room;
    }
    if (b->count == b->room)
        drop_oldest(b);
    b->value[b->count++] = (struct value_kept){who, *given, b->taken++};
    b->mixed = true;
}

void values_close(struct value_book *b, uint64_t round, struct metric_values *out)
{
    unsigned i = 0;
    out->count = 0;
    out->has_dropped = false;
    sort(b);
    while (i < b->count && b->value[i].given.round <= round) {
        const struct value_kept *first = &b->value[i];
        double sum = 0;
        unsigned ranks = 0;
        for (; i < b->count && b->value[i].given.round == first->given.round &&
               strcmp(b->value[i].given.name, first->given.name) == 0;
             i++, ranks++)
            sum += b->value[i].given.value;
        if (first->given.round == round) /* else it came after its line was written */
            metric_values_put(out, first->given.name, sum / ranks);
    }
    if (i > 0) /* an empty book has no memory */
        memmove(b->value, b->value + i, (b->count - i) * sizeof *b->value);
    b->count -= i;
}

void values_close_all(struct value_book *b, uint64_t round, struct metric_values *out)
{
    struct metric_values one;
    out->count = 0;
    out->has_dropped = false;
    sort(b);
    while (b->count > 0 && b->value[0].given.round <= round) {
        values_close(b, b->value[0].given.round, &one);
        metric_values_renew(out, &one);
    }
}

void values_forget(struct value_book *b)
{
    b->count = 0;
}

void values_forget_above(struct value_book *b, uint64_t round)
{
    sort(b);
    while (b->count > 0 && b->value[b->count - 1].given.round > round)
        b->count--;
}

void values_free(struct value_book *b)
{
    free(b->value);
    *b = (struct value_book){0};
}
