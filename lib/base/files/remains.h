/* If a host deletes a file that it has open, NFS keeps the file as .nfsXXXX until it is closed.
 * Such remains cannot be deleted, and neither can their folder. For fresh_calls.c. */
#ifndef VIADUCT_BASE_REMAINS_H
#define VIADUCT_BASE_REMAINS_H

bool remains_is_name(const char *path);
/* Frees the name of a folder that holds only remains, by giving it a hidden one. Also removes those
 * beside it that have become empty. Keeps errno. */
bool remains_put_aside(const char *folder);

#endif
