# The execution layer, and the CUDA kernels compiled for the host. This needs no nvcc.
# ASan cannot follow the layer's stacks; the layer checks bounds itself. UBSan stays on. TSan sees
# the memory accesses of kernels, but keeps no call stack for them.
SIMT_FLAGS_asan := -fno-sanitize=address $(LINES_ONLY)
SIMT_FLAGS_tsan := --param=tsan-instrument-func-entry-exit=0 $(LINES_ONLY)
# Kernels read thread-local state all the time. By default each read would call the dynamic linker.
SIMT_TLS := -mtls-dialect=gnu2
CFLAGS_FILE_tests/fake/simt := -fno-sanitize=address,thread -fcf-protection=none $(SIMT_TLS)
CFLAGS_FILE_tests/fake/simt_global := -O2 -fno-sanitize=address,thread $(SIMT_TLS)
SIMT_CXXFLAGS := -x c++ -std=c++20 -I. -fPIC -fvisibility=hidden -ffp-contract=off -fno-math-errno \
    -fno-strict-aliasing -fno-exceptions -fno-rtti -Wall -Wextra -Werror -Wshadow \
    -Wno-unknown-pragmas $(SIMT_TLS) $(CFLAGS_$(MODE)) $(SIMT_FLAGS_$(MODE))
SIMT_LAYER := $B/tests/fake/simt.o $B/tests/fake/simt_global.o
SIMT_OBJ := $(SIMT_LAYER) $(patsubst %.cu,$B/simt/%.o,$(wildcard lib/device/cuda/*.cu))

$B/simt/%.o: %.cu
	@mkdir -p $(@D)
	@echo "  CXX $<"
	@$(CXX) $(SIMT_CXXFLAGS) -MMD -MP -c -o $@ $<

$B/tests/fake/simt_test: $B/simt/tests/fake/simt_test.o $(SIMT_LAYER)
	@$(CC) $(ALL_LDFLAGS) -o $@ $^ -lpthread
