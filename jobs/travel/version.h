/* A version of an unchanged program as one image: its spec, its private values, and the images of
 * its code and its configuration files. A folder holds it under the names of a run directory. */
#ifndef VIADUCT_JOBS_VERSION_H
#define VIADUCT_JOBS_VERSION_H

#include <stddef.h>
#include <stdint.h>
#include <stdio.h>

#include "lib/base/err.h"

enum version_part {
    PART_SPEC,
    PART_SECRETS,
    PART_BACK, /* a request of `--resume --from` to the sites of a hub */
    PART_CODE,
    PART_CONFIGURATION,
    VERSION_PARTS
};
#define VERSION_BACK_FILE "state/asked-back"
#define VERSION_HELD_FILE "state/version-held" /* the image of the version that a joined site has */
#define VERSION_SCRATCH_DIR "state/version-scratch"
#define VERSION_IMAGE_BYTES (21U << 20)

struct version { /* zeroed: none */
    uint8_t *image;
    size_t size;
    struct version_bytes {
        const uint8_t *data; /* inside the image */
        uint32_t size;
    } part[VERSION_PARTS];
};
void version_free(struct version *v);
/* Copies the image. ERR_CORRUPT: it is damaged, or a name in it leads out of its folder. */
int version_decode(const void *image, size_t size, struct version *out, struct err *err);
uint64_t version_id(const struct version *v); /* at least 2 */

struct job;
struct job_worker;
struct job_spec;
/* Takes the snapshot: stores `job` and its files, as they are now, in that folder. */
int version_store(const struct job *job, const char *dir, struct err *err);
/* Writes one part into its file. An empty part removes the file. */
int version_write_part(const char *dir, enum version_part part, const void *data, size_t size,
                       struct err *err);
/* Reads a version: the program's files from files_dir, and the other parts from spec_dir. */
int version_read(const char *spec_dir, const char *files_dir, struct version *out, struct err *err);
/* Loads its spec through the folder `scratch`. The caller calls job_fini in every case. */
int version_load(const struct version *v, const char *scratch, const char *const *overrides,
                 unsigned override_count, struct job *job, struct err *err);

struct version_change {
    const char *name;
    bool is_code;
    unsigned places;                    /* of a configuration file */
    struct version_bytes before, after; /* data NULL: that version lacks the file */
};
typedef void version_visitor(void *arg, const struct version_change *c);
/* Visits each file that differs, and returns their number. visit may be NULL. */
unsigned version_compare(const struct version *before, const struct version *after,
                         version_visitor *visit, void *arg);

/* version_imported.c: visits each module that the ranks of the version in `dir` have imported from
 * outside its snapshot, and that has changed since. Its name is its whole path. */
unsigned version_compare_imported(const char *dir, version_visitor *visit, void *arg);

/* ---- at a joined site with the folder `dir` (version_place.c) ---- */
/* Writes the code of `after` into DIR/script, except over files that were edited there. */
int version_place_code(const struct version *before, const struct version *after, const char *dir,
                       struct err *err);
/* Moves the received files that `after` lacks into DIR/state/set-aside, except edited ones. */
int version_set_aside(const struct version *before, const struct version *after, const char *dir,
                      const char *working_folder, struct err *err);
/* Prints ", PATH" for each file of the site that would stay, although it has changed or is gone. */
void version_print_hidden(const struct version *before, const struct version *after,
                          const char *dir, const struct job_worker *own, FILE *out);

/* version_edits.c: prints "key=value" and a NUL for each key of `own` that is neither as in `given`
 * nor as in `next`. They are overrides of `next`, and may hold secrets. */
int version_print_edits(const struct job *given, const struct job *own, const struct job *next,
                        FILE *out, struct err *err);
/* private.c: hides each value that `earlier` hides. An override has lost that mark. */
void version_keep_private(struct job *job, const struct job *earlier);

#endif
