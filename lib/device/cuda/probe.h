/* cuda.mk preprocesses this file to learn what the installed toolkit can build. */
#include <cuda.h>
#if __has_include(<cudnn_version.h>)
#include <cudnn_version.h>
#endif

#if CUDA_VERSION >= 12000 && __has_include(<cublasLt.h>)
can_build_plugin;
/* The fakes of the tests have the sonames of these versions. */
#if CUDA_VERSION / 1000 == 13 && CUDNN_MAJOR == 9 && __has_include(<nccl.h>)
can_build_fakes;
#endif
#endif
