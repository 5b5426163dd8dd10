/* What the images of a program's code and of its configuration files share. */
#ifndef VIADUCT_JOBS_PACK_H
#define VIADUCT_JOBS_PACK_H

#include "lib/base/base.h"
#include "jobs/jobs.h"

#define PACK_FILES_MAX 1000
#define PACK_ENTRIES_MAX 20000 /* that are looked at: a home directory is no project */
#define PACK_NAME_BYTES 240
#define SCRIPT_MARK "viaduct-script-1"
#define COMMAND_MARK "viaduct-command-1" /* the whole image of a command that each site installs */
#define CONFIGURATION_MARK "viaduct-configuration-1"
#define CONFIGURATION_FILE_BYTES (1U << 20)

/* Where a site puts a file of the second image, and what it is. */
enum {
    BESIDE_SCRIPT = 1,
    ABOVE_SCRIPT = 2,
    IN_WORKING_FOLDER = 4,
    /* Likewise, unless the site has that subfolder itself. It may hold the site's own data. */
    IN_NEW_SUBFOLDER = 8,
    IS_MODULE = 16, /* code in the working folder, for which a site's own file is no substitute */
    IS_EXECUTABLE = 32,
};

/* An image is a mark, and then such files. */
struct packed_file {
    char name[PACK_NAME_BYTES];
    uint8_t flags; /* code: whether it is executable; configuration: its places */
    uint32_t size;
    const uint8_t *bytes;
};
size_t pack_bytes(const char *name, size_t size); /* that such a file takes in an image */
void pack_put(struct writer *w, const char *name, uint8_t flags, const void *bytes, size_t size);
/* Reads the next file. False: the image has ended or is damaged, or the name leaves its folder. */
bool pack_get(struct reader *r, struct packed_file *out);
/* Whether the name stays below its folder, and is neither hidden nor that of a folder. */
bool pack_is_safe(const char *name);
/* Writes a received file and its new folders, for their owner alone. Its time lies in a later
 * second than that of the file it replaces. */
int pack_write_file(const char *path, const struct packed_file *f, bool is_executable,
                    struct err *err);
/* Lists the code that `folder` has just received, and names code that the run no longer sends. */
void pack_list_code(struct reader image, const char *folder, FILE *tell);
/* Visits the names in the folder's lists of received files. */
void pack_each_received(const char *folder, void (*visit)(void *arg, const char *name), void *arg);
/* Whether the first part of this relative path is a name such as `conf`. */
bool configuration_is_folder(const char *path);
bool configuration_is_sound(const void *image, size_t size);

/* Returns a reader of the files of that part, behind its mark. */
struct reader version_files(const struct version *v, enum version_part part);
struct version_bytes version_find(const struct version *v, enum version_part part,
                                  const struct packed_file *like);
bool version_bytes_equal(struct version_bytes a, struct version_bytes b); /* and both exist */

#endif
