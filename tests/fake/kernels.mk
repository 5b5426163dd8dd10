# Tests of the kernel tests and of nvcc's output, and the programs of bench/gpu.sh.
GPU_BENCHES := $(patsubst %.c,$B/%,$(wildcard tests/gpu/*_bench.c))
$(GPU_BENCHES): $B/%: $B/%.o $(CLOSURE_client:%=$B/lib/%.a)
	@$(CC) $(ALL_LDFLAGS) -o $@ $< -Wl,--start-group $(filter %.a,$^) -Wl,--end-group $(LIBS)

# A second fake driver, with the kernels that mutants.py writes. An index outside a local array
# traps, so that no mutant depends on the layout of the stack.
MUTANT_OBJ := $(patsubst %.cu,$B/mutants/%.o,$(wildcard lib/device/cuda/*.cu))
$B/mutants/written: tests/fake/mutants.py $(wildcard lib/device/cuda/*.cu lib/device/cuda/*.cuh)
	@mkdir -p $(@D)/lib/device/cuda && python3 $< $(@D)/lib/device/cuda && touch $@
$(MUTANT_OBJ): %.o: $B/mutants/written
	@echo "  CXX $*.cu"
	@$(CXX) -I$B/mutants $(SIMT_CXXFLAGS) -O1 -g0 -w -fsanitize=bounds \
	    -fsanitize-undefined-trap-on-error -MMD -MP -c -o $@ $*.cu
$B/mutants/libcuda.so.1: $(FAKE_SRC_driver:%.c=$B/%.o) $(SIMT_LAYER) $(MUTANT_OBJ) $B/lib/base.a
	@$(CC) $(ALL_LDFLAGS) -shared -Wl,-z,defs,-Bsymbolic,-soname,$(@F) -o $@ $^ $(LIBS)

KERNEL_CHECKS := $B/tests/fake/simt_test \
    $(if $(CUDA_FAKES),tests/fake/ptx.sh tests/fake/mutants.py)
KERNEL_PROGRAMS := $B/tests/fake/simt_test \
    $(if $(CUDA_FAKES),fakes $(GPU_TESTS) $B/mutants/libcuda.so.1)
test-programs: $(if $(filter release,$(MODE)),$(KERNEL_PROGRAMS) $(GPU_BENCHES))
.PHONY: kernel-mutants
#: kernel-mutants breaks each index and barrier of the CUDA kernels and expects a test to fail
kernel-mutants: $(KERNEL_PROGRAMS)
	@tests/run.sh $(KERNEL_CHECKS)
