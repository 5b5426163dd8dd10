"""A rank keeps the memory that a step frees, unless the user has set up the allocator."""
import os
import subprocess
import sys
from pathlib import Path

import pytest

MODULE = Path(__file__).resolve().parents[2] / "python/viaduct/loop/allocator.py"
PROBE = """
import ctypes, runpy, sys
runpy.run_path(sys.argv[1])["keep_freed_memory"]()
libc = ctypes.CDLL(None)
libc.malloc.restype = libc.sbrk.restype = ctypes.c_void_p
block = libc.malloc(20 << 20)
libc.free(ctypes.c_void_p(block))
print(block < libc.sbrk(0))     # still a part of the heap
"""


@pytest.mark.parametrize(("own", "kept"), [
    ({}, True),
    ({"MALLOC_TRIM_THRESHOLD_": "0"}, False),
    ({"GLIBC_TUNABLES": "glibc.malloc.trim_threshold=0"}, False),
])
def test_freed_memory(own, kept):
    plain = {name: value for name, value in os.environ.items()
             if not name.startswith(("MALLOC_", "GLIBC_TUNABLES"))}
    said = subprocess.check_output([sys.executable, "-c", PROBE, MODULE], env=plain | own)
    assert said.decode().strip() == str(kept)


HUGE_PROBE = """
import ctypes, re, runpy, sys
def resident_kb():
    return int(re.search(r"RssAnon:\\s*(\\d+)", open("/proc/self/status").read())[1])
keep, before_kb = runpy.run_path(sys.argv[1])["keep_freed_memory"], resident_kb()
keep(on_cpu=sys.argv[2] == "True")
assert resident_kb() - before_kb < 8000
libc = ctypes.CDLL(None)
libc.malloc.restype = ctypes.c_void_p
block = [libc.malloc(20 << 20) for _ in range(8)][-1]
for first, end, flags in re.findall(r"(?ms)^(\\w+)-(\\w+) .*?^VmFlags:(.*?)$",
                                    open("/proc/self/smaps").read()):
    if int(first, 16) <= block < int(end, 16):
        print("hg" in flags.split())
"""


@pytest.mark.parametrize("on_cpu", [True, False])
def test_a_rank_on_cpus_asks_for_huge_pages_and_takes_no_memory_ahead(on_cpu):
    plain = {name: value for name, value in os.environ.items()
             if not name.startswith(("MALLOC_", "GLIBC_TUNABLES"))}
    said = subprocess.check_output([sys.executable, "-c", HUGE_PROBE, MODULE, str(on_cpu)],
                                   env=plain, text=True)
    assert said.strip() == str(on_cpu and Path("/sys/kernel/mm/transparent_hugepage").exists())
