"""The commands of jobs/examples/slurm-and-kubernetes.md, on hosts that are network namespaces.

Slurm, the API server and the Job controller are real. The pods' commands are local processes, so
nothing is installed and no image is built. `scp` copies between two folders.
"""
import collections
import contextlib
import os
import re
import subprocess

import harness
import net
import slurm_cluster
from cloud import kubelet_rig, pod_rig
from safetensors.numpy import load_file

PAGE = (harness.ROOT / "jobs/examples/slurm-and-kubernetes.md").read_text()
STEPS = 300
PATIENCE_S = 600
# Each rank logs its samples. The run must not end before both sites have been away, so until then
# each step is slower than the one before.
WATCHED = """    x, y, ids = next(batches)
    with open(f"{folder}/samples/{{run.site}}-{{os.environ['RANK']}}-{{os.getpid()}}", "a") as log:
        print([step, len(data), ids.tolist()], file=log)
    if os.path.exists("{folder}/slow"):
        __import__("time").sleep(0.1 + step / 150)
"""


def block(language):
    (text,) = re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.S | re.M)
    return text


def commands():
    """(host, command, the lines that the page shows of its output)"""
    text = "".join(re.findall(r"^```console\n(.*?)^```", PAGE, re.S | re.M))
    return re.findall(r"^(\w+)\$ (.*)\n((?:(?!\w+\$ ).*\n)*)", text, re.M)


def replaced(text, *pairs):
    for old, new in pairs:
        assert old in text
        text = text.replace(old, str(new))
    return text


class Reader(harness.Watched):
    """Somebody who follows the page."""

    patience_s, poll_s = PATIENCE_S, 0.2

    def __init__(self, folder, hub, login, env):
        self.folder, self.hosts, self.env = folder, {"hub": hub, "login": login}, env
        self.dir, self.output = folder / "hub/runs/lm", folder / "output"
        self.slow, self.run = folder / "slow", None
        for name in "hub", "login", "volume", "bin", "samples":
            (folder / name).mkdir()
        (folder / "hub/viaduct").symlink_to(harness.ROOT)
        (folder / "bin/scp").write_text(
            f'#!/bin/bash\nexec cp "${{@/login.example.org:/{folder}/login/}}"\n')
        (folder / "bin/scp").chmod(0o755)
        (folder / "hub/volume.yaml").write_text(block("text"))
        (folder / "hub/job.yaml").write_text(replaced(
            block("yaml"), ("hub.example.org", hub[1]), ("gpus: 1", "gpus: 0"), ("20000", STEPS),
            ("=/corpus", f"={folder}/hub/corpus"),
            ("volume: lm", f"volume: lm, mount: {folder}/volume")))

    def start(self, host, command, output):
        home = self.folder / host
        path = f"{self.folder}/bin:{os.path.dirname(harness.PROGRAM)}:{os.environ['PATH']}"
        return subprocess.Popen(net.inside(self.hosts[host][0], "bash", "-c", command), cwd=home,
                                env=harness.environment(**self.env, HOME=str(home), PATH=path),
                                stdout=output, stderr=subprocess.STDOUT, text=True)

    def types(self, host, command, shown):
        lines = [line.removesuffix("...") for line in shown.splitlines()]
        if command.startswith("viaduct run"):
            self.watch_script()
            with self.output.open("a") as output:
                self.run = self.start(host, command, output)
            self.wait_for(lambda: all(line in self.output.read_text() for line in lines))
            return
        process = self.start(host, command, subprocess.PIPE)
        said = process.communicate(timeout=PATIENCE_S)[0]
        print(f"{host}$ {command}\n{said}")
        assert process.returncode == 0 and all(line in said for line in lines), self.story()

    def watch_script(self):
        script = self.folder / "hub/train.py"
        script.write_text(replaced(
            script.read_text(), ("window[:-1], window[1:]", "window[:-1], window[1:], i"),
            ("HEADS = 128, 4, 4", "HEADS = 64, 1, 4"),
            ("    x, y = next(batches)\n", WATCHED.format(folder=self.folder))))
        self.slow.touch()
        for path in self.folder.glob("hub/corpus/*"):   # for several epochs
            if path.name != "GPL-3":
                path.unlink()

    def sample_counts(self):
        """Without the steps that a site made after its last round, before it left."""
        batches = {}
        for path in sorted(self.folder.glob("samples/*"), key=os.path.getmtime):
            site, rank, _ = path.name.split("-")
            lines = harness.json_lines(path)
            left = self.events("site left", site)[0]
            end = STEPS if lines[-1][0] == STEPS - 1 else left["step"]
            batches.update({(site, rank, step): ids for step, _, ids in lines if step < end})
        counts = collections.Counter(i for ids in batches.values() for i in ids)
        return [counts[i] for i in range(lines[0][1])]

    def story(self):
        outputs = [self.output, *self.folder.glob("login/slurm-*.out")]
        folders = [self.dir, self.folder / "login/lm", *self.folder.glob("volume/viaduct/*")]
        return "\n".join([*(f.read_text()[-4000:] for f in outputs), *map(harness.logs, folders)])

    def must_run(self):
        return [self.run]

    def events(self, kind, site):
        return [e for e in harness.events(self.dir, kind) if site in e["who"]]

    def trains(self, site, times):
        self.wait_for(lambda: len(self.events("site works", site)) >= times)
        step = harness.step_of(self.dir)
        self.wait_for(lambda: harness.step_of(self.dir) >= step + 5)


@contextlib.contextmanager
def slurm(folder, login, hosts):
    places = dict(zip(("login", "n0", "n1"), (login, *hosts)))
    cluster = slurm_cluster.Cluster(folder, ["n0", "n1"], {"gpu": (["n0", "n1"], "")}, places,
                                    login="login")
    try:
        yield cluster
    finally:
        cluster.stop()


def follow_page(reader, kubectl):
    for host, command, shown in commands():
        reader.types(host, command, shown)
        if command.startswith("sbatch"):
            reader.trains("cloud", 1)
            reader.trains("cluster", 1)
        elif command.startswith("scontrol requeue"):
            reader.trains("cluster", 2)
        elif command.startswith("kubectl delete pod"):
            reader.trains("cloud", 2)
            assert not kubectl.objects("default")["Job"]["status"].get("failed")
            reader.slow.unlink()
            assert reader.run.wait(PATIENCE_S) == 0, reader.story()


def test_the_page_from_the_spec_to_the_weights(workspace, program, tools):
    tools("kubernetes")
    assert not net.reason_not() and not slurm_cluster.why_not()
    (workspace / "kubernetes").mkdir()
    with contextlib.ExitStack() as stack:
        hub, login, *hosts = stack.enter_context(net.Switch(7)).hosts
        cluster = stack.enter_context(slurm(workspace / "slurm", login, hosts[:2]))
        kubectl = stack.enter_context(pod_rig.cluster(workspace / "kubernetes", net.inside(hub[0])))
        kubelet = stack.enter_context(kubelet_rig.running_pods(
            kubectl, workspace, [net.inside(name) for name, _ in hosts[2:]]))
        reader = Reader(workspace, hub, login, {**kubectl.env, "SLURM_CONF": str(cluster.conf)})
        follow_page(reader, kubectl)
        harness.wait_for(lambda: not kubectl("get", "jobs,secrets,pods", "-o", "name")
                         and not cluster.command("squeue", "-h").stdout, PATIENCE_S, 1)
        assert (cluster.job("1")["JobState"], cluster.job("1")["Restarts"]) == ("COMPLETED", "1")
        assert sorted(kubelet.codes.values()) == [0, 0, 143], reader.story()

    report = harness.report(reader.dir)
    assert (report["status"], report["steps"]) == ("completed", STEPS)
    assert (report["ledger"]["missing"], report["ledger"]["duplicated"]) == (0, 0)
    counts = reader.sample_counts()
    assert min(counts) >= 2 and max(counts) - min(counts) <= 1, collections.Counter(counts)
    for site in "cluster", "cloud":     # the other trained on
        assert len(reader.events("site works", site)) == 2, (
            (reader.dir / "events.jsonl").read_text())
        left, (_, back) = reader.events("site left", site)[0], reader.events("site works", site)
        assert left["text"] == "drained on request" and back["step"] > left["step"] + 1
    rounds = [line for line in harness.json_lines(reader.dir / "metrics.jsonl") if "loss" in line]
    assert sum(counts) == sum(line["samples"] for line in rounds)
    assert rounds[-1]["loss"] < 0.7 * rounds[0]["loss"]
    weights = load_file(reader.dir / "export/float/model.safetensors")
    assert weights["place.weight"].shape == (64, 64)
