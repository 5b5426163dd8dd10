/* Tells a file that seems to hold a password or a key. Any text is valid input. No I/O. */
#ifndef VIADUCT_BASE_SECURITY_CREDENTIALS_H
#define VIADUCT_BASE_SECURITY_CREDENTIALS_H

/* Whether a text seems to hold a secret. A job spec counts too: it may hold another run's. */
bool secrets_in_text(const char *text, bool is_python);
/* Whether a relative path suggests a secret. A hidden folder on its way counts too. */
bool secrets_in_name(const char *path);

#endif
