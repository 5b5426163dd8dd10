"""The released commits, built from the git history, and today's build beside them."""
import fcntl
import functools
import json
import os
import re
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

import harness
from runner.cache import Entry, key_of

# Oldest first. A new release is one more line here.
RELEASES = {
    "d8d8168": "d8d8168c0a560706e1a2837650b5daa7903ab762",
    "833f3ff": "833f3ff300a011da1e194eea4986f6f4f56c4c52",
    "22b4dc13": "22b4dc13a5b9d3872126668045942c97659bb167",
    "8a3b021a": "8a3b021a7641c59b4601f9ed4484c2ed53a1ef34",
    "38840142": "388401421319949666c3ee62370531351da895eb",
    "688b4386": "688b43862b1d0371063a0032849eadd733946f8e",
}
FIRST, *_, NEWEST = RELEASES
WITH_PYTHON = list(RELEASES)[1:]
# These also have the audit log, registry 3, private values, and export.gate.max_total_drop.
WITH_OWN_LOOPS = list(RELEASES)[2:]
WITH_TORCHRUN = list(RELEASES)[3:]
# These store what the release before them stores, apart from what test_compat_local_steps.py
# covers. So the other tests that train try them only with TEST_FULL.
LIKE_EARLIER = {"8a3b021a", "38840142", "688b4386"}

# Without optimization a release builds several times faster. Its bits stay the same with the plain
# kernels, which have no fused multiply-add. The first release has no VIADUCT_KERNELS, so the
# builds are told that the CPU has nothing better. A newer compiler may warn of more.
MAKE = ["make", "-s", "viaduct", "libviaduct.so", "CFLAGS_release=-pipe", "WARN=-w", "NVCC=",
        "CFLAGS=-O0 '-D__builtin_cpu_supports(feature)=0'"]
TIMEOUT_S = 300
# What the server of forks imports for the scripts of releases.
FRAMEWORKS = ("transformers.trainer", "transformers.models.llama.modeling_llama",
              "trl.trainer.sft_trainer", "lightning.pytorch")


def cases(names):
    """Makes the parameters of a test that trains with each of these releases."""
    import pytest  # make builds the releases with a Python that may lack it
    return [pytest.param(name, marks=[pytest.mark.full] if name in LIKE_EARLIER else [])
            for name in names]


@dataclass(frozen=True)
class Build:
    tree: Path
    program: Path

    @property
    def is_early(self):
        return self != TODAY and self.tree.name not in WITH_OWN_LOOPS

    def environment(self, failpoint=None):
        return harness.environment(failpoint, VIADUCT_KERNELS="plain",
                                   LD_LIBRARY_PATH=str(self.tree))

    def call(self, *args, cwd, code=0, failpoint=None):
        """Runs the program to its end. code=None accepts any exit code."""
        result = subprocess.run([self.program, *map(str, args)], cwd=cwd, text=True, check=False,
                                env=self.environment(failpoint), capture_output=True,
                                stdin=subprocess.DEVNULL, timeout=TIMEOUT_S)
        assert code in (None, result.returncode), (
            f"{result.args}: exit code {result.returncode}\n{result.stdout}{result.stderr}")
        return result

    def json(self, *args, cwd):
        return json.loads(self.call(*args, "--json", cwd=cwd).stdout)

    def start(self, *args, cwd, failpoint=None):
        # A process that a test has paused is not taken for dead, also on a busy machine.
        env = {**self.environment(failpoint), "VIADUCT_LEASE_MS": "60000"}
        return subprocess.Popen([self.program, *map(str, args)], cwd=cwd, start_new_session=True,
                                env=env, stdin=subprocess.DEVNULL)

    def header(self, name):
        """Returns its text. Releases up to 688b4386 have no folder lib/."""
        return (self.tree / ("lib" if (self.tree / "lib").is_dir() else "") / name).read_text()

    def start_slowly(self, *args, cwd):
        """A run that leaves the CPU to others. The first release cannot be slowed down."""
        slow = "name:slow" in self.header("base/failpoint.h")
        return self.start(*args, cwd=cwd, failpoint="worker-lanes:slow:50" if slow else None)

    def train(self, folder, *args, failpoint=None):
        """Runs folder/job.yaml into folder/run, and returns the report of the completed run."""
        run = folder / "run"
        result = self.call("run", "job.yaml", "--dir", run, *args, cwd=folder, code=None,
                           failpoint=failpoint)
        wrong = harness.complete(run, result)
        assert not wrong, wrong
        return harness.report(run)

    def compile(self, source, out):
        """A trainer, with this build's header. It loads the library of the build that starts it."""
        subprocess.run([os.environ.get("CC", "gcc"), "-std=c11", "-D_GNU_SOURCE", "-Wall",
                        "-Werror", f"-I{self.tree}", source, "-o", out, f"-L{self.tree}",
                        "-lviaduct", "-lm"], check=True)
        return out


TODAY = Build(harness.ROOT, Path(harness.PROGRAM))


def unpack(commit, tree):
    archive = subprocess.run(["git", "archive", commit], cwd=harness.ROOT, capture_output=True,
                             check=False)
    assert archive.returncode == 0, (
        f"these tests need the git history with {commit}; a shallow clone gets it by "
        f"`git fetch --unshallow`: {archive.stderr.decode()}")
    shutil.rmtree(tree, ignore_errors=True)
    tree.mkdir()
    subprocess.run(["tar", "-x", "-C", tree], input=archive.stdout, check=True)


def toolchain(tree, env):
    """The compiler, and the text of the system's headers that the tree includes."""
    compiler = env.get("CC", "gcc").split()
    headers = {name for source in tree.rglob("*.[ch]")
               for name in re.findall(rb"(?m)^#include (<\S+>)", source.read_bytes())}
    text = b"".join(b"#if __has_include(%b)\n#include %b\n#endif\n" % (name, name)
                    for name in sorted(headers))
    preprocess = ["-E", "-dD", "-w", "-D_GNU_SOURCE", "-DPCRE2_CODE_UNIT_WIDTH=8", "-"]
    return [subprocess.check_output([*compiler, *words], input=text, env=env)
            for words in (["--version"], preprocess)]


def build(commit, tree):
    """Puts the program and the library into the tree, from the cache if it has them."""
    # Nothing of the make that runs the tests, such as MODE, may reach this one.
    env = {key: value for key, value in os.environ.items()
           if key in ("PATH", "HOME", "CC", "PKG_CONFIG_PATH", "TMPDIR")}
    env["CCACHE_DISABLE"] = "1"
    key = key_of(commit, *MAKE, env.get("PKG_CONFIG_PATH", ""), *toolchain(tree, env))
    entry, made = Entry("release", key), tree / "made"
    if not entry.restore(made):
        subprocess.run([*MAKE, f"VIADUCT_COMMIT={commit}"], cwd=tree, env=env, check=True,
                       stdout=subprocess.DEVNULL)
        made.mkdir()
        for path in [tree / "viaduct", *tree.glob("libviaduct.so*")]:
            path.rename(made / path.name)
        entry.save(made)
    for path in list(made.iterdir()):
        path.rename(tree / path.name)


@functools.cache
def release(name):
    """Builds a release below build/compat, once for all test programs."""
    tree = harness.ROOT / "build/compat" / name
    tree.parent.mkdir(parents=True, exist_ok=True)
    stamp, recipe = tree / "built", key_of(*MAKE)
    with open(f"{tree}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not stamp.exists() or stamp.read_text() != recipe:
            unpack(RELEASES[name], tree)
            build(RELEASES[name], tree)
            stamp.write_text(recipe)
    return Build(tree, tree / "viaduct")
