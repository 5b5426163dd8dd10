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
