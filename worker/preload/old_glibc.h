/* Lets the library load in a container whose glibc is older than that of the build. The Makefile
 * puts this before each source. glibc 2.34 moved these functions from libdl into libc, and gave
 * them new versions. It still has the first ones. */
#ifndef VIADUCT_PRELOAD_OLD_GLIBC_H
#define VIADUCT_PRELOAD_OLD_GLIBC_H

#ifdef __aarch64__
#define USE_FIRST_VERSION(name) __asm__(".symver " #name ", " #name "@GLIBC_2.17")
#else
#define USE_FIRST_VERSION(name) __asm__(".symver " #name ", " #name "@GLIBC_2.2.5")
#endif

USE_FIRST_VERSION(dlsym);
USE_FIRST_VERSION(dlvsym);
USE_FIRST_VERSION(dlerror);

#endif
