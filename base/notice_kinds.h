/* Decides for all modes whether a kind of notice is information or stops the run. */
#ifndef VIADUCT_BASE_NOTICE_KINDS_H
#define VIADUCT_BASE_NOTICE_KINDS_H

enum notice_effect {
    NOTICE_INFORMS,
    NOTICE_STOPS,
    /* A difference between sites. If a site has just entered a run that trains, it is sent away. */
    NOTICE_STOPS_OR_SENDS_AWAY,
    /* The same, if any site may find the difference, and at any step. */
    NOTICE_STOPS_OR_SENDS_ANY_AWAY
};

struct stopping_kind {
    const char *name;
    enum notice_effect effect;
};

/* Ends with a row without a name. A kind that is not listed is information. */
extern const struct stopping_kind stopping_kinds[];

/* The effect of a kind that the spec does not accept. */
enum notice_effect notice_effect_of(const char *kind);

#endif
