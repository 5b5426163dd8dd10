"""rundir/versions_core.c, compiled by itself, so that a test can take a rule out of its source."""
import ctypes
import subprocess
import tempfile
from ctypes import c_bool, c_int, c_uint32, c_uint64
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[3] / "lib/base/rundir/versions_core.c"
OPEN, REFUSED, AGREED, FAILED, TRAINS = range(5)        # enum version_outcome
VERDICTS = None, "trains", "refused", "returned", "overtaken"       # enum version_verdict
# A struct that has changed must not be read with the layout below.
LAYOUT = """
#include <stddef.h>
_Static_assert(sizeof(struct version_facts) == 28 && offsetof(struct version_facts, proposal) == 12
               && VERSION_AGREED == 2 && VERSION_TRAINS == 4 && VERDICT_OVERTAKEN == 4, "layout");
"""


class Versions(ctypes.Structure):
    _fields_ = ("current", c_uint32), ("fallback", c_uint32)


class Facts(ctypes.Structure):
    _fields_ = (("current", c_uint32), ("fallback", c_uint32), ("of_current", c_int),
                ("proposed", c_uint32), ("base", c_uint32), ("is_forced", c_bool),
                ("of_proposal", c_int))


def build(code="", instead=""):
    source, facts = SOURCE.read_text(), ctypes.POINTER(Facts)
    assert not code or source.count(code) == 1, "the rule has moved"
    with tempfile.TemporaryDirectory(prefix="viaduct-test-") as folder:
        subprocess.run(["cc", "-shared", "-fPIC", f"-I{SOURCE.parents[3]}", "-o", f"{folder}/core",
                        "-xc", "-"], input=source.replace(code, instead) + LAYOUT, text=True,
                       check=True)
        core = ctypes.CDLL(f"{folder}/core")
    for name, (result, *arguments) in {
            "is_asked": (c_bool, facts, c_uint32), "is_on_trial": (c_bool, facts),
            "must_return": (c_bool, facts), "want_pause": (c_bool, facts),
            "next": (Versions, facts), "admit": (c_bool, c_uint64, c_uint64),
            "verdict": (c_int, facts, c_uint32, c_int)}.items():
        function = core[f"versions_{name}"]
        function.restype, function.argtypes = result, arguments
        setattr(core, name, function)
    return core
