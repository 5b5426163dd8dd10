# The tiers: which command runs which test program, and what it installs and builds before.
# docs/testing.md explains how the programs were chosen.

# ---- `make test`: what a newcomer needs to trust a clone ----
# The units, and runs with kills: with lanes, with an own loop, and of an unchanged program.
# They need only the release build and PyTorch.
QUICK := $(UNITS) $(PYTHON_UNITS) tests/e2e/cli.sh tests/e2e/kills.sh \
    tests/loop/test_own_loop.py tests/torchrun/test_life.py tests/torchrun/test_folder_runs.py

# ---- `make test-all`: what CI has no time for ----
# CI runs these units without a sanitizer, and whole runs with both sanitizers.
LATER := build/tsan/% build/asan/tests/fake/% build/asan/tests/gpu/% \
    $(patsubst %,build/asan/tests/unit/%_test,base/pace ckpt/crash ckpt/many collectives/tcp \
    export/quantize jobs/keys model/qdq plan/plan ps/limits)
# Runs with lanes get no new features, so they seldom change.
LATER += $(patsubst %,tests/oracle/%.sh,examples gpu_% init_torch int8 manual_pytorch scripts \
    tensorboard)
LATER += $(patsubst %,tests/e2e/%.sh,bits codec elsewhere errors export faults filesystems gpu_% \
    hosts large library local memory mpi_coll nccl odd_host pruning rdma registry resume scripts \
    snapshots split steps traffic tuned unequal void wan)
LATER += $(patsubst %,tests/e2e/test_%.py,copies from gpu_safety long_history losses merge pulse \
    screen_words trainer_ends) tests/fake/mutants.py tests/e2e/mpi_world.sh
LATER += tests/e2e/watch.sh tests/e2e/test_idle_settings.py
# CI has Slurm, mpirun, `viaduct join` and the commands in their usual forms. These are rarer forms.
LATER += $(patsubst %,tests/e2e/%.sh,cluster_and_cloud door nodes schema signals silence) \
    $(patsubst %,tests/e2e/test_%.py,copied_runs doctor early_join init_hub init_machines mpi_hosts \
    operator ordinary_hosts resume_hint slurm_answers) tests/cluster/test_run_directory.py \
    $(patsubst %,tests/cloud/test_%.py,hub_service joined_nodes kubernetes_site)
# Single features of own loops. CI has most of their decisions as units, and draws mixtures of them.
LATER += $(patsubst %,tests/loop/test_%.py,adopted_end balance between_seals changed_runs dealing \
    drill endings export_trial faulty_sites fetcher following following_% forgotten frozen_copies \
    hf_adapters large_sites link managed_runs merges missed_drains outer_auto own_adapter \
    own_launchers own_origin own_restore own_stores own_weights phases plan_model records \
    overlap rehearse replacements unchanged \
    replay_donors residency residency_hf same schedules schedules_frameworks scratch seal_pace \
    second_run shrink_% site site_only state_meshes streams streams_in_runs sums thawing times)
LATER += $(patsubst %,tests/loop/test_%.py,lightning takeover hub own_coordinator own_mistakes \
    portions hf_order changed_state state_files overlap_parts)
LATER += $(patsubst %,tests/simgpu/test_%.py,adapter_% exchanges merge_runs own_runs \
    rehearse_gpu site_sums state_on_gpu step_counts titan_runs world_%) \
    tests/spare/test_spare_pytorch.py tests/spare/test_spare_guards.py
# The test cluster's own tests, and `viaduct apply` on it. `make check-release` runs them too.
LATER += tests/cluster/test_rig.py tests/cluster/test_apply.py
# A folder on NFS, and the number of a joined node's connections.
LATER += tests/cluster/test_folder_on_nfs.py tests/cloud/test_connections.py
# CI has one run over SSH with most of its steps, and the rules.
LATER += $(patsubst %,tests/machines/test_%.py,breaks joining renting slurm)
# These start or install large programs: servers, compilers, linters and a browser.
LATER += $(patsubst %,tests/compress/test_compress_%.py,gate language onnx sizes) \
    $(patsubst %,tests/serve/test_%.py,losses registry_copies registry_gate serve_deploy \
    serve_llama serve_transformers serve_triton serve_walks) \
    tests/oracle/triton.sh tests/audit/test_masking.py tests/e2e/page.sh \
    tests/e2e/packaging.sh tests/packaging/test_install.py tests/packaging/test_build_needs.py \
    tests/store/test_checkpoint_stores.py tests/store/test_disaster_recovery.py \
    tests/store/test_shared_contents.py \
    tests/runner/test_checkers.py tests/lint_test.sh

# ---- `make test-ci`: all others, so CI runs a new program unless LATER names it ----
# `make lint` holds the programs of CI to this sum of their rows in tests/costs.txt.
# It aims at 35 minutes for .ci/run, with the preparation, on two cores of a Xeon with 2 GHz.
CI_CORE_MINUTES := 45

TIER_test := $(filter $(QUICK),$(TESTS))
TIER_test-ci := $(filter-out $(QUICK) $(LATER),$(TESTS))
TIER_test-all := $(filter-out $(TIER_test) $(TIER_test-ci),$(TESTS))
TIERS := test test-ci test-all

SINCE := HEAD
ifneq ($(filter test-changed,$(MAKECMDGOALS)),)
TIER_test-changed := $(shell python3 tests/runner/changed.py '$(SINCE)' $(TESTS))
$(if $(filter 0,$(.SHELLSTATUS)),,$(error SINCE must name a commit of this clone))
endif

GOALS := $(filter $(TIERS) test-changed,$(sort $(MAKECMDGOALS)))
# A suite of tests/suites.mk sets SUITE, to get only its own preparation.
SUITE :=
CHOSEN := $(sort $(or $(SUITE_$(SUITE)),$(foreach goal,$(or $(GOALS),$(TIERS)),$(TIER_$(goal)))))
# $(call if_chosen,PATTERNS,THEN)
if_chosen = $(if $(filter $1,$(CHOSEN)),$2)

#: test           installs what is missing, then runs the units, and runs with kills in all three modes
#: test-ci        lint, and the fixed set of tests that CI runs after `make test`
#: test-all       all other tests; continues where it was stopped. Several of these targets share one pool
#: test-changed   the tests of the folders that have changed since a commit: SINCE=COMMIT, by default HEAD
$(TIERS) test-changed: chosen-tests
	@:
chosen-tests: export TEST_PREPARED = 1
chosen-tests: RESULTS = $(subst $() ,+,$(GOALS))
ifeq ($(CHOSEN),)
chosen-tests:
	@echo "no test belongs to what has changed since $(SINCE)"
	@echo "0 passed, 0 failed, 0 skipped"
else
# `make test` leaves a newcomer's clone unchanged, so it writes no costs.
chosen-tests: test-prepare
	@$(RUN_TESTS) $(if $(filter test-all test-changed,$(GOALS)),--continue) \
	    $(if $(filter-out test,$(GOALS)),--update-costs) $(CHOSEN)
endif

#: test-list      the tier of each test program
test-list:
	@$(foreach tier,$(TIERS),printf '$(tier) %s\n' $(TIER_$(tier));)
#: test-costs     rewrites all rows of tests/costs.txt from the last results of the tiers
test-costs:
	@python3 tests/runner/costs.py write $$(ls -tr build/results/test*.jsonl 2>/dev/null)
lint-costs:
	@python3 tests/runner/costs.py check $(TESTS)
	@python3 tests/runner/costs.py fit $(CI_CORE_MINUTES) $(TIER_test) $(TIER_test-ci)

# ---- the preparation: only what the chosen programs need ----
# Compiled programs need no more than the quick ones, also with a sanitizer.
IS_QUICK := $(if $(filter-out $(QUICK) build/%,$(CHOSEN)),,yes)
PACKAGES := $(if $(IS_QUICK),quick-packages,all-packages)
LINT := $(if $(filter test-ci,$(or $(GOALS),test-ci)),lint-when-installed)
BUILDS := $(if $(IS_QUICK),$(filter $B/%,$(CHOSEN)),test-programs all-tools) \
    $(call if_chosen,build/asan/% tests/e2e/sanitized.sh,asan-builds) \
    $(call if_chosen,build/tsan/% tests/e2e/sanitized.sh,tsan-builds) \
    $(call if_chosen,tests/compat/%,release-builds) $(call if_chosen,tests/fuzz/smoke.sh,fuzz) \
    $(call if_chosen,tests/oracle/gpu_% tests/packaging/test_install.py,bundle)
# The units that need a sanitizer's build.
SANITIZED := $(filter build/asan/% build/tsan/%,$(CHOSEN))

#: test-prepare   the installs, lint and builds of all tiers, without the tests
test-prepare:
	@mkdir -p build/results && date +%s >build/results/began
	@bash tests/deps.sh $(if $(IS_QUICK),quick,test)
	@tests/ccache.sh $(MAKE) $(IN_PARALLEL) -k PACKAGES=$(PACKAGES) SANITIZED='$(SANITIZED)' \
	    $(PACKAGES) $(LINT) all $(BUILDS)
	@echo "the preparation took $$(($$(date +%s) - $$(cat build/results/began))) s"

quick-packages:
	@tests/cached_venv.sh pytest torch
all-packages:
	@tests/cached_venv.sh lint docs pytest torch models tools frameworks shrink presidio deepspeed \
	    rare_frameworks ssh
all-tools:
	@bash tests/oracle/tools.sh llama traefik kubernetes actionlint store
release-builds:
	@PYTHONPATH=tests:tests/e2e python3 -c \
	    'from compat.releases import RELEASES, release; list(map(release, RELEASES))'
# Makes that run side by side must not write the same file. So this one first writes the headers for
# clang-tidy, and build/cuda, which all modes share.
lint-when-installed: $(PACKAGES) $(TIDY_HEADERS)
	@$(MAKE) --no-print-directory lint
asan-builds tsan-builds: %-builds: $(if $(CUDA_PLUGIN),build/cuda/images.o)
	@$(MAKE) --no-print-directory MODE=$* SANITIZED='$(SANITIZED)' sanitized-programs
sanitized-programs: $(PROGRAM) $(filter $B/%,$(SANITIZED))
	@:

.PHONY: $(TIERS) test-changed chosen-tests test-list test-costs lint-costs test-prepare \
    quick-packages all-packages all-tools release-builds lint-when-installed asan-builds \
    tsan-builds sanitized-programs
