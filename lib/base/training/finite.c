#include "lib/base/training/finite.h"

#include <inttypes.h>
#include <regex.h>
#include <stdio.h>
#include <string.h>

#include "lib/base/base.h"

enum { NAME_BYTES = 160 }; /* export/registry/registry.h limits the whole warning */

static bool is_parameter(const char *name)
{
    regex_t expression;
    CHECK(regcomp(&expression, FINITE_PARAMETER, REG_EXTENDED | REG_NOSUB) == 0);
    const bool matches = regexec(&expression, name, 0, NULL, 0) == 0;
    regfree(&expression);
    return matches;
}

/* Returns as much of a name's end as a warning has room for, in whole letters of UTF-8. */
static const char *end_of(const char *name)
{
    const char *end = name + strlen(name) - MIN(strlen(name), (size_t)NAME_BYTES);
    while ((*end & 0xC0) == 0x80)
        end++;
    return end;
}

static uint64_t not_finite(const struct finite_tensor *t)
{
    return t->nan + t->plus_infinity + t->minus_infinity;
}

bool finite_is_broken(const struct finite_tensor *t)
{
    const char *dot = strrchr(t->name, '.'), *key = dot ? dot + 1 : t->name;
    if (!not_finite(t))
        return false;
    if (t->has_diverged && t->nan)
        return true;
    /* PyTorch's norm layers count their batches. Other buffers may be masks or placeholders. */
    if (t->has_counter && (strcmp(key, "running_mean") == 0 || strcmp(key, "running_var") == 0))
        return true;
    const bool is_trained = t->is_trained || is_parameter(t->name);
    if (not_finite(t) == t->total)
        return strcmp(key, "weight") == 0 || (is_trained && t->nan);
    /* An embedding may have a row for padding, which a normalization has turned into NaN. */
    return is_trained && t->nan > t->total / MAX(t->rows, 1);
}

const struct finite_tensor *finite_diverged(const struct finite_tensor *all, size_t count)
{
    const struct finite_tensor *worst = NULL;
    uint64_t tensors_with_nan = 0, nan = 0, total = 0;
    for (size_t i = 0; i < count; i++) {
        tensors_with_nan += all[i].nan > 0;
        nan += all[i].nan;
        total += all[i].total;
        worst = !worst || all[i].nan > worst->nan ? &all[i] : worst;
    }
    /* One placeholder may be larger than the model, and small ones may outnumber its tensors. */
    return 2 * tensors_with_nan > count && 2 * nan > total ? worst : NULL;
}

void finite_warning(const struct finite_tensor *all, size_t count,
                    char out[static FINITE_WARNING_BYTES])
{
    const struct finite_tensor *worst = NULL;
    bool worst_is_parameter = false;
    size_t doubtful_count = 0;
    for (size_t i = 0; i < count; i++) {
        const struct finite_tensor *t = &all[i];
        /* Masks use minus infinity, and a buffer for a minimum begins with plus infinity. */
        const bool in_parameter = (t->nan || t->plus_infinity) && is_parameter(t->name);
        if (!t->nan && !in_parameter)
            continue;
        doubtful_count++;
        if (!worst || (in_parameter == worst_is_parameter ? t->nan > worst->nan : in_parameter)) {
            worst = t;
            worst_is_parameter = in_parameter;
        }
    }
    out[0] = '\0';
    if (!worst)
        return;
    char others[64] = "";
    if (doubtful_count > 1)
        (void)snprintf(others, sizeof others, " In all, %zu tensors have such values.",
                       doubtful_count);
    (void)snprintf(out, FINITE_WARNING_BYTES,
                   "The saved tensor '%s' has NaN or infinity in %" PRIu64 " of %" PRIu64
                   " numbers.%s Unless these values are placeholders, the model is broken.",
                   end_of(worst->name), not_finite(worst), worst->total, others);
}
