/* The calls of libc that print strings. The linker's --wrap sends NAME to __wrap_NAME, and
 * __real_NAME to libc. The compiler turns some printf into puts or fputs, and _FORTIFY_SOURCE turns
 * the others into __NAME_chk. */
#include <stdarg.h>
#include <stdio.h>

#include "lib/base/text/console.h"

/* NOLINTBEGIN(*-reserved-identifier,cert-dcl*,*-macro-parentheses,*-identifier-naming) */
int __real_vfprintf(FILE *out, const char *format, va_list arguments);
int __real___vfprintf_chk(FILE *out, int checks, const char *format, va_list arguments);
int __real_fputs(const char *text, FILE *out);

static int print(FILE *out, int checks, const char *format, va_list arguments)
{
    if (console_guards(out))
        return console_print(out, format, arguments);
    return checks ? __real___vfprintf_chk(out, checks, format, arguments)
                  : __real_vfprintf(out, format, arguments);
}

#define WRAP(name, parameters, call) \
    int __wrap_##name parameters;    \
    int __wrap_##name parameters     \
    {                                \
        return call;                 \
    }

#define WRAP_VARIADIC(name, parameters, out, checks)          \
    int __wrap_##name parameters;                             \
    int __wrap_##name parameters                              \
    {                                                         \
        va_list arguments;                                    \
        va_start(arguments, format);                          \
        const int rc = print(out, checks, format, arguments); \
        va_end(arguments);                                    \
        return rc;                                            \
    }

/* clang-format off */
WRAP_VARIADIC(printf, (const char *format, ...), stdout, 0)
WRAP_VARIADIC(fprintf, (FILE *out, const char *format, ...), out, 0)
WRAP_VARIADIC(__printf_chk, (int checks, const char *format, ...), stdout, checks)
WRAP_VARIADIC(__fprintf_chk, (FILE *out, int checks, const char *format, ...), out, checks)
WRAP(vprintf, (const char *format, va_list list), print(stdout, 0, format, list))
WRAP(vfprintf, (FILE *out, const char *format, va_list list), print(out, 0, format, list))
WRAP(__vprintf_chk, (int checks, const char *format, va_list list),
     print(stdout, checks, format, list))
WRAP(__vfprintf_chk, (FILE *out, int checks, const char *format, va_list list),
     print(out, checks, format, list))
WRAP(puts, (const char *text), __wrap_printf("%s\n", text))
WRAP(fputs, (const char *text, FILE *out),
     console_guards(out) ? __wrap_fprintf(out, "%s", text) : __real_fputs(text, out))
/* clang-format on */
/* NOLINTEND(*-reserved-identifier,cert-dcl*,*-macro-parentheses,*-identifier-naming) */
