/* base: what every other folder stands on; libc, pthread, xxhash, PCRE2, libunistring and
 * libcrypto only. This is the umbrella header; each part stands alone in its own header. */
#ifndef VIADUCT_BASE_BASE_H
#define VIADUCT_BASE_BASE_H

#include "lib/base/arena.h"
#include "lib/base/checksum.h"
#include "lib/base/cursor.h"
#include "lib/base/err.h"
#include "lib/base/failpoint.h"
#include "lib/base/files/file_kind.h"
#include "lib/base/files/fs.h"
#include "lib/base/host.h"
#include "lib/base/training/lanes.h"
#include "lib/base/training/layout.h"
#include "lib/base/log.h"
#include "lib/base/training/philox.h"
#include "lib/base/process.h"
#include "lib/base/protobuf.h"
#include "lib/base/rundir/rundir.h"
#include "lib/base/rundir/shm.h"

#define VIADUCT_VERSION "0.6.0"
#define VIADUCT_DATE "2026-11-27" /* of its man pages */

#define ARRAY_LEN(a) (sizeof(a) / sizeof((a)[0]))
#define MIN(a, b) ((a) < (b) ? (a) : (b))
#define MAX(a, b) ((a) > (b) ? (a) : (b))

#endif
