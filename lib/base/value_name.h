/* The names of the values that a program logs. */
#ifndef VIADUCT_BASE_VALUE_NAME_H
#define VIADUCT_BASE_VALUE_NAME_H

#define VALUE_NAME_BYTES 64

/* Whether a name has, of ASCII, only letters, digits and "_./-", and no control character or line
 * break of Unicode. So the name stands in JSON, labels and terminals as it is. */
bool value_name_is_sound(const char *name);
bool value_name_is_ascii(const char *name);    /* and sound */
bool value_name_is_reserved(const char *name); /* for Viaduct's own values */

#endif
