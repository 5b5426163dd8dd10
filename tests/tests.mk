# The tests: their programs, and the targets that run them.

# cmocka 2 deprecates macros whose successors Debian's cmocka lacks. It misspells its switch today.
$B/tests/%.o: ALL_CFLAGS += -DCMOCKA_DISABLE_DEPRECTATION_WARNINGS -DCMOCKA_DISABLE_DEPRECATION_WARNINGS

# Of the Python package: what needs no torch.
PYTHON_UNITS := $(wildcard tests/unit/python/*_test.py)
.PHONY: unit-python
unit-python: $(LIBVIADUCT)
	@tests/run.sh $(PYTHON_UNITS)

#: unit           unit tests of every folder (unit-FOLDER: of one)
unit: $(foreach f,$(FOLDERS),$(UNIT_$f)) $(LIBVIADUCT)
	@tests/run.sh $(filter-out $(LIBVIADUCT),$^) $(PYTHON_UNITS)

#: lint           lint-new, then layout, include rules, prose, and the budgets of the tests
lint: lint-new lint-costs lint-suites
	@bash tests/lint.sh
#: lint-new       import-linter; ruff, mypy, shellcheck and clang-tidy on the files added after 833f3ff
lint-new:
	@bash tests/deps.sh lint
	+@bash tests/lint_new.sh
.PHONY: lint-new

# tidy/FILE runs clang-tidy on one file. Warnings of the compiler are left to the build.
TIDY = $(TIDY_PYTHON) -S tests/runner/tidy.py $* -w -fno-caret-diagnostics $(CUDA_CFLAGS)
TIDY_PYTHON = $(firstword $(wildcard build/venv-oracle/bin/python) python3)
# The analyzer does not know the va_start of C23.
TIDY_C = -x c $(filter -std% -D% -I%,$(ALL_CFLAGS)) -idirafter client $(CFLAGS_FILE_$(basename $*)) \
    '-D__builtin_c23_va_start(list,...)=__builtin_va_start(list,0)'
TIDY_KERNEL = -x c++ -std=c++20 -I.
TIDY_HEADERS := $B/build_id.h $B/device_id.h $B/commit.h
tidy/%: $(TIDY_HEADERS) always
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
FUZZ_SRC := $(SRC_base) lib/net/msg.c lib/net/decision.c lib/net/mail.c lib/net/printed.c $(wildcard coordinator/log/digest*.c) coordinator/log/log_entry.c ps/sums.c ckpt/manifest.c $(wildcard lib/store/*.c) ckpt/backup/catalog.c ckpt/backup/core.c ckpt/backup/request_text.c $(SRC_jobs) $(SRC_data) $(SRC_model) slurm/allocation.c slurm/answers.c slurm/places.c run/launchers/mpi_addresses.c export/registry/registry_card.c
FUZZ_SRC += $(wildcard export/registry/registry_history*.c) export/registry/registry_row.c export/page.c export/attempt.c export/registry/registry_modes.c
FUZZ_SRC += export/labels.c export/serving.c $(wildcard cli/batch/*.c)
FUZZ_SRC += ps/relay.c ps/spool.c ps/mail_sums.c lib/net/buffer.c
FUZZ_SRC += ckpt/backup/pool.c ckpt/backup/pool_names.c ckpt/backup/contents.c
FUZZ_SRC += $(filter-out ckpt/manifest.c,$(wildcard ckpt/*.c))
FUZZERS := $(patsubst tests/fuzz/%_fuzz.c,build/fuzz/%,$(wildcard tests/fuzz/*_fuzz.c))
FUZZ_FLAGS := -g1 -O1 -fsanitize=address,undefined -fno-sanitize-recover=undefined
build/fuzz/obj/%.o: %.c
	@mkdir -p $(@D)
	@echo "  CLANG $<"
	@clang-22 -std=c23 -D_GNU_SOURCE -I. $(FUZZ_FLAGS) -fsanitize=fuzzer-no-link $(PKG_CFLAGS) -MMD -MP -c -o $@ $<
build/fuzz/obj/all.a: $(FUZZ_SRC:%.c=build/fuzz/obj/%.o) tests/tests.mk
	@rm -f $@ && ar rcsD $@ $(filter %.o,$^)
build/fuzz/%: build/fuzz/obj/tests/fuzz/%_fuzz.o build/fuzz/obj/all.a
	@clang-22 $(FUZZ_FLAGS) -fsanitize=fuzzer -o $@ $^ -lxxhash -lpcre2-8 -lcrypto -lyaml -lz -ljansson -lm -lpthread -Wl,--as-needed $(PKG_LIBS)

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
#: test-programs  builds the units and drivers that the programs of tests/run.sh need
test-programs: $(UNITS) $(if $(filter release,$(MODE)),$(SIM_PROGRAMS) $(E2E_DRIVERS) $(PLUGINS) $(TRAINERS) $(ORACLE),$(PROGRAM))
.PHONY: test-programs fuzz fuzz-smoke

# ---- all test programs; tests/tiers.mk says which command runs each ----
# Each script and pytest file in a folder of tests/ is a test, unless it is named here.
GUEST_TESTS := $(wildcard tests/cluster/test_guest*.py)
NOT_TESTS := tests/long/% $(GUEST_TESTS) $(filter-out %_test.sh,$(wildcard tests/cluster/*.sh)) \
    tests/oracle/venv.sh tests/oracle/bare.sh tests/gpu/run.sh \
    tests/gpu/find.sh tests/fake/ptx.sh tests/oracle/tools.sh tests/oracle/compress_tools.sh \
    tests/oracle/triton_install.sh
FOUND_TESTS := $(filter-out $(NOT_TESTS),$(wildcard tests/*/*.sh) \
    $(shell find tests -name 'test_*.py' -o -name '*_test.py' -o -name '*_test.sh'))
# It has one thread, and takes a minute with this sanitizer. `make check-rest` runs it.
LONG_UNITS := build/tsan/tests/unit/ckpt/crash_test
TESTS := $(filter-out $(LONG_UNITS),$(sort $(FOUND_TESTS) $(SIM_TESTS) $(KERNEL_CHECKS) $(UNITS) \
    $(UNITS:$B/%=build/asan/%) $(TSAN_UNITS:$B/%=build/tsan/%)))

# At most seven, and no more than a container's quota, which nproc does not know.
CORES := $(shell awk -v n=$$(nproc) '$$1 + 0 && $$1 / $$2 < n {n = int(($$1 + $$2 - 1) / $$2)} \
    END {print n < 7 ? n : 7}' $(wildcard /sys/fs/cgroup/cpu.max) /dev/null)
# The cores that the runner hands out (tests/costs.txt). More than eight would meet deadlines.
TEST_JOBS ?= $(shell echo $$(($(CORES) + 1)))
RUN_TESTS = export TSAN_OPTIONS=halt_on_error=1 TEST_JOBS=$(TEST_JOBS) \
    TEST_RESULTS=build/results/$(RESULTS).jsonl; exec tests/run.sh
RESULTS = $@
# One more job than cores, because installs wait for the network.
IN_PARALLEL = --no-print-directory -j$(shell echo $$(($(CORES) + 1)))

include tests/suites.mk
include tests/tiers.mk

#: oracle         the tests that compare with PyTorch, ONNX Runtime, Triton, TensorBoard and Grafana
oracle:
	@$(MAKE) $(IN_PARALLEL) all-packages all-tools $(ORACLE) bundle fakes $B/tests/unit/optim/pytorch_test
	@$(RUN_TESTS) $(filter tests/oracle/%,$(TESTS))
#: test-gpu       the tests about CUDA, NCCL and RDMA that need neither a GPU nor PyTorch
test-gpu: test-builds
	@$(RUN_TESTS) $(shell printf '%s\n' $(filter-out tests/oracle/%,$(TESTS)) | \
	    grep -E 'gpu|nccl|rdma|split|/fake/')

test-builds:
	@$(MAKE) $(IN_PARALLEL) all test-programs asan-builds tsan-builds
.PHONY: test-gpu test-builds
