/* Numbers that the headers of Linux 4.18 (RHEL 8) lack. They are the same on x86-64 and aarch64.
 * Each caller copes with a kernel that refuses them. */
#ifndef VIADUCT_BASE_LINUX_ABI_H
#define VIADUCT_BASE_LINUX_ABI_H

#include <sys/mman.h>
#include <sys/syscall.h>

#ifndef MADV_POPULATE_WRITE
#define MADV_POPULATE_WRITE 23
#endif
#ifndef SYS_pidfd_send_signal
#define SYS_pidfd_send_signal 424
#endif
#ifndef SYS_pidfd_open
#define SYS_pidfd_open 434
#endif
#ifndef SYS_close_range
#define SYS_close_range 436
#endif

#endif
