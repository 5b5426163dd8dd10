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
# Its analyzer is faster with huge pages.
TIDY = GLIBC_TUNABLES=glibc.malloc.hugetlb=1:glibc.malloc.top_pad=67108864 \
    clang-tidy-14 --quiet $* -- -w -fno-caret-diagnostics $(CUDA_CFLAGS)
TIDY_C = -x c $(filter -std% -D% -I%,$(ALL_CFLAGS)) -idirafter client $(CFLAGS_FILE_$(basename $*))
TIDY_KERNEL = -x c++ -std=c++17 -I.
tidy/%: $B/build_id.h $B/device_id.h $B/commit.h $B/audit/page.css.inc always
	@$(TIDY) $(if $(filter %.cu %.cuh,$*),$(TIDY_KERNEL),$(TIDY_C))

# ---- oracles: small drivers linked with everything the program has ----
ORACLE := $(patsubst tests/oracle/%.c,$B/tests/oracle/%,$(wildcard tests/oracle/*.c))
$(ORACLE): $B/%: $B/%.o $(foreach f,$(CLOSURE_cli),$(if $(filter-out cli,$f),$B/lib/$f.a))
	@mkdir -p $(@D) && $(CC) $(ALL_LDFLAGS) -o $@ $< -Wl,--start-group $(filter %.a,$^) -Wl,--end-group $(LIBS)

# ---- drivers of end-to-end tests ----
E2E_DRIVERS := $B/tests/e2e/coll_driver $B/tests/e2e/impostor $B/tests/e2e/tracer
$(E2E_DRIVERS): $B/%: $B/%.o $(foreach f,$(CLOSURE_collectives),$B/lib/$f.a)
	@mkdir -p $(@D) && $(CC) $(ALL_LDFLAGS) -o $@ $< -Wl,--start-group $(filter %.a,$^) -Wl,--end-group $(LIBS)

TRAINERS := $B/tests/e2e/own_trainer $B/tests/e2e/tuned_trainer $B/tests/e2e/large_trainer $B/tests/e2e/frozen_trainer $B/tests/e2e/split_trainer $B/tests/e2e/ending_trainer $B/tests/e2e/stub_rank
$(TRAINERS): $B/%: $B/%.o $(LIBVIADUCT)
	@mkdir -p $(@D) && $(CC) $(ALL_LDFLAGS) -o $@ $< -Wl,-rpath,'$$ORIGIN/../../../..' -L$(dir $(LIBVIADUCT)) -lviaduct -lm

# ---- fuzzing: clang's libFuzzer with ASan and UBSan ----
FUZZ_SRC := $(wildcard base/*.c base/security/*.c) net/msg.c net/decision.c $(wildcard coordinator/digest*.c) coordinator/log_entry.c ps/sums.c ckpt/manifest.c $(wildcard store/*.c) backup/catalog.c backup/core.c $(wildcard jobs/*.c data/*.c model/*.c) slurm/allocation.c slurm/answers.c run/mpi_addresses.c export/registry_card.c
FUZZ_SRC += $(wildcard export/registry_history*.c) export/registry_row.c export/page.c export/attempt.c
FUZZERS := $(patsubst tests/fuzz/%_fuzz.c,build/fuzz/%,$(wildcard tests/fuzz/*_fuzz.c))
FUZZ_FLAGS := -g1 -O1 -fsanitize=address,undefined -fno-sanitize-recover=undefined
FUZZ_SECONDS ?= 5
build/fuzz/obj/%.o: %.c
	@mkdir -p $(@D)
	@echo "  CLANG $<"
	@clang -std=c11 -D_GNU_SOURCE -I. $(FUZZ_FLAGS) -fsanitize=fuzzer-no-link $(PKG_CFLAGS) -MMD -MP -c -o $@ $<
build/fuzz/obj/all.a: $(FUZZ_SRC:%.c=build/fuzz/obj/%.o)
	@rm -f $@ && ar rcsD $@ $^
build/fuzz/%: build/fuzz/obj/tests/fuzz/%_fuzz.o build/fuzz/obj/all.a
	@clang $(FUZZ_FLAGS) -fsanitize=fuzzer -o $@ $^ -lxxhash -lpcre2-8 -lcrypto -lyaml -lz -ljansson -lm -lpthread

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

UNITS := $(foreach f,$(FOLDERS),$(UNIT_$f)) $(ON_FAKES)
TSAN_UNITS := $(foreach f,device data engine worker net ps client ckpt collectives,$(UNIT_$f)) $B/tests/gpu/device_test.fake
test-programs: $(UNITS) $(if $(filter release,$(MODE)),$(SIM_PROGRAMS) $(E2E_DRIVERS) $(PLUGINS) $(TRAINERS) $(ORACLE),$(PROGRAM))
tsan-programs: $(TSAN_UNITS) $(PROGRAM)
.PHONY: test-programs tsan-programs fuzz fuzz-smoke

# ---- the two tiers ----
# Each script and pytest file in a folder of tests/ is a test, unless it is named here.
NOT_TESTS := tests/long/% tests/oracle/venv.sh tests/oracle/bare.sh tests/gpu/run.sh \
    tests/gpu/find.sh tests/fake/ptx.sh tests/oracle/tools.sh tests/oracle/compress_tools.sh \
    tests/oracle/triton_install.sh
FOUND_TESTS := $(filter-out $(NOT_TESTS),$(wildcard tests/*/*.sh) \
    $(shell find tests -name 'test_*.py' -o -name '*_test.py' -o -name '*_test.sh'))
# It has one thread, and takes a minute with this sanitizer. `make check-all` runs it.
LONG_UNITS := build/tsan/tests/unit/ckpt/crash_test
TESTS := $(filter-out $(LONG_UNITS),$(sort $(FOUND_TESTS) $(SIM_TESTS) $(KERNEL_CHECKS) $(UNITS) \
    $(UNITS:$B/%=build/asan/%) $(TSAN_UNITS:$B/%=build/tsan/%)))
# These do more with TEST_FULL=1, or start real interpreters in place of forks.
FULLER_TESTS = $(shell grep -lE 'mark\.full|, forked\b|forking_path|forks\.path' \
    $(filter-out tests/spare/%,$(filter %.py,$(FOUND_TESTS)))) \
    tests/compress/test_compress_language.py \
    $(patsubst %,tests/oracle/%.sh,examples manual_pytorch parallel pytorch scripts)

# `make test` runs these. They need only the release build. `make test-all` runs all others.
QUICK := $(UNITS) $(PYTHON_UNITS) build/release/tests/sim/sim tests/run_test.sh tests/spare/% \
    $(patsubst %,tests/e2e/%.sh,bits cli codec elsewhere export kills resume scripts tuned) \
    $(patsubst %,tests/oracle/%.sh,init_torch onnx parity pytorch_binding)
QUICK_TESTS := $(filter $(QUICK),$(TESTS))
OTHER_TESTS := $(filter-out $(QUICK),$(TESTS))

# At most seven, and no more than a container's quota, which nproc does not know.
CORES := $(shell awk -v n=$$(nproc) '$$1 + 0 && $$1 / $$2 < n {n = int(($$1 + $$2 - 1) / $$2)} \
    END {print n < 7 ? n : 7}' $(wildcard /sys/fs/cgroup/cpu.max) /dev/null)
# The cores that the runner hands out (tests/costs.txt). More than eight would meet deadlines.
TEST_JOBS ?= $(shell echo $$(($(CORES) + 1)))
RUN_TESTS = export TSAN_OPTIONS=halt_on_error=1 TEST_JOBS=$(TEST_JOBS) \
    TEST_RESULTS=build/results/$@.jsonl; exec tests/run.sh
# One more job than cores, because installs wait for the network.
IN_PARALLEL = --no-print-directory -j$(shell echo $$(($(CORES) + 1)))

#: test           installs what is missing, then lint and the quick tests, PyTorch runs included
test:
	@bash tests/deps.sh quick
	@bash tests/oracle/venv.sh lint
	@$(MAKE) $(IN_PARALLEL) quick-packages lint-and-build
	@$(RUN_TESTS) $(QUICK_TESTS)
#: test-all       installs what is missing, then all other tests of CI
test-all:
	@bash tests/deps.sh test
	@$(MAKE) $(IN_PARALLEL) all-packages other-builds
	@$(RUN_TESTS) $(OTHER_TESTS)
#: test-list      the tier of each test program
test-list:
	@printf 'test %s\n' $(QUICK_TESTS) && printf 'test-all %s\n' $(OTHER_TESTS)

#: oracle         the tests that compare with PyTorch, ONNX Runtime, Triton, TensorBoard and Grafana
oracle:
	@$(MAKE) $(IN_PARALLEL) all-packages $(ORACLE) bundle fakes $B/tests/unit/optim/pytorch_test
	@$(RUN_TESTS) $(filter tests/oracle/%,$(TESTS))
#: test-gpu       the tests about CUDA, NCCL and RDMA that need neither a GPU nor PyTorch
test-gpu: test-builds
	@$(RUN_TESTS) $(shell printf '%s\n' $(filter-out tests/oracle/%,$(TESTS)) | \
	    grep -E 'gpu|nccl|rdma|split|/fake/')

quick-packages:
	@bash tests/oracle/venv.sh pytest torch models
all-packages:
	@bash tests/oracle/venv.sh lint pytest torch models tools frameworks shrink presidio
	@bash tests/oracle/tools.sh llama traefik kubernetes actionlint store
# Builds run one after another where they write the same files: all modes share build/cuda.
lint-and-build: lint
	@$(MAKE) --no-print-directory all test-programs
other-builds:
	@$(MAKE) --no-print-directory all test-programs
	@$(MAKE) --no-print-directory asan-builds tsan-builds fuzz bundle
test-builds:
	@$(MAKE) $(IN_PARALLEL) all test-programs
	@$(MAKE) $(IN_PARALLEL) asan-builds tsan-builds
asan-builds:
	@$(MAKE) --no-print-directory test-programs MODE=asan
tsan-builds:
	@$(MAKE) --no-print-directory tsan-programs MODE=tsan
.PHONY: test-all test-list test-gpu quick-packages all-packages lint-and-build other-builds \
    test-builds asan-builds tsan-builds

#: sim-campaign   100,000 seeds of the protocol's simulator, and 50,000 own-loop runs each without and with a hub, and 100,000 with takeovers
sim-campaign: $B/tests/sim/sim
	@$B/tests/sim/sim --seeds 100000
	@$B/tests/sim/sim --seeds 50000 --script
	@$B/tests/sim/sim --seeds 50000 --hub
	@$B/tests/sim/sim --seeds 100000 --takeover
.PHONY: sim-campaign

#: check-all      longer campaigns, with fresh seeds: three seeds and one hash at full length, every kill, packages, 100,000 simulated seeds, the protocol's model in larger bounds, fuzzing for a minute each
check-all: export VIADUCT_TEST_SEED ?= fresh
check-all: export TEST_FULL = 1
check-all: all fuzz
	@$(MAKE) $(IN_PARALLEL) all-packages other-builds
	@TEST_TIMEOUT_S=3600 tests/run.sh $(FULLER_TESTS) $(LONG_UNITS)
	@TEST_TIMEOUT_S=3600 tests/run.sh tests/long/accuracy.sh tests/long/bits.sh tests/long/kills.sh tests/long/soft_roce.sh \
	    tests/long/gpt2.sh tests/long/heartbeats.sh tests/long/test_own_mpi_join.py \
	    tests/long/test_second_run_sites.py tests/long/test_cloud_sites.py tests/long/test_hub_faults.py \
	    tests/long/test_slurm_and_kubernetes.py tests/long/test_takeover_faults.py tests/long/test_host_keys.py \
	    tests/long/test_mpi_layouts.py tests/long/test_slurm_mishaps.py tests/long/test_slurm_loaders.py \
	    tests/long/test_more_endings.py tests/long/test_long_waits.py tests/long/test_store_faults.py \
	    tests/long/test_serve_canaries.py tests/long/test_compress_ways.py \
	    tests/long/test_hf_adapters_more.py tests/long/test_lightning_runs.py \
	    tests/long/test_torchtitan.py tests/long/test_overlap_faults.py \
	    tests/long/test_rehearse_mistakes.py $(PACKAGING_LONG)
	@$(MAKE) --no-print-directory sim-campaign model-large
	@$(MAKE) --no-print-directory sim unit
	@tests/run.sh tests/e2e/schema.sh tests/e2e/kills.sh tests/oracle/optimizers.sh
	@FUZZ_SECONDS=60 tests/run.sh tests/fuzz/smoke.sh
