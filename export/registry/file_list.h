/* The files below a folder, with their hashes. Memory does not grow with the size of a file. */
#ifndef VIADUCT_EXPORT_FILE_LIST_H
#define VIADUCT_EXPORT_FILE_LIST_H

#include <stdint.h>

#include "lib/base/checksum.h"
#include "export/page.h"

#define FILE_LIST_MAX 4096
#define FILE_NAME_BYTES 256

struct listed_file {
    char name[FILE_NAME_BYTES]; /* "evaluation/text.txt" */
    char sha256[SHA256_HEX];
    int64_t bytes;
};
/* Sorted by name. Free it with free(). */
struct file_list {
    unsigned count;
    struct listed_file file[FILE_LIST_MAX];
};
struct file_list *file_list_new(void);

/* Sets the list to the names below dir, except `skip` (a file or folder; may be NULL). Anything but
 * folders and regular files is an error, and so is a name that `sha256sum` would escape. */
int file_list_read(struct file_list *list, const char *dir, const char *skip, struct err *err);
void file_list_sort(struct file_list *list);
int file_list_hash(struct file_list *list, const char *dir, struct err *err);
/* Hashes one more file. */
int file_list_add(struct file_list *list, const char *dir, const char *name, struct err *err);
/* The text of `sha256sum`, without the folder `skip`. */
void file_list_print(const struct file_list *list, const char *skip, struct page *p);
/* One hash for all files outside `skip`: that of the only file, or else that of their text. */
void file_list_sha256(const struct file_list *list, const char *skip, char out[SHA256_HEX]);

/* Copies a file and syncs the copy. `to` must not exist. */
int file_copy(const char *from, const char *to, struct err *err);

#endif
