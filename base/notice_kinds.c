#include "base/notice_kinds.h"

#include <string.h>

/* A kind belongs here if the run would otherwise give a wrong result or lose work, and if its
 * sender has evidence of that. docs/manual/notices.md marks the same kinds. */
const struct stopping_kind stopping_kinds[] = {
    /* The sites would train different things. */
    {"files_differ", NOTICE_STOPS_OR_SENDS_ANY_AWAY},
    {"arguments_differ", NOTICE_STOPS_OR_SENDS_AWAY},
    {"scripts_differ", NOTICE_STOPS_OR_SENDS_AWAY},
    {"optimizers_differ", NOTICE_STOPS_OR_SENDS_AWAY},
    {"weights_differ", NOTICE_STOPS_OR_SENDS_AWAY},
    {"data_differ", NOTICE_STOPS_OR_SENDS_AWAY},
    /* The ranks would not train one model on all samples. */
    {"separate_models", NOTICE_STOPS},
    {"local_rank_in_sampler", NOTICE_STOPS},
    /* The weights of an unchanged program would lack the other sites' local steps. */
    {"local-steps/undone", NOTICE_STOPS},
    {"local-steps/folded", NOTICE_STOPS},
    /* A restart would lose the saves. */
    {"not_resumed", NOTICE_STOPS},
    /* The program would read half a save, or one of two versions of a file. */
    {"file_in_doubt", NOTICE_STOPS},
    /* The sites' folders have not done what one disk would do. */
    {"folder_conflict", NOTICE_STOPS},
    /* An own loop would train something else than under torchrun, or than before its restart. */
    {"state_not_restored", NOTICE_STOPS_OR_SENDS_AWAY},
    {"rates_differ", NOTICE_STOPS},
    {"loss_spans_site", NOTICE_STOPS},
    {"seeds_repeat", NOTICE_STOPS},
    {"epoch_cut_short", NOTICE_STOPS},
    {"merge_undone", NOTICE_STOPS},
    {"weights_grew", NOTICE_STOPS},
    /* The training would count as complete, although it is unfinished. */
    {"ended_after_signal", NOTICE_STOPS},
    {NULL, NOTICE_INFORMS},
};

enum notice_effect notice_effect_of(const char *kind)
{
    const struct stopping_kind *row = stopping_kinds;
    while (row->name && strcmp(row->name, kind) != 0)
        row++;
    return row->effect;
}
