/* The files of this folder get jansson from here. */
#ifndef VIADUCT_RUN_JSON_H
#define VIADUCT_RUN_JSON_H

#include <jansson.h>

#endif
