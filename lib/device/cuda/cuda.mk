# The CUDA plugin. It is built where nvcc is found; `make NVCC=` builds without it.
DEVICE_HEADERS := $(sort $(wildcard lib/device/*.h)) lib/base/err.h lib/base/training/lanes.h lib/base/training/optimizer.h
CFLAGS_FILE_lib/device/gpu := -include $B/device_id.h
$B/device_id.h: $(DEVICE_HEADERS) $(sort $(wildcard lib/device/cuda/*.cu lib/device/cuda/*.cuh))
	@mkdir -p $(@D)
	@echo '#define DEVICE_BUILD_ID "'"$$(cat $^ | sha256sum | cut -c1-32)"'"' >$@
$B/lib/device/gpu.o: $B/device_id.h

ifeq ($(origin NVCC),undefined)
NVCC := $(firstword $(wildcard $(CUDA_HOME:%=%/bin/nvcc) $(addsuffix /nvcc,$(subst :, ,$(PATH))) \
    /usr/local/cuda/bin/nvcc))
endif
ifneq ($(NVCC),)
# nvcc knows where its headers are, also behind a link or a wrapper.
CUDA_CFLAGS := $(addprefix -isystem ,$(shell $(NVCC) --dryrun -x cu -E /dev/null 2>&1 | \
    sed -n 's/^.. INCLUDES="-I\([^"]*\)".*/\1/p'))
CUDA_PROBE := $(shell $(CC) $(CUDA_CFLAGS) $(CPPFLAGS) -E -P lib/device/cuda/probe.h 2>/dev/null | \
    grep -o '^can_build_[a-z]*')
# An old toolkit that happens to be installed must not break the build for CPUs.
ifeq ($(origin NVCC)$(CUDA_PROBE),file)
$(warning building without GPUs: $(NVCC) is older than CUDA 12, or its toolkit lacks cuBLAS)
NVCC :=
endif
endif
# Compute capabilities that get machine code, oldest first. It also runs on later minor versions.
# For newer GPUs the driver compiles the PTX of the first.
ifeq ($(origin CUDA_ARCHS),undefined)
CUDA_KNOWN := $(if $(NVCC),$(shell $(NVCC) --list-gpu-code))
CUDA_ARCHS := 75 80 90 $(filter $(CUDA_KNOWN:sm_%=%),100 120)
endif

.PHONY: cuda
#: cuda           the plugin for NVIDIA GPUs; part of `make` where nvcc is found (NVCC, CUDA_ARCHS)
ifeq ($(NVCC),)
cuda:
	@echo "no nvcc: install the CUDA Toolkit, or set NVCC or CUDA_HOME" >&2; exit 1
else
CUDA_PLUGIN := $B/plugins/viaduct-cuda.so
PLUGINS += $(CUDA_PLUGIN)
all cuda: $(CUDA_PLUGIN)

CUDA_OLDEST := $(firstword $(CUDA_ARCHS))
CUDA_SRC := $(wildcard lib/device/cuda/*.c)
CUDA_IMAGES := $(patsubst lib/device/cuda/%.cu,build/cuda/%.fatbin,$(sort $(wildcard lib/device/cuda/*.cu)))
$(foreach f,$(CUDA_SRC:.c=),$(eval CFLAGS_FILE_$f += $(CUDA_CFLAGS)))
CFLAGS_FILE_lib/device/cuda/row += -include $B/device_id.h
CFLAGS_FILE_lib/device/cuda/driver += -DCUDA_OLDEST_ARCH=$(CUDA_OLDEST)
$B/lib/device/cuda/row.o: $B/device_id.h
$B/lib/device/cuda/driver.o: build/cuda/flags

# As for C, warnings are errors only with the version that CI uses.
NVCC_STRICT := $(if $(filter yes,$(STRICT)),$(shell $(NVCC) --version | grep -q 'release 13\.0,' && \
    echo -Werror all-warnings))
# No fused multiply-add, as on the CPU. No compression: drivers differ in what they decompress, and
# the fake driver reads the PTX. C++20 is the newest that nvcc has. nvcc 13 refuses GCC 16 as its
# host compiler, which here only preprocesses, because a fatbin has no host code.
NVCC_FLAGS := -std=c++20 -I. -fmad=false -Wno-deprecated-gpu-targets --no-compress \
    -allow-unsupported-compiler \
    -arch=compute_$(CUDA_OLDEST) -code=compute_$(CUDA_OLDEST) $(CUDA_ARCHS:%=-code=sm_%)
build/cuda/flags: always
	@mkdir -p $(@D)
	@echo '$(CUDA_CFLAGS) $(NVCC_FLAGS)' | cmp -s - $@ || echo '$(CUDA_CFLAGS) $(NVCC_FLAGS)' >$@
build/cuda/%.fatbin: lib/device/cuda/%.cu build/cuda/flags
	@echo "  NVCC $<"
	@$(NVCC) $(NVCC_FLAGS) $(NVCC_STRICT) -MMD -MP -MF $@.d -fatbin -o $@ $< || \
	    { echo "to build without GPU support: make NVCC=" >&2; exit 1; }
-include $(wildcard $(CUDA_IMAGES:=.d))
build/cuda/images.o: lib/device/cuda/images.sh $(CUDA_IMAGES)
	@bash $^ | $(CC) -x assembler -c -o $@ -

# NVIDIA's libraries are not linked: the plugin opens each one when it needs it.
CUDA_OBJ := $(CUDA_SRC:%.c=$B/%.o) build/cuda/images.o $B/lib/device.a $B/lib/optim.a $B/lib/base.a
$(CUDA_PLUGIN): $(CUDA_OBJ)
	@echo "  LD $@"
	@mkdir -p $(@D) && $(CC) $(ALL_LDFLAGS) -shared -Wl,-z,defs,--gc-sections -o $@ $^ $(LIBS)
endif
