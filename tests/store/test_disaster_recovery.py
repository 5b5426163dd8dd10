"""The commands of jobs/examples/disaster-recovery.md, with a real S3 server and a power cut."""
import contextlib
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

import harness

SITES = ("onprem", "cloud")
SAVED_STEP, HELD_STEP, LAST_STEP = 50, 62, 96
PATIENCE_S = 240


def blocks(page, language):
    text = (harness.ROOT / page).read_text()
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.S | re.M)


def script_that_waits(hold):
    """The script of the first run, which stays at HELD_STEP while that file exists."""
    loop = "    for x, y in loader:\n"
    before, after = blocks("jobs/examples/first-port.md", "python")[0].split(loop)
    return (f"import os, time\n{before}{loop}"
            f"        while run.step == {HELD_STEP} and os.path.exists({str(hold)!r}):\n"
            f"            time.sleep(0.05)\n{after}")


class Machines:
    """The hub and the sites, as one folder each."""

    def __init__(self, workspace, bucket):
        self.disks, self.output = workspace / "disks", workspace / "output"
        self.hub = self.disks / "hub"
        self.run = self.hub / "runs/train"
        self.places = {"hub.example.org:7443": f"127.0.0.1:{harness.free_ports(1)[0]}",
                       "s3://bucket": bucket, "/media/safe": workspace / "safe"}
        (workspace / "safe").mkdir()
        self.make_disks()

    def make_disks(self):
        for name in ("hub", *SITES):
            (self.disks / name / "home").mkdir(parents=True)

    def start(self, name, lines):
        disk = self.disks / name
        # The harness knows the processes of a test by an absolute --dir.
        places = {"/run/viaduct-keys": disk / "home", "--dir ": f"--dir {disk}/", **self.places}
        for old, new in places.items():
            lines = lines.replace(old, str(new))
        path = f"{Path(harness.PROGRAM).parent}{os.pathsep}{os.environ['PATH']}"
        with self.output.open("a") as output:
            return subprocess.Popen(["bash", "-exc", lines], cwd=disk, stdout=output, stderr=output,
                                    env=harness.environment(HOME=str(disk / "home"), PATH=path),
                                    start_new_session=True)

    def succeeds(self, process):
        assert process.wait(PATIENCE_S) == 0, self.output.read_text()

    def train(self, at_the_hub, joins):
        processes = [self.start("hub", at_the_hub)]
        address = self.run / "state/coordinator.addr"
        harness.wait_for(lambda: address.exists() and "tls:" in address.read_text(), PATIENCE_S,
                         running=processes, story=self.output.read_text)
        for site, line in zip(SITES, joins.splitlines()):
            shutil.copy(self.run / f"state/tokens/{site}.token", self.disks / site)
            shutil.copy(self.hub / "home/run.key", self.disks / site / "home")
            processes.append(self.start(site, line))
        return processes

    def losses(self):
        path = self.run / "metrics.jsonl"
        rows = harness.json_lines(path) if path.exists() else []
        return {row["step"]: row["loss"] for row in rows}

    def lose_everything(self):
        job = (self.run / "state/job").read_text().strip()
        while alive := harness.below(self.disks):
            for number in (signal.SIGSTOP, signal.SIGKILL):
                for pid in alive:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, number)
            harness.wait_for(lambda: all(map(harness.has_exited, alive)))
        for seal in Path("/dev/shm").glob(f"viaduct-{job}-*"):
            seal.unlink(missing_ok=True)
        shutil.rmtree(self.disks)
        self.make_disks()


def test_the_run_continues_after_the_loss_of_every_disk(workspace, s3, forked, monkeypatch):
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    init, keep, start, joins, prove, recover = blocks("jobs/examples/disaster-recovery.md", "sh")
    bucket, hold = s3.address(), workspace / "hold"
    machines = Machines(workspace, bucket)
    hold.touch()
    (machines.hub / "train.py").write_text(script_that_waits(hold))
    machines.succeeds(machines.start("hub", init))
    # This short script would end before the first checkpoint, and before the second site joins.
    spec = machines.hub / "train.yaml"
    synchronous = re.sub(r"(?m)^sync: .*\n", "", spec.read_text())      # each step has a loss
    spec.write_text(synchronous.replace("every: 30m", f"every: {SAVED_STEP} steps")
                    + "sync: {between: {wait: forever}}\n")
    machines.succeeds(machines.start("hub", keep))

    processes = machines.train(start, joins)
    repeated = range(SAVED_STEP + 1, HELD_STEP - 2)
    harness.wait_for(lambda: repeated[-1] in machines.losses() and sum(
        name.endswith("/verified") for name in s3.names(bucket)) == len(SITES), PATIENCE_S, 2,
        running=processes, story=machines.output.read_text)
    for site in SITES:      # a real hub cannot see the scripts of its sites
        shutil.rmtree(machines.disks / site / f"train-{site}/script")
    mark = next(name for name in s3.names(bucket) if name.endswith("/verified"))
    other_run = f"{bucket}/train/{'f' * 16}/" + "/".join(mark.split("/")[-3:])
    s3.write(other_run, b"x")
    assert "several runs" in harness.viaduct("ckpt", "drill", f"{bucket}/train").stderr
    machines.succeeds(machines.start("hub", prove))
    s3.rclone("deletefile", s3.remote(other_run))
    assert "\nsame: " in machines.output.read_text()
    assert "--token FILE encryption.key=KEY_FILE" in machines.output.read_text()
    weights = [name for name in s3.names(bucket) if re.search("/(part|state)-", name)]
    assert weights and all(name.endswith(".age") for name in weights)

    before = machines.losses()
    machines.lose_everything()
    assert all(process.wait(PATIENCE_S) != 0 for process in processes)
    hold.unlink()
    for process in machines.train(recover, joins):
        machines.succeeds(process)

    after, report = machines.losses(), harness.report(machines.run)
    assert list(after) == list(range(SAVED_STEP + 1, LAST_STEP + 1))
    assert [after[step] for step in repeated] == [before[step] for step in repeated]
    assert report["status"] == "completed"
    assert (report["ledger"]["missing"], report["ledger"]["duplicated"]) == (0, 0)
