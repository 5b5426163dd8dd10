/* The files that Viaduct writes at a joined site, where a person may edit them. Part of jobs.h. */
#ifndef VIADUCT_JOBS_SITE_FILES_H
#define VIADUCT_JOBS_SITE_FILES_H

#include <stdio.h>

#include "lib/base/err.h"

struct job_worker;

/* ---- configuration_place.c: the program's code and configuration files ---- */
/* Writes the received configuration files to their places. dir: the site's folder. `tell` gets a
 * line for each file of which the site keeps its own. */
int configuration_place(const void *image, size_t size, const char *dir,
                        const struct job_worker *worker, FILE *tell, struct err *err);
/* Refuses a module in the site's working folder that is not the one its ranks have imported. */
int configuration_check_modules(const char *dir, const char *working_folder, struct err *err);
/* Whether that file of the folder is still as Viaduct has written it. */
bool pack_is_received(const char *folder, const char *name, bool is_code);
/* Whether Viaduct has ever written into that subfolder. */
bool pack_has_received_in(const char *folder, const char *subfolder, bool is_code);

/* ---- site_spec.c: spec.yaml ---- */
/* Notes the site's spec as unedited. A text counts as edited unless it was noted, or job_store()
 * has written it over such a text. */
int site_spec_note(const char *dir, struct err *err);
bool site_spec_is_unedited(const char *dir);
/* Copies an edited spec into DIR/state/set-aside before a token replaces it, and says so. */
int site_spec_set_aside(const char *dir, FILE *tell, struct err *err);

#endif
