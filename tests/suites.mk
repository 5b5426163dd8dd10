# The long suites. Together they run each test program once, in its full form and with a fresh seed,
# and also tests/long and the guests of tests/cluster. tests/checked.txt has their last results.

# ---- programs that are too long for a slice are cut into pieces ----
# $(call pieces,FILE,N) deals the tests of a pytest file into N pieces.
pieces = $(patsubst %,$1::%/$2,$(shell seq $2))
SIM_CAMPAIGN := $(addprefix tests/long/sim_campaign.sh::,lanes-1-100000 script-1-50000 hub-1-50000 \
    store-1-50000 quorum-1-50000 local-1-100000 takeover-1-100000 takeover-100001-200000 \
    takeover-200001-300000)
PIECES := $(SIM_CAMPAIGN) $(call pieces,tests/mixed/test_mixed.py,10) \
    $(call pieces,tests/long/test_public_programs.py,4)

# Each script and pytest file in tests/long is a test, except for these parts of others.
LONG_TESTS := $(filter-out $(patsubst %,tests/long/%.sh,chroot_base emulated service_check), \
    $(wildcard tests/long/*.sh tests/long/test_*.py))
CHECKS := $(sort $(PIECES) $(filter-out $(subst ::, ,$(PIECES)),$(FOUND_TESTS) \
    $(LONG_TESTS) $(GUEST_TESTS) $(KERNEL_CHECKS) $(LONG_UNITS) \
    $(foreach f,$(FOLDERS),$(UNIT_$f)) $B/tests/sim/sim))

# ---- `make check-platforms`: other systems, and the packages for them ----
PLATFORMS := tests/packaging/% tests/e2e/packaging.sh \
    $(patsubst %,tests/cluster/test_guest_%.py,kubelet reboot saves) \
    $(patsubst %,tests/long/%.sh,apptainer apptainer_cuda chroot debian new_slurm soft_roce) \
    $(patsubst %,tests/long/test_%.py,aarch64 glibc_2_28 oldest_packages)

# ---- `make check-soak`: what searches with seeds ----
SOAK := $(SIM_CAMPAIGN) $B/% tests/unit/% tests/fuzz/% tests/mixed/% tests/oracle/optimizers.sh \
    tests/sim/test_unchanged.py \
    tests/e2e/kills.sh tests/e2e/schema.sh tests/long/kills.sh tests/long/model.sh \
    tests/long/test_store_faults.py

# ---- `make check-release`: the unchanged program, and the test cluster ----
# New work goes into that mode. So a file of tests/long belongs here unless a list names it.
RELEASE := tests/long/% tests/cluster/% tests/torchrun/test_folder_live.py
OTHER_MODES := $(patsubst %,tests/long/%.sh,accuracy bits heartbeats) \
    $(patsubst %,tests/long/test_%.py,cloud_sites compress_ways hf_adapters_more host_keys \
    hub_faults lightning_runs long_waits more_endings mpi_layouts overlap_faults own_mpi_join \
    rank_zero rehearse_mistakes rehearse_torchrun_runs second_run_sites serve_canaries \
    slurm_and_kubernetes slurm_loaders slurm_mishaps takeover_faults torchtitan unchanged_starts \
    vllm_pins)
# The budget has no room for the commands around such a run.
AROUND_A_RUN := $(patsubst %,tests/long/test_%.py,demo init_survives rehearse_unchanged saved_models \
    saved_formats saved_pickles public_exports recovered_saves sight_runs adapter_matrix recorded_runs)
# The command may take 90 minutes on two cores. This leaves 10 of them to the preparation.
RELEASE_TEST_MINUTES := 80

# ---- `make check-rest`: all others ----
SUITE_check-platforms := $(filter $(PLATFORMS),$(CHECKS))
SUITE_check-soak := $(filter $(SOAK),$(CHECKS))
SUITE_check-release := $(filter-out $(PLATFORMS) $(SOAK) $(OTHER_MODES) $(AROUND_A_RUN), \
    $(filter $(RELEASE),$(CHECKS)))
SUITE_check-rest := $(filter-out $(SUITE_check-release) $(PLATFORMS) $(SOAK),$(CHECKS))
SUITE_check-all := $(CHECKS)
SUITES := check-release check-platforms check-soak check-rest

SLICE_MINUTES ?= 60
#: check-release  the long tests of unchanged programs, and the test cluster; must pass before a release
#: check-platforms  one slice of the tests of packages and other systems. SLICE_MINUTES=60; empty: no limit
#: check-soak     one slice of the simulator's campaign, the fuzzers, and the tests with fresh seeds
#: check-rest     one slice of the other long tests and full forms
#: check-all      all four suites without a limit, which takes many hours; continues where it was stopped
check-release check-all: override SLICE_MINUTES :=
$(SUITES) check-all: export VIADUCT_TEST_SEED ?= fresh
$(SUITES) check-all: export TEST_TIMEOUT_S ?= 7200
$(SUITES) check-all:
	@$(MAKE) --no-print-directory test-prepare LINT= SUITE=$@
	@bash tests/deps.sh long
	@export TEST_FULL=1 FUZZ_SECONDS=60 SLICE_MINUTES='$(SLICE_MINUTES)'; $(RUN_TESTS) --record \
	    $(if $(filter check-release,$@),--no-skips) $(SUITE_$@)

#: check-list     the suite of each program and piece
check-list:
	@$(foreach suite,$(SUITES),printf '$(suite) %s\n' $(SUITE_$(suite));)
lint-suites:
	@python3 tests/runner/record.py $(RELEASE_TEST_MINUTES) $(SUITE_check-release)
	@python3 tests/runner/record.py --each 60 $(CHECKS)

#: sim-campaign   700,000 seeds of the protocol's simulator, over all kinds of runs
sim-campaign: export TEST_TIMEOUT_S ?= 7200
sim-campaign: $B/tests/sim/sim
	@export B=$B; $(RUN_TESTS) $(SIM_CAMPAIGN)

.PHONY: $(SUITES) check-all check-list lint-suites sim-campaign
