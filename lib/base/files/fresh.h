/* A lookup of a path sees what other hosts have done before it. NFS remembers for up to a minute
 * which file a name leads to, or that it leads to none, but it checks that when a folder is opened.
 *
 * Callers need nothing from here: the linker sends Viaduct's own calls of open, fopen, stat and the
 * like through fresh_calls.c (FRESH_CALLS in the Makefile). */
#ifndef VIADUCT_BASE_FRESH_H
#define VIADUCT_BASE_FRESH_H

/* How often a file is read that another host replaces between the open and the read (ESTALE). */
#define FRESH_ATTEMPTS 20

/* Opens each folder on the way to `path` that lies on a file system with such a cache. Returns
 * whether the last one does. Keeps errno. */
bool fresh_names(const char *path);
/* Does as fresh_names, and also renews the cached size and times of `path`. */
void fresh_attributes(const char *path);

#endif
