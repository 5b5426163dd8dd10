# Installing and packing: lists and scripts are in packaging/.
PREFIX ?= /usr/local
LIBDIR ?= $(PREFIX)/lib
VERSION := $(shell sed -n 's/^\#define VIADUCT_VERSION "\(.*\)"/\1/p' lib/base/base.h)
INSTALL_ENV := DESTDIR='$(DESTDIR)' PREFIX='$(PREFIX)' LIBDIR='$(LIBDIR)' VERSION=$(VERSION) SONAME=$(SONAME) BUILD=$B

.PHONY: install uninstall bundle wheel wheel-files portable deb gpu-programs
#: install        into $(DESTDIR)$(PREFIX), /usr/local unless PREFIX= says so: program, library, header, viaduct.pc, plugins, examples, manual, completions, systemd unit
install: all
	@$(INSTALL_ENV) packaging/install.sh install
#: uninstall      takes away what `make install` with the same PREFIX and DESTDIR put there
uninstall:
	@$(INSTALL_ENV) packaging/install.sh uninstall

# ---- a folder that runs anywhere with a glibc that is not older than here ----
# DT_RPATH, not DT_RUNPATH: it holds for what the libraries need in their turn, and comes before an LD_LIBRARY_PATH that a site's modules have set.
# No build id: it would be of the debug information, so of the folder that the sources lie in.
BUNDLE := build/bundle
BUNDLE_LINK := $(CC) $(filter-out -rdynamic,$(ALL_LDFLAGS)) -s -Wl,--build-id=none,--disable-new-dtags
$(BUNDLE)/made/viaduct: $(foreach f,$(FOLDERS),$B/lib/$f.a)
	@echo "  LD $@"
	@mkdir -p $(@D) && $(BUNDLE_LINK) $(FRESH) $(CONSOLE) -Wl,-rpath,'$$ORIGIN/../lib' -o $@ -Wl,--start-group $^ -Wl,--end-group $(LIBS)
$(BUNDLE)/made/libviaduct.so: $(foreach f,$(CLOSURE_client),$B/lib/$f.a)
	@echo "  LD $@"
	@mkdir -p $(@D) && $(BUNDLE_LINK) $(FRESH) -Wl,-rpath,'$$ORIGIN' -shared -Wl,-soname,$(SONAME) -o $@ -Wl,--whole-archive $B/lib/client.a \
	    -Wl,--no-whole-archive -Wl,--start-group $(filter-out %/client.a,$^) -Wl,--end-group $(LIBS)
$(BUNDLE)/made/viaduct-mpi.so: $B/collectives/mpi_plugin.o $B/lib/collectives.a $B/lib/base.a
	@mkdir -p $(@D) && $(BUNDLE_LINK) -shared -o $@ $^ $(shell pkg-config --libs ompi-c 2>/dev/null) $(LIBS)
$(BUNDLE)/made/viaduct-preload.so: $(PRELOAD)
	@mkdir -p $(@D) && strip -R .note.gnu.build-id -o $@ $<
$(BUNDLE)/made/viaduct-cuda.so: $(CUDA_PLUGIN)
	@mkdir -p $(@D) && strip -R .note.gnu.build-id -o $@ $<

MOVABLE := $(addprefix $(BUNDLE)/made/,viaduct libviaduct.so $(notdir $(PLUGINS)))

# Tests and benchmarks for GPUs travel with the bundle, where they use its libraries. The tests need cmocka.
CMOCKA := $(if $(CUDA_PLUGIN),$(shell pkg-config --exists cmocka 2>/dev/null && echo yes))
GPU_PROGRAMS := $(if $(CUDA_PLUGIN),$(patsubst %.c,$B/%,\
    $(if $(CMOCKA),$(wildcard tests/gpu/*_test.c)) $(wildcard tests/gpu/*_bench.c) $(if $(CMOCKA),tests/unit/net/rdma_test.c)))
$(GPU_PROGRAMS): private ALL_LDFLAGS += \
    -Wl,--disable-new-dtags,-rpath,'$$ORIGIN/$(shell realpath -ms --relative-to=$(@D) lib)'
#: gpu-programs   what tests/gpu/run.sh and bench/gpu.sh run
gpu-programs: all $(GPU_PROGRAMS)
	@[ -z '$(CUDA_PLUGIN)' ] || [ -n '$(CMOCKA)' ] || \
	    echo "viaduct: the C tests for GPUs are left out. They need cmocka: apt-get install libcmocka-dev, or dnf install libcmocka-devel" >&2

#: bundle         build/bundle/viaduct-VERSION and the same as .tar.zst: with its own libraries, for nodes where nothing may be installed
bundle: gpu-programs $(MOVABLE)
	@$(INSTALL_ENV) BUNDLE=$(BUNDLE) GPU_PROGRAMS='$(GPU_PROGRAMS)' packaging/bundle.sh

# What hatch_hooks.py puts into the package as viaduct/bundle. The second copy of the package is for a Python of the ranks that lacks it.
wheel-files: $(MOVABLE)
	@rm -rf build/$@
	@install -D -m 755 $(BUNDLE)/made/viaduct build/$@/bin/viaduct
	@install -D -m 755 $(BUNDLE)/made/libviaduct.so build/$@/lib/$(SONAME)
	@mkdir build/$@/lib/viaduct
	@umask 022 && cp --parents --no-preserve=mode -t build/$@/lib/viaduct \
	    $$(find python/viaduct -name '*.py' -o -name '*.env' -o -name py.typed)
	@for plugin in $(notdir $(PLUGINS)); do install -m 644 $(BUNDLE)/made/$$plugin build/$@/lib/viaduct || exit; done

#: wheel          build/wheel/viaduct_train-VERSION-*.whl: the Python package, the program and its libraries, for `pip install`
wheel: wheel-files
	+@packaging/wheel.sh

#: portable       the wheel and the bundle for glibc 2.28 (RHEL 8) and newer, into build/portable; needs micromamba
portable:
	+@packaging/portable.sh

#: deb            Debian packages into build/deb: viaduct, viaduct-mpi, libviaduct1, libviaduct-dev
deb:
	@VERSION=$(VERSION) packaging/deb.sh
