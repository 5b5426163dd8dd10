/* What the images of a program's code and of its configuration files share. */
#ifndef VIADUCT_JOBS_PACK_H
#define VIADUCT_JOBS_PACK_H

#include "base/base.h"
#include "jobs/jobs.h"

#define PACK_FILES_MAX 1000
#define PACK_ENTRIES_MAX 20000 /* that are looked at: a home directory is no project */
#define PACK_DEPTH_MAX 8
#define PACK_NAME_BYTES 240
#define CONFIGURATION_MARK "viaduct-configuration-1"
#define CONFIGURATION_FILE_BYTES (1U << 20)

/* Where a site puts a configuration file. */
enum {
    BESIDE_SCRIPT = 1,
    ABOVE_SCRIPT = 2,
    IN_WORKING_FOLDER = 4,
    /* Likewise, unless the site has that subfolder itself. It may hold the site's own data. */
    IN_NEW_SUBFOLDER = 8,
};

/* An image is a mark, and then such files. */
struct packed_file {
    char name[PACK_NAME_BYTES];
    uint8_t flags; /* code: whether it is executable; configuration: its places */
    uint32_t size;
    const uint8_t *bytes;
};
void pack_put(struct writer *w, const char *name, uint8_t flags, const void *bytes, size_t size);
/* False: the image has ended or is damaged, or the name leads out of its folder. */
bool pack_get(struct reader *r, struct packed_file *out);
/* Whether the name stays below its folder, and is neither hidden nor that of a folder. */
bool pack_is_safe(const char *name);
/* Writes a received file. Its time lies in a later second than that of the file it replaces. */
int pack_write_file(const char *path, const struct packed_file *f, struct err *err);
/* Lists the code that `folder` has just received, and names code that the run no longer sends. */
void pack_list_code(struct reader image, const char *folder, FILE *tell);
/* Folders of installed packages, and of runs. */
bool pack_is_foreign(const char *folder, const char *name);
/* Whether the first part of this relative path is a name such as `conf`. */
bool configuration_is_folder(const char *path);
bool configuration_is_sound(const void *image, size_t size);

/* The files of that part, behind its mark. */
struct reader version_files(const struct version *v, enum version_part part);
struct version_bytes version_find(const struct version *v, enum version_part part,
                                  const struct packed_file *like);
bool version_bytes_equal(struct version_bytes a, struct version_bytes b); /* and both exist */

#endif
