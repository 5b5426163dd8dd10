"""Runs an unchanged program through `viaduct run`, and under torchrun as the oracle."""
import contextlib
import functools
import json
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import harness

TIMEOUT_S = 300
NAMES = "abcdefgh"
# The python3 of a run. It gives each site's parents that site's folder as their working folder.
# The releases up to 688b4386, which tests/compat runs, call a parent viaduct.world.
PYTHON = """#!/bin/sh
case "$1 $2" in "-m viaduct.torchrun" | "-m viaduct.world") ;; *) exec {python} "$@" ;; esac
own={folder}/sites/$VIADUCT_SITE
{enter} {python} "$@"
"""
# As on real machines, one path then names another folder at each site.
MOUNT = ("exec unshare -rm sh -c 'mount --bind \"$0\" \"$PWD\" && cd \"$PWD\" && exec \"$@\"' "
         '"$own"')
CHANGE = 'cd "$own" && exec'
# The same if programs are forks, which would not see a mount.
FORKING = """#!/bin/sh
case "$1 $2" in "-m viaduct.torchrun" | "-m viaduct.world") ;; *) exec {forking} "$@" ;; esac
parent=$2 && shift 2
cd {folder}/sites/"$VIADUCT_SITE" || exit
export TEST_SITECUSTOMIZE=1 TEST_PASS_SIGNALS=1
case "$VIADUCT_SITE$LOCAL_RANK $1" in "{fresh} "*) ;; *.py) set -- {forking} "$@" ;; esac
exec {python} -m "$parent" "$@"
"""


@functools.cache
def _can_mount():
    return subprocess.run(["unshare", "-rm", "mount", "--bind", "/tmp", "/tmp"],
                          capture_output=True, check=False).returncode == 0


class World(harness.Watched):
    """A run over the sites a, b, ... of this machine. Use the `workspace` fixture as `folder`.

    saves: checkpoint.folder. hub: the sites come by join(). `top` replaces keys of the spec, but
    adds to `worker` and `checkpoint`.

    With `forking`, a path of forks.python(), Viaduct's hook finds PyTorch imported. The rank
    `fresh`, such as "a0", still has the usual order.
    """

    patience_s = TIMEOUT_S

    forking = None

    def __init__(self, folder, program, *args, ranks=(1, 1), saves=None, resume_args=None,
                 hub=False, forking=None, fresh="", **top):
        self.forking = forking or self.forking
        self.folder = Path(folder)
        self.dir, self.spec = self.folder / "run", self.folder / "spec.yaml"
        sites = [{"name": NAMES[i], "via": "join" if hub else "local", "ranks": count, "threads": 1}
                 for i, count in enumerate(ranks)]
        spec = {"viaduct": "v1", "name": "world", "parallel": "torchrun", "export": None,
                "sites": sites}
        if hub:
            door = f"127.0.0.1:{harness.free_ports(1)[0]}"
            spec.update(sites=[{"name": "hub", "ranks": 0, "door": door}, *sites],
                        coordinator={"door": "hub"})
        spec.update(top, worker={"program": str(program), "args": [str(arg) for arg in args],
                                 **top.get("worker", {})})
        if resume_args is not None:
            spec["worker"]["resume_args"] = [str(arg) for arg in resume_args]
        if saves is not None:
            spec["checkpoint"] = {"folder": str(saves), **top.get("checkpoint", {})}
        for made in "work", "bin", *(f"sites/{site['name']}" for site in spec["sites"]):
            (self.folder / made).mkdir(parents=True, exist_ok=True)
        spec["worker"].setdefault("folder", str(self.folder / "work"))
        self.spec.write_text(json.dumps(spec))
        python = self.folder / "bin/python3"
        python.write_text((FORKING if self.forking else PYTHON).format(
            python=shlex.quote(sys.executable), folder=shlex.quote(str(self.folder)),
            forking=shlex.quote(self.forking or ""), fresh=fresh,
            enter=MOUNT if _can_mount() else CHANGE))
        python.chmod(0o755)

    def site(self, name):
        """That site's working folder."""
        return self.folder / "sites" / name

    def viaduct(self, *words, before=(), **environment):
        """Any command, in the background. It prints into terminal()."""
        path = f"{self.folder / 'bin'}{os.pathsep}{environment.pop('PATH', os.environ['PATH'])}"
        with (self.folder / "terminal").open("a") as terminal:
            return subprocess.Popen(
                [*before, harness.PROGRAM, *map(str, words)], stdout=terminal, stderr=terminal,
                env=harness.environment(PATH=path, **environment), cwd=self.folder / "work",
                start_new_session=True)

    def start(self, *words, **environment):
        (self.dir / "state/coordinator.addr").unlink(missing_ok=True)
        return self.viaduct("run", self.spec, "--dir", self.dir, *words, **environment)

    def join(self, site, *words, **environment):
        address = self.dir / "state/coordinator.addr"
        token = self.dir / f"state/tokens/{site}.token"
        self.wait_for(lambda: token.exists() and address.exists() and "tls:" in address.read_text())
        return self.viaduct("join", *words, "--token", token, "--dir", self.folder / f"join-{site}",
                            **environment)

    def terminate_all(self):
        """Sends SIGTERM to every process, as Slurm and systemd do."""
        for pid in harness.below(self.folder):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)

    def ends(self, process, code=0, status="completed"):
        """Returns the report."""
        self.wait_for(lambda: process.poll() is not None)
        report = harness.report(self.dir)
        assert (process.returncode, report.get("status")) == (code, status), self.story()
        return report

    def completed(self, *words, **environment):
        """The report of a run that must complete."""
        return self.ends(self.start(*words, **environment))

    def failed(self, *words, **environment):
        """The terminal's text of a run that must fail, in one line."""
        self.ends(self.start(*words, **environment), 3, "failed")
        return " ".join(self.terminal().split())

    def terminal(self):
        return (self.folder / "terminal").read_text(errors="replace")

    def output(self, site, rank=0):
        """What the program has printed, in all starts. rank: inside its site."""
        return "".join(path.read_text(errors="replace")
                       for path in self.folder.glob(f"*/log/worker-{site}-{rank}.out"))

    def notices(self, kind=None):
        return [each["text"] for each in harness.events(self.dir, "notice")
                if kind in (None, each["kind"])]

    def story(self):
        outputs = [f"--- {path.name}\n{path.read_text(errors='replace')[-2500:]}"
                   for path in sorted(self.folder.glob("*/log/*.out")) if path.stat().st_size]
        return "\n".join([self.terminal()[-4000:], *outputs])


def torchrun(folder, ranks, *words, **environment):
    """The real torchrun on loopback, in `folder`. Returns what the program has printed."""
    Path(folder).mkdir(parents=True, exist_ok=True)
    path = os.pathsep.join(filter(None, [{**os.environ, **environment}.get("PYTHONPATH"),
                                         str(harness.ROOT / "tests/reference")]))
    result = subprocess.run(
        [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={ranks}",
         "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1",
         *map(str, words)], capture_output=True, text=True, timeout=TIMEOUT_S, cwd=folder,
        check=False, env={**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo",
                          "PYTHONHASHSEED": "1", **environment, "PYTHONPATH": path})
    assert result.returncode == 0, result.stderr[-3000:]
    return result.stdout
