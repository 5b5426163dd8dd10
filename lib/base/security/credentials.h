/* Tells a file that seems to hold a password or a key. Any text is valid input. No I/O. */
#ifndef VIADUCT_BASE_SECURITY_CREDENTIALS_H
#define VIADUCT_BASE_SECURITY_CREDENTIALS_H

/* A job spec counts too, because it may hold the secrets of another run. */
bool secrets_in_text(const char *text, bool is_python);
/* path: relative. A hidden folder on its way counts too. */
bool secrets_in_name(const char *path);

#endif
