/* The table of keys: the one place that says what a spec may hold. Loader, defaults, schema and
 * documentation read it. */
#ifndef VIADUCT_JOBS_KEYS_H
#define VIADUCT_JOBS_KEYS_H

#include "jobs/jobs.h"

enum key_type {
    KEY_MAP,
    KEY_LIST,
    KEY_NAME,
    KEY_ADDRESS,
    KEY_PATH,
    KEY_INT,
    KEY_NUMBER,
    KEY_BOOL,
    KEY_ENUM,
    KEY_STEPS, /* or a duration, which is read by hand */
    KEY_INTS,
    KEY_WORD,
    KEY_DURATION,
    KEY_TEXT,     /* any scalar, as it is written */
    KEY_VARIABLES /* a map of the user's own names to scalars */
};

/* What a value is in struct job_spec, or in struct job_site for keys of a site. */
enum key_field {
    FIELD_NONE, /* read by hand, or not at all */
    FIELD_U32,  /* enums too; of a list of words: a bit for each */
    FIELD_U64,
    FIELD_FLOAT,
    FIELD_DOUBLE,
    FIELD_BOOL, /* of an enum: the first choice; of a map: that it is there */
    FIELD_TEXT,
    FIELD_INTS,
    FIELD_TEXTS,
    FIELD_SHOWN /* has one choice and no member: stands in the resolved text alone */
};

struct key {
    const char *path; /* "train.optimizer.lr"; list elements: "sites[].name" */
    enum key_type type;
    double min, max;         /* of numbers; of the element count in lists */
    bool exclusive_min;      /* greater than min */
    bool required, nullable; /* nullable: `null` has a meaning of its own */
    bool beside;             /* a relative path counts from the spec's folder */
    bool or_one;             /* a list: a single element may stand without brackets */
    /* the key that may be given instead: then this one is not required, and an error */
    const char *instead;
    /* A map, an integer or a duration: the word that may stand instead of it, as if it were not
     * there. Such an integer is then KEY_UNSET. */
    const char *word;
    const char *modes[2]; /* a map: two more such words, each with a meaning of its own */
    const char *fallback; /* default as it would be written; NULL: none, or derived */
    /* enum: "a|b|c" that this version does, and each of them */
    const char *choices, *const *words;
    /* belongs to this choice of the first enum beside it, like momentum to sgd */
    const char *of;
    enum key_field field;
    uint16_t at, count_at; /* offsets of the member, of the number of FIELD_INTS or _TEXTS */
    uint16_t file_at;      /* an enum that may name a .py file instead: offset of that text */
    const char *refused;   /* the whole key, for ever: why */
    /* choices of the contract that are not in this version; "*": the whole key */
    const char *later;
    const char *doc;
};
#define KEY_UNSET UINT32_MAX
#define KEY_CHILDREN_MAX 96
#define WORD_MAX 120            /* bytes of a KEY_WORD */
#define WORD_NUMBER_MAX 1e15    /* one that is an integer */
extern const struct key keys[]; /* ends with path NULL */

const struct key *key_find(const char *path);
/* Direct children of a path ("" is the root); names[i] points behind the last dot. Returns their
 * number. */
unsigned key_children(const char *path, const struct key **out, unsigned max);
const char *key_last(const struct key *k);
/* The enum whose choice a key with `of` belongs to. */
const struct key *key_chooser(const struct key *k);

#endif
