"""An unchanged program in Apptainer, as a user without root, in images with Python 3.9 and PyTorch.

Needs root, to become that user, and micromamba.
"""
import fcntl
import os
import re
import shutil
import signal
import sys
from pathlib import Path

import harness
import pytest
from installing import ROOT, call
from other_build import JOBS
from torchrun.runs import NAMES, World

from viaduct.torchrun.entry import needs

USER = 4321
TOP = ROOT / "build/images"
TOOLS = ROOT / "build/tools/apptainer/bin"
PACKAGES = "python=3.9", "pytorch=2.7=cpu_generic*", "numpy", "bash", "sysroot_linux-64=2.28"
GLIBC = ("ld-linux-x86-64.so.2", "libc.so.6", "libm.so.6", "libdl.so.2", "libpthread.so.0",
         "librt.so.1", "libutil.so.1", "libresolv.so.2", "libnss_files.so.2")
# Apptainer wants an entry in /etc/passwd.
BECOME = ('mount --bind "$0" /etc/passwd && '
          f'exec setpriv --reuid {USER} --regid {USER} --clear-groups "$@"')


def make_image(root, python, glibc):
    (TOP / "empty.def").write_text("Bootstrap: scratch\n")
    call(TOOLS / "apptainer", "build", "--force", "--sandbox", root, TOP / "empty.def")
    root.chmod(0o755)
    for name in "opt", "bin", "lib64", "lib":
        (root / name).mkdir()
    call("cp", "-al", python, root / "opt/python")
    for name in GLIBC:
        shutil.copy(glibc / name, root / "lib64")
    (root / "lib/x86_64-linux-gnu").symlink_to("../lib64")
    for name, target in ("sh", "bash"), ("python3", "python3"):
        (root / "bin" / name).symlink_to(f"../opt/python/bin/{target}")
    for name in "passwd", "group":
        (root / "etc" / name).touch()


@pytest.fixture(scope="module")
def images():
    """`old` has glibc 2.28, and `new` this machine's. Neither has the libraries of Viaduct."""
    call(ROOT / "tests/oracle/tools.sh", "apptainer")
    TOP.mkdir(exist_ok=True)
    with open(TOP / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)    # tests run side by side
        if not (TOP / "complete").exists():
            python = TOP / "python"
            shutil.rmtree(python, ignore_errors=True)
            call("micromamba", "create", "-q", "-y", "--override-channels", "-c", "conda-forge",
                 "-p", python, "--relocate-prefix", "/opt/python", *PACKAGES,
                 CONDA_OVERRIDE_GLIBC="2.28")
            make_image(TOP / "old", python, python / "x86_64-conda-linux-gnu/sysroot/lib64")
            make_image(TOP / "new", python, Path("/lib/x86_64-linux-gnu"))
            (TOP / "complete").touch()
    return TOP


class Contained(World):
    """Its script starts Apptainer with `options`. Each site has a working folder of its own."""

    def __init__(self, folder, image, options, ranks, command="python3 train.py"):
        super().__init__(folder, folder / "train.sh", ranks=ranks, saves="out",
                         resume_args=["--resume"], coordinator={"silence_seconds": 120})
        self.image, self.options, self.command = image, options, command
        self.sites = NAMES[:len(ranks)]
        (folder / "bin/python3").write_text(
            f'#!/bin/sh\n[ "$2" != viaduct.torchrun ] || cd {folder}/sites/"$VIADUCT_SITE"\n'
            f'exec {os.path.realpath(sys.executable)} "$@"\n')
        (folder / "home").mkdir()
        (folder / "passwd").write_text(f"user:x:{USER}:{USER}::{folder}/home:/bin/sh\n")
        for site in map(self.site, self.sites):
            shutil.copy(Path(__file__).with_name("container_job.py"), site / "train.py")
            (site / "gates").mkdir()

    def viaduct(self, *words, **environment):
        script = self.folder / "train.sh"
        script.write_text(
            f'#!/bin/sh\nexec apptainer exec {self.options} {self.image} {self.command} "$@"\n')
        script.chmod(0o755)
        call("chown", "-R", f"{USER}:{USER}", self.folder)
        return super().viaduct(
            *words, before=("unshare", "--mount", "sh", "-c", BECOME, self.folder / "passwd"),
            HOME=str(self.folder / "home"), PATH=f"{TOOLS}:{os.environ['PATH']}", **environment)

    def refused(self):
        """The message with which the first start ends. The run is then removed."""
        said = self.failed()
        assert not harness.report(self.dir)["restarts"]
        shutil.rmtree(self.dir)
        (self.folder / "terminal").unlink()
        return said

    def add_options(self, said):
        options = re.search(r"With Apptainer, add `(.*?)`", said)[1]
        self.options += " " + re.sub(f"{self.folder}/sites/.", '"$PWD"', options)

    def hold(self, step, holds=True):
        for site in map(self.site, self.sites):
            gate = site / f"gates/hold-{step}"
            gate.touch() if holds else gate.unlink()

    def await_hold(self, step, start):
        logs = list(self.folder.glob("run/log/worker-*.out"))
        return logs and all(f"start {start} holds at step {step}\n" in log.read_text()
                            for log in logs)

    def kill_a_rank(self):
        os.kill(max(pid for pid, words in harness.command_lines() if words[1:2] == [b"train.py"]
                    and Path(os.path.realpath(f"/proc/{pid}/cwd")).is_relative_to(self.folder)),
                signal.SIGKILL)


def survives(world, size):
    """A stop with a save, a resume, a kill and a restart lead to the exact weights."""
    world.hold(8)
    run = world.start()
    world.wait_for(lambda: world.await_hold(8, 0))
    assert world.viaduct("stop", world.dir).wait() == 0
    run.wait()
    report = harness.report(world.dir)
    assert (report["status"], report["checkpoint"]["step"]) == ("stopped", 8), world.story()
    assert not world.notices()
    world.hold(8, False)
    world.hold(13)
    run = world.start("--resume")
    world.wait_for(lambda: world.await_hold(13, 1))
    world.wait_for(lambda: harness.report(world.dir)["checkpoint"]["step"] == 10)
    world.kill_a_rank()
    world.wait_for(lambda: harness.report(world.dir)["restarts"])
    world.hold(13, False)
    assert len(world.ends(run)["restarts"]) == 1
    assert world.notices() == world.notices("restarted")
    for site in world.sites:
        output = world.output(site)
        assert "start 1 after step 8: Python 3.9" in output and "start 2 after step 10" in output
        assert f"weights [{sum(range(21)) * (size + 1) / 2}]" in output and f"user {USER}" in output


def test_python_3_9_compiles_the_whole_package(images, tmp_path):
    call(images / "python/bin/python3", "-m", "compileall", "-q", ROOT / "python",
         PYTHONPYCACHEPREFIX=tmp_path)


def test_default_mounts_need_only_the_folder_of_viaduct(workspace, images):
    world = Contained(workspace, images / "new", "", (1, 1))
    said = world.refused()
    assert "container lacks Viaduct's code. " in said
    world.add_options(said)
    survives(world, 2)


@pytest.mark.parametrize("page", ["guide/program.md", "manual/containers.md"])
def test_the_scripts_of_the_manual(workspace, images, page):
    script, = re.findall(r"```sh\n(.*?)```", (ROOT / "docs" / page).read_text(), re.S)
    options = re.search(r"apptainer exec (.*) pytorch.sif python3 train.py", script, re.S)
    world = Contained(workspace, images / "new", options[1].replace("/opt/viaduct", str(ROOT)),
                      (1,))
    shutil.copy(needs.VARIABLES_FILE, world.site("a"))
    world.completed()
    assert "weights [210.0]" in world.output("a") and not world.notices()


def test_an_older_glibc_gets_the_remedy(workspace, images):
    world = Contained(workspace, images / "old", f"--bind {ROOT}", (1, 1))
    assert re.search(r"the image has glibc 2\.28, .* Run `make portable`", world.refused())


def test_containall_with_an_older_glibc_and_the_portable_wheel(workspace, images, monkeypatch):
    call("make", JOBS, "portable")
    wheel, = ROOT.glob("build/portable/*.whl")
    call(sys.executable, "-m", "pip", "install", "--no-index", "--target", workspace / "packages",
         wheel, PIP_CONSTRAINT="")
    monkeypatch.setattr(harness, "PROGRAM", str(workspace / "packages/viaduct/bundle/bin/viaduct"))
    # The shell inside must outlive the stop, or the container would end before the save.
    world = Contained(workspace, images / "old", "--containall", (2, 2),
                      """sh -c 'python3 train.py "$@"; exit' sh""")
    world.add_options(world.refused())
    survives(world, 4)
    assert "glibc 2.28" in world.output("b", 1)


def test_an_image_keeps_its_pythonpath(workspace, images):
    image = images / "with_path"
    shutil.rmtree(image, ignore_errors=True)
    call("cp", "-al", images / "new", image)
    (image / "own").mkdir()
    (image / "own/of_image.py").write_text("import runpy; runpy.run_path('train.py')")
    (image / ".singularity.d/env/10-docker2singularity.sh").write_text(
        'export PYTHONPATH="${PYTHONPATH:-"/own"}"\n')
    world = Contained(workspace, image, f"--bind {ROOT}", (1,), "python3 -m of_image")
    said = world.refused()
    assert "container lacks Viaduct's variables. " in said
    world.add_options(said)
    world.completed()
    assert "weights [210.0]" in world.output("a")
