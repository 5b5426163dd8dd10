# Fakes of NVIDIA's libraries, and the tests that run on them or on a real GPU.

# A sanitizer's report needs only line numbers. Full debug information takes a quarter of the time
# to compile, so only the release build has it.
LINES_ONLY := $(if $(filter-out release,$(MODE)),-g1)
$B/tests/gpu/%.o $B/tests/fake/%.o: ALL_CFLAGS += $(LINES_ONLY)
include tests/fake/simt.mk

GPU_TESTS := $(patsubst %.c,$B/%,$(wildcard tests/gpu/*_test.c))
# Tests of failures, which only the fakes can produce.
FAKE_TESTS := $(patsubst %.c,$B/%,$(wildcard tests/fake/*_test.c))
$(GPU_TESTS) $(FAKE_TESTS): $B/%: $B/%.o $(CLOSURE_worker:%=$B/lib/%.a)
	@$(CC) $(ALL_LDFLAGS) -o $@ $(filter %.o,$^) -Wl,--start-group $(filter %.a,$^) \
	    -Wl,--end-group $(LIBS) -lcmocka
# PROGRAM.fake is a script that runs PROGRAM on the fakes.
ON_FAKES := $(addsuffix .fake,$(GPU_TESTS) $(FAKE_TESTS))
.PHONY: fakes unit-gpu
#: unit-gpu       the tests of GPU code, on a fake driver (`make fakes` only builds the fakes)
unit-gpu: $(ON_FAKES)
	@tests/run.sh $^

# It reaches the run through libviaduct.so, and has its own GPU memory from device/.
test-programs: $(if $(filter release,$(MODE)),$B/tests/e2e/gpu_trainer)
$B/tests/e2e/gpu_trainer: $B/tests/e2e/gpu_trainer.o $(LIBVIADUCT) \
    $(addprefix $B/lib/,device.a optim.a base.a) | fakes
	@$(CC) $(ALL_LDFLAGS) -o $@ $^ -Wl,-rpath,"$(abspath $(dir $(LIBVIADUCT)))" $(LIBS)

CUDA_FAKES := $(filter can_build_fakes,$(CUDA_PROBE))
ifeq ($(CUDA_FAKES),)
$(ON_FAKES): always
	@mkdir -p $(@D) && printf '#!/bin/sh\necho "ok 1 # SKIP %s"\necho 1..1\n' \
	    'needs nvcc 13 and the headers of cuDNN 9 and NCCL' >$@ && chmod +x $@
else
$(ON_FAKES): %.fake: % fakes
	@printf '#!/bin/sh\nexport %s\nexport %s\nexec "%s" "$$@"\n' \
	    'VIADUCT_CUDA_LIBRARIES="$(CURDIR)/$B/fake"' 'VIADUCT_PLUGINS="$(CURDIR)/$B/plugins"' \
	    '$(CURDIR)/$<' >$@ && chmod +x $@
fakes: $(CUDA_PLUGIN)

# NVIDIA's own stub shows that the real driver has every symbol that the plugin looks up.
CUDA_STUB := $(firstword $(wildcard $(lastword $(CUDA_CFLAGS))/../lib*/stubs/libcuda.so))
fakes: $(if $(CUDA_STUB),$B/fake/stub/libcuda.so.1)
$B/fake/stub/libcuda.so.1:
	@mkdir -p $(@D) && ln -sf $(CUDA_STUB) $@

# $1: how the names of the sources begin; $2: the soname; $3: what else it links; $4: flags.
# As the real NCCL does, the fake calls its own functions through the dynamic linker.
OWN_CALLS := -Wl,-Bsymbolic
CFLAGS_FILE_tests/fake/nccl += -fsemantic-interposition
define FAKE_LIBRARY
FAKE_SRC_$1 := $$(filter-out %_test.c,$$(wildcard tests/fake/$1*.c))
$$(foreach f,$$(FAKE_SRC_$1:.c=),$$(eval CFLAGS_FILE_$$f += $$(CUDA_CFLAGS)))
fakes: $$(if $$(FAKE_SRC_$1),$B/fake/$2)
$B/fake/$2: $$(FAKE_SRC_$1:%.c=$B/%.o) $3 $B/lib/base.a
	@echo "  LD $$@"
	@mkdir -p $$(@D) && $$(CC) $$(ALL_LDFLAGS) -shared -Wl,-z,defs,-soname,$2 $4 \
	    -Wl,-rpath,'$$$$ORIGIN' -o $$@ $$^ $$(LIBS)
endef
$(eval $(call FAKE_LIBRARY,driver,libcuda.so.1,$(SIMT_OBJ),$(OWN_CALLS)))
$(eval $(call FAKE_LIBRARY,nccl,libnccl.so.2,$B/fake/libcuda.so.1))
$(eval $(call FAKE_LIBRARY,cublasLt,libcublasLt.so.13,$B/fake/libcuda.so.1,$(OWN_CALLS)))
$(eval $(call FAKE_LIBRARY,cudnn,libcudnn.so.9,$B/fake/libcuda.so.1,$(OWN_CALLS)))
CFLAGS_FILE_tests/fake/real_libraries_test += $(CUDA_CFLAGS)
$B/tests/fake/real_libraries_test: $B/lib/device/cuda/cublas.o $B/lib/device/cuda/cudnn.o
endif
