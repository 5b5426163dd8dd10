/* The kinds of notice of all modes: what each means, and whether it stops the run. */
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

struct notice_kind {
    const char *names; /* Kinds that only inform may share a row: "a|b". */
    enum notice_effect effect;
    const char *cause; /* in Markdown */
};

struct notice_group {
    const char *title;
    const struct notice_kind *kinds;
};

/* This list, and the kinds of each group, end with an empty row. */
extern const struct notice_group notice_groups[];

/* Returns the effect of a kind that the spec does not accept. An unlisted kind is information. */
enum notice_effect notice_effect_of(const char *kind);

#endif
