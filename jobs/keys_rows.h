/* The parts of a row of keys.c. */
#ifndef VIADUCT_JOBS_KEYS_ROWS_H
#define VIADUCT_JOBS_KEYS_ROWS_H

#include <stddef.h>

#include "jobs/keys.h"

/* Where the value goes, and as what. */
#define FIELD_OF(value)       \
    _Generic((value),         \
        uint32_t: FIELD_U32,  \
        uint64_t: FIELD_U64,  \
        float: FIELD_FLOAT,   \
        double: FIELD_DOUBLE, \
        bool: FIELD_BOOL,     \
        const char *: FIELD_TEXT)
#define IN(type, member) \
    .at = offsetof(struct type, member), .field = FIELD_OF(((struct type *)0)->member)
#define SPEC(member) IN(job_spec, member)
#define SITE(member) IN(job_site, member)
#define SPEC_INTS(list, count)                                                           \
    .at = offsetof(struct job_spec, list), .count_at = offsetof(struct job_spec, count), \
    .field = FIELD_INTS
#define SPEC_TEXTS(list, count)                                                          \
    .at = offsetof(struct job_spec, list), .count_at = offsetof(struct job_spec, count), \
    .field = FIELD_TEXTS

/* The words of an enum, once: joined for messages, and one by one. The enums of jobs.h have the
 * same order. */
#define JOIN1(a) a
#define JOIN2(a, b) a "|" b
#define JOIN3(a, b, c) a "|" b "|" c
#define JOIN4(a, b, c, d) a "|" b "|" c "|" d
#define JOIN5(a, b, c, d, e) a "|" JOIN4(b, c, d, e)
#define JOIN6(a, b, c, d, e, f) a "|" JOIN5(b, c, d, e, f)
#define PICK(a, b, c, d, e, f, name, ...) name
#define CHOICES(...)                                                                       \
    .choices = PICK(__VA_ARGS__, JOIN6, JOIN5, JOIN4, JOIN3, JOIN2, JOIN1, )(__VA_ARGS__), \
    .words = (const char *const[])                                                         \
    {                                                                                      \
        __VA_ARGS__, NULL                                                                  \
    }

#endif
