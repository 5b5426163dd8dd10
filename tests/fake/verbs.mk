# The fake libibverbs needs the real header. Without it, the tests of RDMA skip.
ifeq ($(shell pkg-config --exists libibverbs 2>/dev/null && echo yes),yes)
$B/fake/libibverbs.so.1: $B/tests/fake/verbs.o $B/tests/fake/verbs_qp.o
	@echo "  LD $@"
	@mkdir -p $(@D) && $(CC) $(ALL_LDFLAGS) -shared -Wl,-soname,$(@F) -Wl,-Bsymbolic -o $@ $^
$B/tests/unit/net/rdma_test: | $B/fake/libibverbs.so.1
endif
