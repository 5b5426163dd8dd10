# Viaduct: one non-recursive makefile. `make` builds ./viaduct; `make help` lists the targets.
# MODE=release|asan|tsan chooses flags and an object tree of its own under build/.

MODE ?= release
B := build/$(MODE)

# Layers, leftmost first; a folder may include only what stands before it (tests/lint.sh proves it).
L1 := device net model jobs report optim store
L2 := data engine ckpt launch
L3 := collectives slurm export plan backup
FOLDERS := base $(L1) $(L2) $(L3) coordinator ps client worker agent run audit cli

# These folders lie inside another one. All other subfolders are parts of their folder's library.
NESTED := $(addprefix lib/,base device net optim report store) $(addprefix worker/,data engine model) \
    ckpt/backup coordinator/plan jobs/launch run/agent run/audit
path_of = $(or $(filter %/$1,$(NESTED)),$1)
BUILT_APART := $(NESTED) lib/device/cuda worker/preload jobs/examples

CLOSURE_base := base
$(foreach f,$(L1),$(eval CLOSURE_$f := $f base))
CLOSURE_device += optim
CLOSURE_jobs += store
$(foreach f,$(L2),$(eval CLOSURE_$f := $f $(L1) base))
$(foreach f,$(L3),$(eval CLOSURE_$f := $f $(L2) $(L1) base))
CLOSURE_coordinator := coordinator $(L3) $(L2) $(L1) base
CLOSURE_ps := ps $(CLOSURE_coordinator)
CLOSURE_client := client $(CLOSURE_ps)
CLOSURE_worker := worker $(CLOSURE_client)
CLOSURE_agent := agent $(CLOSURE_client)
CLOSURE_run := run worker agent $(CLOSURE_client)
CLOSURE_audit := audit $(L2) $(L1) base
CLOSURE_cli := cli audit $(CLOSURE_run)

CC ?= gcc
ifeq ($(origin CC),default)
CC := gcc
endif
ARCH := $(firstword $(subst -, ,$(shell $(CC) -dumpmachine 2>/dev/null)))
FOUND := $(shell bash packaging/libraries.sh find $(CC) $(CPPFLAGS) $(CFLAGS))
PKGS := $(filter-out -l% missing,$(FOUND))
PKG_CFLAGS := $(shell pkg-config --cflags $(PKGS) 2>/dev/null)
PKG_LIBS := $(shell pkg-config --libs $(PKGS) 2>/dev/null) $(filter -l%,$(FOUND))
# Before the first compiler error, say what is missing and how to install it.
NOT_READY := $(if $(filter missing,$(FOUND))$(filter-out x86_64 aarch64,$(or $(ARCH),none)),check-libraries)

# Warnings are errors only with the compiler that CI uses, because others warn of other things. STRICT=yes or STRICT=no decides by hand.
ifeq ($(origin STRICT),undefined)
STRICT := $(if $(filter x86_64,$(ARCH)),$(shell $(CC) -v 2>&1 | grep -q '^gcc version 16\.' && echo yes))
endif
ifeq ($(STRICT),yes)
WARN := -Wall -Wextra -Werror -Wshadow -Wstrict-prototypes -Wmissing-prototypes -Wvla -Wpointer-arith -Wundef
else
WARN := -Wall -Werror=implicit-function-declaration
endif
CFLAGS_release := -O2 -g
# Reports need only lines, and full debug information slows the build. For gdb add CFLAGS=-g.
CFLAGS_asan := -O1 -g1 -fsanitize=address,undefined -fno-sanitize-recover=undefined -fno-omit-frame-pointer
CFLAGS_tsan := -O1 -g1 -fsanitize=thread -fno-omit-frame-pointer
# No fused multiply-add behind our back: every rounding that reaches a weight is written down.
ALL_CFLAGS := -std=c23 -D_GNU_SOURCE -I. -fPIC -ffp-contract=off -fvisibility=hidden $(WARN) $(CFLAGS_$(MODE)) $(PKG_CFLAGS) $(CPPFLAGS) $(CFLAGS)
ifeq ($(ARCH),aarch64)
# char has a sign, as on x86-64.
ALL_CFLAGS += -fsigned-char
OTHER_ARCH_SRC := $(wildcard worker/engine/*_avx*.c)
endif
ALL_LDFLAGS := $(CFLAGS_$(MODE)) -Wl,--as-needed -rdynamic $(LDFLAGS)
LIBS := $(PKG_LIBS) -lpthread -ldl -lm
# These calls go through lib/base/files/fresh_calls.c, so that none gets an old answer from the cache of NFS.
FRESH_CALLS := open fopen access stat lstat __xstat __lxstat opendir scandir glob fts_open realpath __realpath_chk readlink \
    chdir mkdir rmdir unlink remove link rename json_load_file
FRESH := $(FRESH_CALLS:%=-Wl,--wrap=%) -Wl,--undefined=__wrap_open
# In the program, these go through lib/base/text/console_calls.c, so that a name cannot forge a line of the output.
CONSOLE_CALLS := printf fprintf vprintf vfprintf __printf_chk __fprintf_chk __vprintf_chk __vfprintf_chk puts fputs
CONSOLE := $(CONSOLE_CALLS:%=-Wl,--wrap=%) -Wl,--undefined=__wrap_printf

# Kernels: one object per instruction set, chosen at run time. Fused multiply-add is wanted here: their bits may differ between sets, and are
# tested against double references; weights change only in lib/optim/optim.c, which rounds step by step.
CFLAGS_FILE_worker/engine/kernels_avx512 := -O3 -ffp-contract=fast -mavx512f -mavx512vl -mavx512dq -mavx512bw -mfma -mprefer-vector-width=512 -fno-math-errno
CFLAGS_FILE_worker/engine/kernels_avx2 := -O3 -ffp-contract=fast -mavx2 -mfma -fno-math-errno
CFLAGS_FILE_worker/engine/kernels_base := -O3 -ffp-contract=fast -fno-math-errno -Wno-psabi
# Integer kernels, and the float layers of quantized models: no contraction, so that every set gives the same bits.
CFLAGS_FILE_worker/engine/int8_avx512 := -O3 -mavx512f -mavx512vl -mavx512bw -mavx512vnni -mprefer-vector-width=512 -fno-math-errno
CFLAGS_FILE_worker/engine/int8_avx2 := -O3 -mavx2 -fno-math-errno
CFLAGS_FILE_worker/engine/int8_plain := -O3 -fno-math-errno
CFLAGS_FILE_worker/engine/int8_float := -O3 -fno-math-errno -Wno-psabi
CFLAGS_FILE_lib/optim/optim := -O3 -fno-math-errno
# Sums and the memory limit they are held against: plain loops that should not wait for anything but memory. Addition by addition, so the same bits.
CFLAGS_FILE_lib/base/training/lanes := -O3
CFLAGS_FILE_client/post_rows := -O3
CFLAGS_FILE_ps/sums := -O3
CFLAGS_FILE_lib/base/training/encoding := -O3 -fno-math-errno
CFLAGS_FILE_cli/bench/bench_allreduce := -O3
CFLAGS_FILE_tests/e2e/large_trainer := -O3

# Plugins: only where their libraries are. Program and plugin carry a hash of the sources that both are made of, and refuse each other when it differs.
OMPI := $(shell pkg-config --exists ompi-c 2>/dev/null && echo yes)
PRELOAD := build/release/plugins/viaduct-preload.so
PLUGINS := $(PRELOAD) $(if $(OMPI),$B/plugins/viaduct-mpi.so)
COLL_SOURCES := $(sort $(wildcard collectives/*.[ch]) lib/base/training/lanes.c lib/base/training/lanes.h lib/base/training/layout.c lib/base/training/layout.h lib/base/err.h lib/device/device.h)
CFLAGS_FILE_collectives/plugin := -include $B/build_id.h
CFLAGS_FILE_collectives/mpi_plugin := -include $B/build_id.h $(if $(OMPI),$(shell pkg-config --cflags ompi-c))

.SECONDARY:
.PHONY: all help lint unit test demo deps clean check-all bench oracle always

#: all            what plain `make` does: ./viaduct, libviaduct.so, plugins (MODE=asan or tsan: sanitizer builds below build/)
all: viaduct $(PLUGINS) libviaduct.so

include lib/device/cuda/cuda.mk

#: help           this list
help:
	@sed -n 's/^#: //p' Makefile lib/device/cuda/cuda.mk tests/tests.mk tests/tiers.mk tests/fake/*.mk tests/sim/sim.mk packaging/packaging.mk

# gold links the hundreds of unit tests in a quarter of the time.
UNIT_LINKER := $(if $(filter yes,$(STRICT)),$(if $(wildcard /usr/bin/ld.gold),-fuse-ld=gold))

define FOLDER_RULES
SRC_$1 := $$(filter-out %_plugin.c $$(OTHER_ARCH_SRC),$$(wildcard $2/*.c) \
    $$(filter-out $$(addsuffix /%,$$(filter $2/%,$$(BUILT_APART))),$$(wildcard $2/*/*.c)))
OBJ_$1 := $$(SRC_$1:%.c=$$B/%.o)
$$B/lib/$1.a: $$(OBJ_$1)
	@mkdir -p $$(@D) && rm -f $$@ && ar rcsD $$@ $$^
UNIT_$1 := $$(patsubst tests/unit/$1/%.c,$$B/tests/unit/$1/%,$$(wildcard tests/unit/$1/*_test.c))
$$(UNIT_$1): $$B/%: $$B/%.o $$(foreach f,$$(CLOSURE_$1),$$B/lib/$$f.a)
	@mkdir -p $$(@D) && $$(CC) $$(ALL_LDFLAGS) $$(UNIT_LINKER) $$(FRESH) -o $$@ $$< -Wl,--start-group $$(filter %.a,$$^) -Wl,--end-group $$(LIBS) -lcmocka
.PHONY: unit-$1
unit-$1: $$(UNIT_$1)
	@tests/run.sh $$(UNIT_$1)
endef
$(foreach f,$(FOLDERS),$(eval $(call FOLDER_RULES,$f,$(call path_of,$f))))

.PHONY: check-libraries
check-libraries:
	@bash packaging/libraries.sh check $(CC) $(CPPFLAGS) $(CFLAGS)

$B/%.o: %.c | $(NOT_READY)
	@mkdir -p $(@D)
	@echo "  CC $<"
	@$(CC) $(ALL_CFLAGS) $(CFLAGS_FILE_$*) -MMD -MP -c -o $@ $<

# Without this, make searches its built-in rules for each of these files, which takes a second.
%.d: ;
# Makes for other modes and for clang-tidy run beside this one, and must not read half a file.
ifneq ($(filter-out layers lint tidy/%,$(or $(MAKECMDGOALS),all)),)
-include $(shell find $B $(if $(filter release,$(MODE)),build/fuzz) -name '*.d' 2>/dev/null)
endif

$B/build_id.h: $(COLL_SOURCES)
	@mkdir -p $(@D)
	@echo '#define COLL_BUILD_ID "'"$$(cat $^ | sha256sum | cut -c1-32)"'"' >$@
$B/collectives/plugin.o $B/collectives/mpi_plugin.o: $B/build_id.h

# For the lineage of models: which commit was built, with "-dirty" when more than it was. Nothing where there is no repository. Makes that tests
# start are told it: a file that is edited meanwhile does not build the program anew below them.
ifeq ($(origin VIADUCT_COMMIT),undefined)
VIADUCT_COMMIT := $(if $(wildcard .git),$(shell git describe --always --dirty --abbrev=40 --exclude '*' 2>/dev/null))
endif
export VIADUCT_COMMIT
COMMIT_LINE := $(if $(VIADUCT_COMMIT),#define VIADUCT_COMMIT "$(VIADUCT_COMMIT)")
CFLAGS_FILE_lib/report/report := -include $B/commit.h
CFLAGS_FILE_export/card := -include $B/commit.h
$B/commit.h: always
	@mkdir -p $(@D)
	@echo '$(COMMIT_LINE)' | cmp -s - $@ || echo '$(COMMIT_LINE)' >$@
$B/lib/report/report.o $B/export/card.o: $B/commit.h

$B/plugins/viaduct-mpi.so: $B/collectives/mpi_plugin.o $B/lib/collectives.a $B/lib/base.a
	@echo "  LD $@"
	@mkdir -p $(@D) && $(CC) $(ALL_LDFLAGS) -shared -o $@ $^ $(shell pkg-config --libs ompi-c 2>/dev/null) $(LIBS)

# It enters every process of a user's program, so all modes share one build without a sanitizer.
# Lazy binding would take kilobytes of a caller's stack. An older glibc in a container has dlsym in libdl.
# musl lacks the functions of _FORTIFY_SOURCE. With -Wp, the -U also follows a packager's -Wp,-D.
PRELOAD_LINK := $(CC) $(filter-out -fsanitize%,-std=c23 -D_GNU_SOURCE -I. -fPIC -fvisibility=hidden $(WARN) $(CFLAGS_release) \
    $(CPPFLAGS) $(CFLAGS) $(LDFLAGS)) -shared -Wl,--as-needed,-z,now,-z,defs -include worker/preload/old_glibc.h \
    $(sort $(wildcard worker/preload/*.c)) client/exit_code.c -Wl,--no-as-needed -l:libdl.so.2 -Wp,-U_FORTIFY_SOURCE
$(PRELOAD): $(wildcard worker/preload/*.[ch]) client/exit_code.c Makefile | $(NOT_READY)
	@echo "  LD $@"
	@mkdir -p $(@D) && $(PRELOAD_LINK) -o $@.$(MODE) && mv $@.$(MODE) $@

PROGRAM := $(if $(filter release,$(MODE)),viaduct,$B/viaduct)
$(PROGRAM): $(foreach f,$(FOLDERS),$B/lib/$f.a)
	@echo "  LD $@"
	@mkdir -p $(@D) && $(CC) $(ALL_LDFLAGS) $(FRESH) $(CONSOLE) -o $@ -Wl,--start-group $^ -Wl,--end-group $(LIBS)

# What a training program of one's own links: client/viaduct.h and nothing else is visible. The soname's number changes with that header's meaning.
SONAME := libviaduct.so.1
LIBVIADUCT := $(if $(filter release,$(MODE)),libviaduct.so,$B/libviaduct.so)
$(LIBVIADUCT): $(foreach f,$(CLOSURE_client),$B/lib/$f.a)
	@echo "  LD $@"
	@mkdir -p $(@D) && $(CC) $(filter-out -rdynamic,$(ALL_LDFLAGS)) $(FRESH) -shared -Wl,-soname,$(SONAME) -o $@ -Wl,--whole-archive $B/lib/client.a \
	    -Wl,--no-whole-archive -Wl,--start-group $(filter-out %/client.a,$^) -Wl,--end-group $(LIBS)
	@ln -sf $(@F) $(@D)/$(SONAME)

#: layers         each folder of C code, then the folders that it may use
layers:
	@printf '%s\n' $(foreach f,$(FOLDERS),'$(call path_of,$f): $(foreach g,$(filter-out $f,$(CLOSURE_$f)),$(call path_of,$g))') 'worker/preload: '
.PHONY: layers

#: format         lays out every C file as .clang-format says (clang-format 22)
format:
	@clang-format-22 -i $$(git ls-files '*.c' '*.h' '*.cu' '*.cuh')
.PHONY: format

#: clean          removes everything that was built
clean:
	rm -rf build viaduct libviaduct.so*

# ---- everything ----
#: deps           installs what is missing (apt)
deps:
	@bash tests/deps.sh

include packaging/packaging.mk
include tests/tests.mk

# It tests what FRESH does, so it is linked as the program is.
$B/tests/e2e/files_driver: $B/tests/e2e/files_driver.o $(foreach f,$(CLOSURE_coordinator),$B/lib/$f.a)
	@$(CC) $(ALL_LDFLAGS) $(FRESH) -o $@ $< -Wl,--start-group $(filter %.a,$^) -Wl,--end-group $(LIBS)
test-programs: $(if $(filter release,$(MODE)),$B/tests/e2e/files_driver)

#: man            build/viaduct.1 and build/viaduct-spec.5, made of the tables of verbs and keys (man -l build/viaduct.1)
man: build/viaduct.1 build/viaduct-spec.5
build/viaduct.1: viaduct
	@./viaduct help --man >$@
build/viaduct-spec.5: viaduct
	@./viaduct schema --man >$@
#: reference      writes docs/manual/spec.md, commands.md and notices.md, after a change of their tables
reference: viaduct
	@./viaduct schema --markdown >docs/manual/spec.md
	@./viaduct help --markdown >docs/manual/commands.md
	@./viaduct help notices >docs/manual/notices.md
#: docs           builds the manual as a site, into build/site
docs:
	@bash tests/oracle/venv.sh docs
	@PATH="$(CURDIR)/build/venv-oracle/bin:$$PATH" NO_MKDOCS_2_WARNING=1 python -I -m mkdocs build
	@echo "to read it: python3 -m http.server --bind 127.0.0.1 --directory build/site"
.PHONY: man reference docs

#: demo           the main job, into build/demo/<UTC time>: a torchrun program over two sites, a kill, pruning, a server; installs what is missing
demo:
	@bash tests/deps.sh build
	@bash tests/oracle/venv.sh export
	@$(MAKE) --no-print-directory all
	@bash jobs/examples/demo.sh

#: demo-lanes     trains, prunes and quantizes a built-in CNN over two sites into build/demo/lanes-<UTC time>; needs no PyTorch
demo-lanes:
	@bash tests/deps.sh build
	@$(MAKE) --no-print-directory all
	@./viaduct run jobs/examples/fashion-mnist.yaml --dir build/demo/lanes-$$(date -u +%Y%m%dT%H%M%SZ)

#: demo-gpt       trains a GPT with PyTorch over two sites into build/demo/gpt-<UTC time> and prints what it writes; installs PyTorch into build/
demo-gpt:
	@bash tests/deps.sh pytorch
	@bash tests/oracle/venv.sh torch
	@$(MAKE) --no-print-directory all
	@run=build/demo/gpt-$$(date -u +%Y%m%dT%H%M%SZ) && \
	    PATH="$$PWD/build/venv-oracle/bin:$$PATH" ./viaduct run jobs/examples/gpt/spec.yaml --dir $$run && \
	    sed -n '/^---/,$$p' $$run/log/worker-onprem-0.out | fold -s -w 100 && echo "report: $$run/report.html"
.PHONY: demo-lanes demo-gpt

#: walk-chat      fine-tunes a chat model over two sites, quantizes it, serves it and asks it; installs its tools into build/
#: walk-images    the same for an image classifier, with 32 clients through a promotion and a rollback
walk-chat walk-images: walk-%:
	@bash tests/deps.sh walk
	@$(MAKE) --no-print-directory all
	@bash jobs/examples/walk.sh $*
.PHONY: walk-chat walk-images

#: bench          times the features of an unchanged program, each beside a baseline
bench: all
	@bash tests/oracle/venv.sh export tools
	@build/venv-oracle/bin/python bench/features.py
