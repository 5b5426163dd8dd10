"""`viaduct apply` on a login node, for a Slurm job on NFS with a joined machine."""
import os
import re

import harness
from cluster.job import Job

PROGRAM = """
import os, pathlib, time, ranks, words
os.listdir(".")
os.makedirs("out", exist_ok=True)
os.listdir("out")
saved = pathlib.Path("out/step")
step = int(saved.read_text()) if saved.exists() else 0
while not any(ranks.step((ranks.notes / "end").exists())):
    step += 1
    print(f"step {step} of rank {ranks.rank}: {words.NAME}", flush=True)
    if step % 5 == 0 and ranks.rank == 0:
        saved.write_text(str(step))
    ranks.barrier()
    time.sleep(0.2)
"""


class Edited(Job):
    def install(self, host, name):
        super().install(host, name)
        if host is self.cluster.login:
            self.write("words.py", "NAME = 'first'")
        return name

    def write(self, file, text):
        login = self.cluster.login
        login.path(f"{self.name}/{file}").write_text(text + "\n")
        os.chown(login.path(f"{self.name}/{file}"), login.user.uid, login.user.uid)

    def apply(self, code):
        process = self.cluster.login.start("viaduct", "apply", "run", cwd=self.name)
        self.wait_for(lambda: process.poll() is not None)
        assert process.returncode == code, process.log.read_text() + self.story()
        return process.log.read_text()

    def trains(self, name):
        texts = [f"of rank {rank}: {name}" for rank in range(len(self.hosts))]
        before = {text: self.printed().count(text) for text in texts}
        self.wait_for(lambda: all(self.printed().count(text) > before[text] for text in texts))


def test_a_change_and_a_mistake_keep_the_slurm_job(cluster):
    job = Edited(cluster, PROGRAM, node_ranks=1).start()
    job.wait_for(lambda: (harness.report(job.run_dir).get("checkpoint") or {}).get("step"))
    job.write("added.py", "NAME = 'second'")    # the nodes have cached the folder without it
    job.write("words.py", "from added import NAME")
    first = int(re.search(r"version 2 trains from step (\d+)", job.apply(0))[1])
    job.trains("second")
    job.write("added.py", "NAME = mistyped")
    assert "NameError" in job.apply(3)
    job.trains("second")
    assert cluster.slurm.job(job.number)["Restarts"] == "0"
    cluster.slurm.ask("scontrol", "requeue", job.number)
    cluster.slurm.start_again(job.number)
    job.wait_for(lambda: cluster.slurm.job(job.number)["JobState"] == "RUNNING")
    job.trains("second")
    (cluster.notes / "end").touch()
    names = {(int(step), rank): name for step, rank, name in re.findall(
        r"step (\d+) of rank (\d): (\w+)", job.finish())}
    assert all((name == "second") == (step > first) for (step, _), name in names.items())
