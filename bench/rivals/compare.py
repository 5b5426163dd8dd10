"""Viaduct, torchft, NVIDIA FLARE and hivemind train the same model over the same two sites.

In some of the runs a process is killed. The sites are two network namespaces, joined by a pair of
devices that count the bytes. Prints a JSON line for each run, then a table.

compare.py [--steps N] [--runs N] [--kill none,worker,...] [SYSTEM...], as root"""

import argparse
import contextlib
import itertools
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
ENVIRONMENTS = ROOT / "build/rivals"
sys.path.insert(0, str(ROOT / "tests/e2e"))
from wan import Wan  # noqa: E402

WARM = 5  # steps of both sites before anything is measured or killed
DIFFER = "differ between the sites"
START_S, STUCK_S = 300, 90  # without a first step, or another one: it does not go on


class Sites:
    """Two network namespaces, joined by a pair of devices."""

    address, device = ("10.78.2.1", "10.78.2.2"), "site0"

    def __enter__(self):
        self.names = [f"rivals{i}-{os.getpid()}" for i in (0, 1)]
        for name in self.names:
            self._ip("netns", "add", name)
        self._ip(
            "-n",
            self.names[0],
            "link",
            "add",
            "site0",
            "type",
            "veth",
            "peer",
            "name",
            "site0",
            "netns",
            self.names[1],
        )
        for name, address in zip(self.names, self.address):
            self._ip("-n", name, "addr", "add", f"{address}/24", "dev", "site0")
            self._ip("-n", name, "link", "set", "lo", "up")
            self._ip("-n", name, "link", "set", "site0", "up")
        return self

    def __exit__(self, *_unused):
        for name in self.names:
            subprocess.run(["ip", "netns", "del", name], capture_output=True)

    def inside(self, site):
        """What stands before a command to run it at a site, whose host name is its address."""
        return [
            "nsenter",
            f"--net=/run/netns/{self.names[site]}",
            "unshare",
            "--uts",
            "sh",
            "-c",
            f'hostname {self.address[site]}; exec "$@"',
            "sh",
        ]

    @staticmethod
    def _ip(*words):
        return subprocess.run(["ip", *words], check=True, capture_output=True, text=True).stdout

    def crossed(self):
        """Bytes that have crossed, both ways, headers and all."""
        stats = json.loads(
            self._ip("-n", self.names[0], "-j", "-s", "link", "show", "dev", self.device)
        )[0]["stats64"]
        return stats["rx"]["bytes"] + stats["tx"]["bytes"]


class FarSites(Sites):
    """The same over an emulated link with a rate and a delay."""

    address, device = (Wan.HOME, Wan.EDGE), "wan0"

    def __init__(self, mbits, delay_ms):
        self.wan = Wan(mbits, 2 * delay_ms)

    def __enter__(self):
        self.wan.__enter__()
        self.names = [self.wan.home, self.wan.edge]
        return self

    def __exit__(self, *error):
        self.wan.__exit__(*error)


class System:
    """One run of one system. RIVALS_LOG in the environment tells which processes belong to it."""

    roles = ("worker", "server", "coordinator")
    absent = ()  # roles that this system does not have

    def __init__(self, sites, log, steps):
        self.sites, self.log, self.steps = sites, Path(log), steps
        self.services = []  # (arguments of spawn, process): ours to restart when one dies
        self.restarted = []

    def spawn(self, site, *command, restart=True, folder=None, **env):
        """Starts a process at a site. restart: as a service manager does, when it was killed."""
        with open(
            self.log / f"out-{site}-{Path(command[0]).name}-{len(self.services)}", "ab"
        ) as out:
            process = subprocess.Popen(
                [*self.sites.inside(site), *map(str, command)],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                start_new_session=True,
                cwd=folder or self.log,
                env=self.environment(site, **env),
            )
        self.services.append(((site, *command), dict(env, restart=restart, folder=folder), process))
        return process

    def environment(self, site, **more):
        env = {k: v for k, v in os.environ.items() if not k.startswith("VIADUCT")}
        return dict(
            env,
            RIVALS_LOG=str(self.log),
            RIVALS_SITE=str(site),
            RIVALS_STEPS=str(self.steps),
            RIVALS_ADDRESS=self.sites.address[site],
            GLOO_SOCKET_IFNAME=self.sites.device,
            PYTHONPATH=str(HERE),
            PYTHONUNBUFFERED="1",
            OMP_NUM_THREADS="1",
            TORCHFT_USE_OTEL="false",  # no telemetry; the sites also have no route to the outside
            OTEL_SDK_DISABLED="true",
            **more,
        )

    def supervise(self):
        """Restarts what was killed."""
        for i, (words, options, process) in enumerate(self.services):
            if options["restart"] and process.poll() is not None and process.returncode < 0:
                del self.services[i]
                self.restarted.append(Path(str(words[1])).name)
                return self.spawn(*words, **options)
        return None

    def processes(self, *patterns, site=None):
        """pids of this run's processes whose command line has all patterns."""
        found = []
        for folder in Path("/proc").iterdir():
            with contextlib.suppress(OSError):
                if not folder.name.isdigit():
                    continue
                words = (
                    (folder / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
                )
                if not words or not all(p in words for p in patterns):
                    continue
                env = (folder / "environ").read_bytes().split(b"\0")
                if f"RIVALS_LOG={self.log}".encode() in env and (
                    site is None or f"RIVALS_SITE={site}".encode() in env
                ):
                    found.append(int(folder.name))
        return sorted(found)

    def done(self):
        return all((self.log / f"weights-{site}").exists() for site in (0, 1))

    def stop(self):
        while pids := self.processes():
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.1)
        for _, _, process in self.services:
            process.wait()


class Torchft(System):
    """A replica group at each site under torchrun; the lighthouse is at the first site."""

    name, absent, minimum = "torchft", ("server",), 2
    script = HERE / "train_torchft.py"

    def start(self):
        binaries = ENVIRONMENTS / "torchft/bin"
        self.spawn(
            0,
            binaries / "torchft_lighthouse",
            "--min_replicas",
            self.minimum,
            "--quorum_tick_ms",
            100,
            "--join_timeout_ms",
            10000,
            "--bind",
            "[::]:29510",
        )
        for site in (0, 1):
            self.spawn(
                site,
                binaries / "python",
                "-m",
                "torch.distributed.run",
                "--nproc_per_node",
                1,
                "--max_restarts",
                100,
                "--master_addr",
                self.sites.address[site],
                "--master_port",
                29600,
                self.script,
                TORCHFT_LIGHTHOUSE=f"http://{self.sites.address[0]}:29510",
                RIVALS_MIN=str(self.minimum),
            )

    def victim(self, role):
        if role == "worker":
            return [
                pid
                for pid in self.processes("train_torchft.py", site=1)
                if pid not in self.processes("torch.distributed.run")
            ][:1]
        return self.processes("torchft_lighthouse", "--bind")[-1:]


class TorchftOne(Torchft):
    """The same with the README's min_replicas: the other site trains on alone."""

    name, minimum = "torchft, min_replicas 1", 1


class Hivemind(System):
    """A peer at each site; they find each other by hivemind-dht at the first site."""

    name, absent = "hivemind", ("server",)
    script = HERE / "train_hivemind.py"

    def start(self):
        binaries = ENVIRONMENTS / "hivemind/bin"
        identity = self.log / "identity"
        self.spawn(
            0,
            binaries / "hivemind-dht",
            "--host_maddrs",
            f"/ip4/{self.sites.address[0]}/tcp/31337",
            "--identity_path",
            identity,
        )
        peer = None
        until = time.time() + 60
        while not peer and time.time() < until:
            time.sleep(0.2)
            for file in self.log.glob("out-0-hivemind-dht*"):
                words = (
                    file.read_text(errors="replace").replace("\x1b", " ").replace("'", " ").split()
                )
                here = f"/ip4/{self.sites.address[0]}"
                peer = next((w for w in words if w.startswith(here) and "/p2p/" in w), None)
        if not peer:
            raise RuntimeError("hivemind-dht told no address")
        for site in (0, 1):
            self.spawn(site, binaries / "python", self.script, RIVALS_PEERS=peer)

    def victim(self, role):
        return (
            self.processes("train_hivemind.py", site=1)[:1]
            if role == "worker"
            else self.processes("hivemind-dht")[:1]
        )


class Flare(System):
    """The server is at the first site. The start scripts of its kits restart its parents."""

    name = "NVIDIA FLARE"

    def start(self):
        binaries = ENVIRONMENTS / "nvflare/bin"
        host = self.sites.address[0]
        project = {
            "api_version": 3,
            "name": "gpt",
            "participants": [
                {"name": host, "type": "server", "org": "a", "fed_learn_port": 8002},
                {"name": "site-1", "type": "client", "org": "a"},
                {"name": "site-2", "type": "client", "org": "b"},
                {"name": "admin@nvidia.com", "type": "admin", "org": "a", "role": "project_admin"},
            ],
            "builders": [
                {
                    "path": "nvflare.lighter.impl.workspace.WorkspaceBuilder",
                    "args": {"template_file": ["master_template.yml"]},
                },
                {
                    "path": "nvflare.lighter.impl.static_file.StaticFileBuilder",
                    "args": {"config_folder": "config"},
                },
                {"path": "nvflare.lighter.impl.cert.CertBuilder"},
                {"path": "nvflare.lighter.impl.signature.SignatureBuilder"},
            ],
        }
        (self.log / "project.yml").write_text(json.dumps(project))
        path = f"{binaries}:{os.environ['PATH']}"
        subprocess.run(
            [
                *self.sites.inside(0),
                binaries / "nvflare",
                "provision",
                "-p",
                self.log / "project.yml",
                "-w",
                self.log / "kits",
                "--force",
            ],
            check=True,
            capture_output=True,
            env=self.environment(0, PATH=path, HOME=str(self.log)),
            cwd=self.log,
        )
        kits = self.log / "kits/gpt/prod_00"
        # By default all servers of a machine share one store, and start each other's jobs.
        resources = kits / host / "local/resources.json.default"
        resources.write_text(resources.read_text().replace("/tmp/nvflare", str(self.log / "store")))
        for site, kit in ((0, host), (0, "site-1"), (1, "site-2")):
            self.spawn(
                site,
                "bash",
                kits / kit / "startup/sub_start.sh",
                restart=False,
                PATH=path,
                HOME=str(self.log),
            )
        self.spawn(
            0,
            binaries / "python",
            HERE / "submit_nvflare.py",
            kits / "admin@nvidia.com",
            self.steps + 1,
            restart=False,
            PATH=path,
            HOME=str(self.log),
        )

    def victim(self, role):
        return {
            "worker": lambda: self.processes("client.worker_process", site=1),
            "server": lambda: self.processes("server.runner_process"),
            "coordinator": lambda: self.processes("server.server_train"),
        }[role]()[:1]


class Viaduct(System):
    """`viaduct run` at the first site, `viaduct join` at the second."""

    name, tree = "Viaduct", ROOT

    def start(self):
        server = f"{self.sites.address[0]}:7000"
        job = {
            "viaduct": "v1",
            "name": "gpt",
            "worker": {
                "program": str(HERE / "train_viaduct.py"),
                "env": {"RIVALS_LOG": str(self.log)},
            },
            "parallel": "script",
            "sync": {"between": {"wait": "forever"}},  # both sites, from the first step on
            "sites": [
                {"name": "a", "via": "local", "ranks": 1},
                {"name": "b", "via": "join", "ranks": 1},
            ],
            "coordinator": {"listen": server, "address": server},
            "export": None,
        }
        (self.log / "job.yaml").write_text(json.dumps(job))
        path = f"{ENVIRONMENTS.parent / 'venv-oracle/bin'}:{os.environ['PATH']}"
        run = self.spawn(
            0,
            self.tree / "viaduct",
            "run",
            self.log / "job.yaml",
            "--dir",
            self.log / "run",
            restart=False,
            PATH=path,
        )
        token = self.log / "run/state/tokens/b.token"
        while not token.exists():
            if run.poll() is not None:
                raise RuntimeError("`viaduct run` ended at its start; see its logs with --keep")
            time.sleep(0.05)
        self.spawn(
            1,
            self.tree / "viaduct",
            "join",
            server,
            "--site",
            "b",
            "--token",
            token,
            "--dir",
            self.log / "join",
            restart=False,
            PATH=path,
        )

    def victim(self, role):
        if role == "worker":  # the process that trains, and not the spare that it was forked from
            return [json.loads((self.log / "steps-1.jsonl").read_text().splitlines()[0])["process"]]
        if role == "server":
            return self.processes("viaduct", " ps ", site=1)[:1]
        return self.processes("viaduct", " coordinator ")[:1]


class Release(Viaduct):
    """Another version, built in the folder $BENCH_RELEASE."""

    name, tree = "release", Path(os.environ.get("BENCH_RELEASE", "")).resolve()


def told_by_site(log):
    """What each site told, in order."""
    sites = []
    for file in Path(log).glob("steps-*.jsonl"):
        sites.append([])
        for line in file.read_text().splitlines():
            with contextlib.suppress(ValueError):
                sites[-1].append(json.loads(line))
    return [told for told in sites if told]


def progress(log):
    """[(time, steps)] when any site first had the weights of so many steps."""
    first = {}
    for told in itertools.chain(*told_by_site(log)):
        first[told["steps"]] = min(first.get(told["steps"], 1e18), told["time"])
    rows, best = [], -1
    for moment, steps in sorted((t, s) for s, t in first.items()):
        if steps > best:
            rows.append((moment, steps))
            best = steps
    return rows


def lost_steps(log, killed):
    """How many steps were made again after the kill, beyond the one under way."""
    told = list(itertools.chain(*told_by_site(log)))
    before = max(t["steps"] for t in told if t["time"] < killed)
    after = min((t["steps"] for t in told if t["time"] >= killed), default=before)
    return max(0, before - after - 1)


def once(kind, sites, steps, role, keep):
    """One run, with a process of `role` killed in the middle of it."""
    with contextlib.ExitStack() as stack:
        log = Path(keep or stack.enter_context(tempfile.TemporaryDirectory(prefix="rivals-")))
        log = log.resolve()  # the processes start in other folders
        log.mkdir(parents=True, exist_ok=True)
        system = kind(stack.enter_context(sites), log, steps)
        stack.callback(system.stop)
        began, killed, bytes_at = time.time(), None, {}
        system.start()
        last = (began, -1)
        strike = steps // 3
        warm = None  # one site can begin alone, which is another job
        while not system.done() and time.time() - max(last[0], began) < (
            STUCK_S if last[1] >= 0 else START_S
        ):
            rows = progress(log)
            if rows and rows[-1] != last:
                last = rows[-1]
                bytes_at[last[1]] = system.sites.crossed()
            if warm is None and len(told_by_site(log)) == 2:
                warm = max(last[1], 0) + WARM
            if role and not killed and warm is not None and last[1] >= max(strike, warm):
                if last[1] > steps - 3:
                    raise RuntimeError(f"{kind.name}: too few steps after the kill; raise --steps")
                victims = system.victim(role)
                if not victims:
                    raise RuntimeError(f"{kind.name} has no {role} to kill")
                os.kill(victims[0], signal.SIGKILL)
                killed = time.time()
            system.supervise()
            time.sleep(0.02)
        rows = progress(log)
        if role and not killed:
            raise RuntimeError(f"{kind.name} ended before the kill; see its logs with --keep")
        warm = steps if warm is None else warm
        steady = [(t, s) for t, s in rows if s >= warm and (not killed or t < killed)]
        result = {
            "system": kind.name,
            "killed": role,
            "finished": system.done(),
            "steps": rows[-1][1] if rows else 0,
            "run_s": round(time.time() - began, 1),
            "load": round(os.getloadavg()[0], 1),
        }
        if len(steady) > 2:
            usual = statistics.median(
                (b[0] - a[0]) / (b[1] - a[1]) for a, b in zip(steady, steady[1:])
            )
            counted = sorted(s for s in bytes_at if warm <= s <= steady[-1][1])
            result["step_s"], result["timed_steps"] = round(usual, 4), steady[-1][1] - steady[0][1]
            result["mb_a_step"] = round(
                (bytes_at[counted[-1]] - bytes_at[counted[0]]) / (counted[-1] - counted[0]) / 1e6, 2
            )
        if killed:
            after = [t for t, _ in rows if t >= killed]
            pauses = [b - a for a, b in zip([killed, *after], after)]
            result["pause_s"] = round(max(pauses), 2) if pauses else None
            result["lost_steps"] = lost_steps(log, killed)
            result["restarted_by_us"] = system.restarted
        losses = [float(file.read_text()) for file in log.glob("loss-*")]
        result["loss"] = round(statistics.mean(losses), 4) if losses else None
        hashes = {
            (log / f"weights-{site}").read_text()
            for site in (0, 1)
            if (log / f"weights-{site}").exists()
        }
        result["weights"] = hashes.pop()[:16] if len(hashes) == 1 else DIFFER if hashes else None
        return result


def verdict(undisturbed, disturbed):
    """Whether final weights are those of an undisturbed run."""
    want, got = ({r["weights"] for r in rows} for rows in (undisturbed, disturbed))
    if not want or not got:
        return "no run to compare"
    if len(want) > 1 or want & {None, DIFFER}:
        return "differ already without a kill"
    return "equal" if got == want else "differ"


def table(results, kinds, roles):
    """One row a system; what happened, in its own numbers."""

    def median(rows, key):
        values = [r[key] for r in rows if r.get(key) is not None]
        return statistics.median(values) if values else None

    columns = {"mb_a_step": "MB between the sites a step", "step_s": "seconds a step"}
    head = [
        "",
        *columns.values(),
        *(f"seconds until it goes on after `kill -9` of a {r}" for r in roles),
        "final weights after a kill",
    ]
    print("|", " | ".join(head), "|")
    print("|", " | ".join("---" for _ in head), "|")
    for kind in kinds:
        rows = [r for r in results if r["system"] == kind.name]
        if not rows:
            continue
        calm = [r for r in rows if not r["killed"]]
        cells = [
            kind.name,
            *(f"{float(f'{median(calm, k):.3g}'):g}" if median(calm, k) else "–" for k in columns),
        ]
        for role in roles:
            hit = [r for r in rows if r["killed"] == role]
            if role in kind.absent:
                cells.append("has none")
            elif not hit:
                cells.append("not run")
            elif not all(r["finished"] for r in hit):
                cells.append(f"no step in {STUCK_S} s")
            else:
                lost = max(r["lost_steps"] for r in hit)
                cells.append(f"{median(hit, 'pause_s'):.1f}")
                cells[-1] += f", {lost} steps again" * (lost > 0)
        disturbed = [r for r in rows if r["killed"] and r["finished"]]
        cells.append(verdict(calm, disturbed))
        print("|", " | ".join(cells), "|")


KINDS = (Viaduct, Torchft, TorchftOne, Hivemind, Flare)
KINDS += (Release,) if "BENCH_RELEASE" in os.environ else ()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=60)
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--keep", help="folder for the logs")
    parser.add_argument("--kill", help="which runs, by what is killed: none,worker,...")
    names = dict.fromkeys(k.name for k in KINDS)
    parser.add_argument("systems", nargs="*", help=", ".join(names))
    args = parser.parse_args()
    kinds = [k for k in KINDS if not args.systems or k.name in args.systems]
    roles = System.roles
    results = []
    for run in range(args.runs):
        for role in args.kill.split(",") if args.kill else ["none", *roles]:
            role = None if role == "none" else role
            for kind in kinds:
                if role in kind.absent:
                    continue
                keep = args.keep and Path(args.keep, f"{kind.name.replace(' ', '-')}-{role}-{run}")
                results.append(once(kind, Sites(), args.steps, role, keep))
                print(json.dumps(results[-1]), flush=True)
    table(results, kinds, roles)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    main()
