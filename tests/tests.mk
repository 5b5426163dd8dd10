# The tests: their programs, and the targets that run them.

# Of the Python package: what needs no torch.
PYTHON_UNITS := $(wildcard tests/unit/python/*_test.py)
.PHONY: unit-python
unit-python: $(LIBVIADUCT)
	@tests/run.sh $(PYTHON_UNITS)

#: unit           unit tests of every folder (unit-FOLDER: of one)
unit: $(foreach f,$(FOLDERS),$(UNIT_$f)) $(LIBVIADUCT)
	@tests/run.sh $(filter-out $(LIBVIADUCT),$^) $(PYTHON_UNITS)

#: lint           lint-new, then layout, include rules and prose
lint: lint-new
	@bash tests/lint.sh
#: lint-new       ruff, mypy, shellcheck and clang-tidy on the files added after 833f3ff
lint-new:
	+@bash tests/lint_new.sh
.PHONY: lint-new

# tidy/FILE runs clang-tidy on one file. Warnings of the compiler are left to the build.
TIDY = clang-tidy-14 --quiet $* -- -w -fno-caret-diagnostics $(CUDA_CFLAGS)
TIDY_C = -x c $(filter -std% -D% -I%,$(ALL_CFLAGS)) -idirafter client $(CFLAGS_FILE_$(basename $*))
TIDY_KERNEL = -x c++ -std=c++17 -I.
tidy/%: $B/build_id.h $B/device_id.h $B/commit.h always
	@$(TIDY) $(if $(filter %.cu %.cuh,$*),$(TIDY_KERNEL),$(TIDY_C))

# ---- oracles: small drivers linked with everything the program has ----
ORACLE := $(patsubst tests/oracle/%.c,$B/tests/oracle/%,$(wildcard tests/oracle/*.c))
$(ORACLE): $B/%: $B/%.o $(foreach f,$(CLOSURE_cli),$(if $(filter-out cli,$f),$B/lib/$f.a))
	@mkdir -p $(@D) && $(CC) $(ALL_LDFLAGS) -o $@ $< -Wl,--start-group $(filter %.a,$^) -Wl,--end-group $(LIBS)

# ---- drivers of end-to-end tests ----
E2E_DRIVERS := $B/tests/e2e/coll_driver $B/tests/e2e/impostor $B/tests/e2e/tracer
$(E2E_DRIVERS): $B/%: $B/%.o $(foreach f,$(CLOSURE_collectives),$B/lib/$f.a)
	@mkdir -p $(@D) && $(CC) $(ALL_LDFLAGS) -o $@ $< -Wl,--start-group $(filter %.a,$^) -Wl,--end-group $(LIBS)

TRAINERS := $B/tests/e2e/own_trainer $B/tests/e2e/tuned_trainer $B/tests/e2e/large_trainer $B/tests/e2e/frozen_trainer $B/tests/e2e/split_trainer
$(TRAINERS): $B/%: $B/%.o $(LIBVIADUCT)
	@mkdir -p $(@D) && $(CC) $(ALL_LDFLAGS) -o $@ $< -Wl,-rpath,'$$ORIGIN/../../../..' -L$(dir $(LIBVIADUCT)) -lviaduct -lm

# Long ones first. They share one environment, so it is installed before them; without it they skip.
ORACLE_TESTS := parallel pytorch examples scripts pytorch_local pytorch_gpu int8 pytorch_binding \
    gpu_script gpu_bench manual_pytorch pytorch_trainer init_torch pytorch_staging parity \
    optimizers ckpt_h5py convert onnx triton grafana tensorboard
ORACLE_JOBS ?= 2
#: oracle         compares with PyTorch, ONNX Runtime, Triton, TensorBoard and Grafana's types (installs them into build/)
oracle: $(ORACLE) bundle fakes $B/tests/unit/optim/pytorch_test
	@bash tests/oracle/venv.sh || true
	@TEST_JOBS=$(ORACLE_JOBS) tests/run.sh $(ORACLE_TESTS:%=tests/oracle/%.sh)

# ---- fuzzing: clang's libFuzzer with ASan and UBSan ----
FUZZ_SRC := $(wildcard base/*.c) net/msg.c net/decision.c ckpt/manifest.c $(wildcard jobs/*.c data/*.c model/*.c) slurm/allocation.c export/registry_card.c
FUZZERS := $(patsubst tests/fuzz/%_fuzz.c,build/fuzz/%,$(wildcard tests/fuzz/*_fuzz.c))
FUZZ_FLAGS := -g -O1 -fsanitize=address,undefined -fno-sanitize-recover=undefined
FUZZ_SECONDS ?= 5
build/fuzz/obj/%.o: %.c
	@mkdir -p $(@D)
	@echo "  CLANG $<"
	@clang -std=c11 -D_GNU_SOURCE -I. $(FUZZ_FLAGS) -fsanitize=fuzzer-no-link $(PKG_CFLAGS) -MMD -MP -c -o $@ $<
build/fuzz/obj/all.a: $(FUZZ_SRC:%.c=build/fuzz/obj/%.o)
	@rm -f $@ && ar rcsD $@ $^
build/fuzz/%: build/fuzz/obj/tests/fuzz/%_fuzz.o build/fuzz/obj/all.a
	@clang $(FUZZ_FLAGS) -fsanitize=fuzzer -o $@ $^ -lxxhash -lcrypto -lyaml -lz -ljansson -lm -lpthread

#: fuzz           builds the fuzz targets (clang)
fuzz: $(FUZZERS)
#: fuzz-smoke     runs each fuzz target for FUZZ_SECONDS
fuzz-smoke: $(FUZZERS)
	@tests/run.sh tests/fuzz/smoke.sh

-include tests/sim/sim.mk
include tests/fake/cuda.mk
include tests/fake/kernels.mk
include tests/fake/verbs.mk
SIM_TESTS := build/release/tests/sim/model/model build/release/tests/sim/sim tests/sim/rules.sh
SIM_PROGRAMS := $B/tests/sim/model/model $B/tests/sim/sim $(RULES_PROGRAMS)

E2E := $(wildcard tests/e2e/*.sh)
# One more than there are processors: most programs wait most of the time. More than eight would meet each other's deadlines.
TEST_JOBS ?= $(shell n=$$(nproc); echo $$((n < 8 ? n + 1 : 8)))
#: test           set-up, then every test that this machine can run, TEST_JOBS of them side by side
test:
	@bash tests/deps.sh test
	@$(MAKE) --no-print-directory lint
	@$(MAKE) --no-print-directory test-builds
	@$(MAKE) --no-print-directory -j2 fuzz
	@$(RUN_TESTS) $(TESTS)

#: test-gpu       the part of `make test` about CUDA, NCCL and RDMA; it needs no GPU
test-gpu: test-builds
	@$(RUN_TESTS) $(shell printf '%s\n' $(TESTS) | grep -E 'gpu|nccl|rdma|split|/fake/')

test-builds:
	@$(MAKE) --no-print-directory -j2 all test-programs
	@$(MAKE) --no-print-directory -j2 test-programs MODE=asan
	@$(MAKE) --no-print-directory -j2 tsan-programs MODE=tsan
.PHONY: test-gpu test-builds

RUN_TESTS = export TSAN_OPTIONS=halt_on_error=1 TEST_JOBS=$(TEST_JOBS); exec tests/run.sh
TESTS = $(E2E) tests/fuzz/smoke.sh $(SIM_TESTS) $(KERNEL_CHECKS) tests/lint_test.sh \
    tests/run_test.sh $(PYTHON_UNITS) $(TSAN_UNITS:build/$(MODE)/%=build/tsan/%) \
    $(UNITS:build/$(MODE)/%=build/asan/%) $(UNITS)

UNITS := $(foreach f,$(FOLDERS),$(UNIT_$f)) $(ON_FAKES)
TSAN_UNITS := $(foreach f,device data engine worker net ps client ckpt collectives,$(UNIT_$f)) $B/tests/gpu/device_test.fake
test-programs: $(UNITS) $(if $(filter release,$(MODE)),$(SIM_PROGRAMS) $(E2E_DRIVERS) $(PLUGINS) $(TRAINERS),$(PROGRAM))
tsan-programs: $(TSAN_UNITS) $(PROGRAM)
.PHONY: test-programs tsan-programs fuzz fuzz-smoke

#: sim-campaign   100,000 seeds of the protocol's simulator
sim-campaign: $B/tests/sim/sim
	@$B/tests/sim/sim --seeds 100000
.PHONY: sim-campaign

#: check-all      longer campaigns: three seeds and one hash at full length, every kill, packages, 100,000 simulated seeds, the protocol's model in larger bounds, fuzzing for a minute each
check-all: all fuzz
	@TEST_TIMEOUT_S=3600 tests/run.sh tests/long/accuracy.sh tests/long/bits.sh tests/long/kills.sh tests/long/soft_roce.sh \
	    tests/long/gpt2.sh tests/long/heartbeats.sh $(PACKAGING_LONG)
	@$(MAKE) --no-print-directory sim-campaign model-large
	@FUZZ_SECONDS=60 tests/run.sh tests/fuzz/smoke.sh
