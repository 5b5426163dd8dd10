/* base: what every other folder stands on; libc, pthread, xxhash, PCRE2, libunistring and
 * libcrypto only. This is the umbrella header; each part stands alone in its own header. */
#ifndef VIADUCT_BASE_BASE_H
#define VIADUCT_BASE_BASE_H

#include "base/arena.h"
#include "base/checksum.h"
#include "base/cursor.h"
#include "base/err.h"
#include "base/failpoint.h"
#include "base/file_kind.h"
#include "base/fs.h"
#include "base/host.h"
#include "base/lanes.h"
#include "base/layout.h"
#include "base/log.h"
#include "base/philox.h"
#include "base/process.h"
#include "base/protobuf.h"
#include "base/rundir.h"
#include "base/shm.h"

#define VIADUCT_VERSION "0.6.0"
#define VIADUCT_DATE "2026-11-27" /* of its man pages */

#define ARRAY_LEN(a) (sizeof(a) / sizeof((a)[0]))
#define MIN(a, b) ((a) < (b) ? (a) : (b))
#define MAX(a, b) ((a) > (b) ? (a) : (b))

#endif
