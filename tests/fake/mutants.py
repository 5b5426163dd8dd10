#!/usr/bin/env python3
"""Shows that the kernel tests fail when one index is wrong, or one barrier is missing.

mutants.py FOLDER writes the kernel sources with all mutations in them. The variable MUTANT selects
one at run time, so one fake driver serves for all. Without an argument: runs them and prints TAP.
"""
import os
import re
import resource
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BUILD = ROOT / "build/release"
SOURCES = sorted([*ROOT.glob("lib/device/cuda/*.cu"), *ROOT.glob("lib/device/cuda/*.cuh")])
TESTS = {  # of each source: the program in tests/gpu, and its argument
    "checksum.cu": ("kernels_test", "test_checksums*"),
    "codecs.cu": ("kernels_test", "test_codecs*"),
    "kernel.cuh": ("kernels_test", "test_sums_of_lanes"),
    "layers.cu": ("layers_test", "test_kernel*"),
    "local.cu": ("kernels_test", "test_conversions*"),
    "optimizers.cu": ("kernels_test", "test_optimizers*"),
    "pieces.cu": ("kernels_test", "test_pieces*"),
    "sums.cu": ("kernels_test", "test_sums*"),
    "tile.cuh": ("kernels_test", "test_codecs*"),
}
# Comments, attributes and declarations of arrays contain no index.
NO_CODE = r"/\*(?s:.*?)\*/|#ifdef __CUDACC__(?s:.*?)#else|\[(?:[A-Z_ /]+)\]|value\)\[\d\]|\d\] = \{"
MUTATIONS = (  # a pattern, and its replacement; {on} is 1 in the selected mutant
    (r"__syncthreads\(\)", "({on} ? (void)0 : {text})"),
    (r"\]", " + {on}]"),
    # Before a remainder, adding one would only exchange the work of two threads.
    (r"(?:threadIdx|blockIdx)\.[xyz](?= %)", "({text} | {on})"),
    (r"(?:threadIdx|blockIdx)\.[xyz](?! == 0|\])(?: / WARP)?", "({text} + {on})"),
    (r"WHOLE_WARP, .*, \w+", "{text} << {on}"),
    (r"\bt\.(?:offset|number)\b", "({text} + 4 * {on})"),
)
HEAD = """#include <stdlib.h>
#ifndef MUTANT
static const int mutant = atoi(getenv("MUTANT"));
#define MUTANT(n) (mutant == n)
#endif
#line 1
"""


def mutated(source, mutants):
    """The new text of a source. Appends (source, place) of each mutation to `mutants`."""
    text = source.read_text()

    def replace(match):
        if not match.lastindex:
            return match[0]
        before = text[:match.start()].split("\n")
        mutants.append((source, f"{source.name}:{len(before)}: {before[-1].strip()} >>{match[0]}"))
        return MUTATIONS[match.lastindex - 1][1].format(text=match[0], on=f"MUTANT({len(mutants)})")

    return HEAD + re.sub("|".join([NO_CODE, *(f"({p})" for p, _ in MUTATIONS)]), replace, text)


def passes(source, mutant):
    program, argument = TESTS[source.name]
    env = dict(os.environ, MUTANT=str(mutant), CMOCKA_TEST_ABORT="1", FAKE_CUDA_DELAY_US="0",
               VIADUCT_DEVICE="cuda:0", VIADUCT_PLUGINS=str(BUILD / "plugins"),
               VIADUCT_CUDA_LIBRARIES=f"{BUILD}/mutants:{BUILD}/fake")
    command = [BUILD / "tests/gpu" / program, argument]
    return subprocess.run(command, env=env, capture_output=True).returncode == 0


def test(mutants):
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    failed = False
    for n, source in enumerate(SOURCES, 1):
        own = {i: place for i, (of, place) in enumerate(mutants, 1) if of == source}
        faults = [f"survived: {place}" for i, place in own.items() if passes(source, i)]
        faults += [] if passes(source, 0) else ["the test fails without a mutation"]
        ok = own and not faults
        failed |= not ok
        print(f"{'ok' if ok else 'not ok'} {n} - all {len(own)} mutants of {source.name} fail",
              *faults, sep="\n# ", flush=True)
    print(f"1..{len(SOURCES)}")
    sys.exit(failed)


def main():
    mutants = []
    texts = {source.name: mutated(source, mutants) for source in SOURCES}
    if missing := texts.keys() - TESTS.keys():
        sys.exit(f"{__file__}: add the test of {', '.join(missing)} to TESTS")
    if len(sys.argv) == 1:
        test(mutants)
    for name, text in texts.items():
        Path(sys.argv[1], name).write_text(text)


main()
