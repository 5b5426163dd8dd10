"""An unchanged program on the test cluster, run as jobs/examples/login-node.md describes."""
import json
import os
import shutil
from pathlib import Path

import harness

PROGRAMS = Path(__file__).resolve().with_name("programs")


class Job(harness.Watched):
    """The site `onprem` is a Slurm job on all nodes, and the site `cloud` joins it.

    Each site works in a folder `name` of its user's home, and checkpoint.folder is `out` there.
    """

    def __init__(self, cluster, source, *args, name="job", node_ranks=2, cloud_ranks=1,
                 cloud_first=False, torch=False, **spec):
        """source: the text of the program, which may import programs/ranks.py.

        cloud_first: the cloud has rank 0. torch: ranks.py uses PyTorch.
        spec: top-level keys, whose entries are added to the defaults.
        """
        self.cluster, self.name, self._source = cluster, name, source
        self.patience_s, self.poll_s = cluster.patience_s, cluster.poll_s
        self._words, self._torch = ["train.py", *map(str, args)], torch
        self.variables = {"CLUSTER_JOB": name, "CLUSTER_TORCH": "1" * torch}
        self.folder = cluster.export / name             # these three are behind no cache
        self.cloud_folder = cluster.folder / "cloud" / name
        self.run_dir = self.folder / "run"
        self.number = self.relay = self.joined = None
        sites = [{"name": "onprem", "via": "slurm", "nodes": len(cluster.nodes), "time": "2h",
                  "ranks": node_ranks * len(cluster.nodes), "door_address": "login:7443"},
                 {"name": "cloud", "via": "join", "ranks": cloud_ranks, "token": "reusable"}]
        # In the reference, the login node stands in for the cloud, because it has a mount.
        self._places = [(node, node_ranks) for node in cluster.nodes]
        self._places.insert(0 if cloud_first else len(self._places), (cluster.login, cloud_ranks))
        self.hosts = [cluster.cloud if host is cluster.login else host      # by rank
                      for host, ranks in self._places for _ in range(ranks)]
        self.spec = {
            "viaduct": "v1", "name": name, "parallel": "torchrun",
            "worker": {"program": "train.py", "args": self._words[1:], "resume_args": []},
            "checkpoint": {"folder": "out"}, "coordinator": {"door": "onprem"},
            "sites": sites[::-1] if cloud_first else sites}
        for key, value in spec.items():
            is_added = isinstance(value, dict)
            self.spec[key] = {**self.spec.get(key, {}), **value} if is_added else value

    def install(self, host, name):
        """Writes the job's files through that host's mounts. Returns their folder there."""
        files = {"train.py": self._source, "ranks.py": (PROGRAMS / "ranks.py").read_text(),
                 "job.yaml": json.dumps(self.spec, indent=1)}
        host.run("mkdir", "-p", name)
        for file, text in files.items():
            host.path(f"{name}/{file}").write_text(text)
            os.chown(host.path(f"{name}/{file}"), host.user.uid, host.user.uid)
        for node in self.cluster.nodes:
            os.listdir(node.path())     # as after the minutes that a job waits in a real queue
        return name

    def submit(self):
        """Submits the job on the login node, also again after a stop. Starts the relay once."""
        login = self.cluster.login
        self.cluster.slurm.ask("scontrol", "ping")
        if not self.relay:
            self.install(login, self.name)
        login.run("viaduct", "submit", "job.yaml", "--dir", "run", cwd=self.name,
                  env=self.variables)
        self.number = (self.run_dir / "slurm/id").read_text().strip()
        if not self.relay or self.relay.poll() is not None:
            self.relay = login.start("viaduct", "relay", "run", cwd=self.name)

    def join(self):
        """Copies the token to the cloud, and joins from there."""
        cloud, token = self.cluster.cloud, self.run_dir / "state/tokens/cloud.token"
        self.wait_for(lambda: token.exists() and "forwards to" in self.relay.log.read_text())
        self.install(cloud, self.name)
        os.chown(shutil.copy(token, self.cloud_folder), cloud.user.uid, cloud.user.uid)
        self.joined = cloud.start("viaduct", "join", "--token", token.name, "--dir", "run",
                                  "--patience", "1", cwd=self.name, env=self.variables)

    def start(self):
        self.submit()
        self.join()
        return self

    def finish(self):
        """Waits until both sites have completed. Returns what the ranks have printed."""
        self.wait_for(lambda: self.joined.poll() is not None)
        self.wait_for(lambda: not self.cluster.slurm.ask("squeue", "-h", "-j", self.number))
        ends = (harness.report(self.run_dir).get("status"), self.joined.returncode,
                self.cluster.slurm.job(self.number)["JobState"])
        assert ends == ("completed", 0, "COMPLETED"), f"{ends}\n{self.story()}"
        return self.printed()

    def printed(self):
        return "".join(log.read_text(errors="replace")
                       for folder in (self.folder, self.cloud_folder)
                       for log in sorted(folder.glob("run/log/worker-*.out")))

    def reference(self, torch=None):
        """Runs the same ranks without Viaduct, all on NFS. Returns what they have printed.

        They work in the folder `name`-reference. With PyTorch, torchrun starts them.
        torch: overrides the job's choice.
        """
        torch = self._torch if torch is None else torch
        folder = self.install(self.cluster.login, f"{self.name}-reference")
        variables = {**self.variables, "CLUSTER_JOB": folder, "CLUSTER_TORCH": "1" * torch}
        size, started = sum(ranks for _, ranks in self._places), []
        for index, (host, ranks) in enumerate(self._places):
            if torch:
                launchers = [["torchrun", f"--nnodes={len(self._places)}", f"--node-rank={index}",
                              f"--nproc-per-node={ranks}", "--master-port=29500",
                              f"--master-addr={self._places[0][0].name}"]]
            else:
                launchers = [["env", f"RANK={len(started) + local}", f"WORLD_SIZE={size}",
                              "python3"] for local in range(ranks)]
            started += [host.start(*launcher, *self._words, cwd=folder, env=variables)
                        for launcher in launchers]
        self.wait_for(lambda: any(codes := [each.poll() for each in started]) or None not in codes)
        assert not any(each.returncode for each in started), self.cluster.story()
        return "".join(each.log.read_text().split("\n", 1)[1] for each in started)

    def story(self):
        events = [f"{event['time']} {event['event']} {event['who']} {event['text'][:200]}"
                  for event in harness.events(self.run_dir)[-20:]]
        slurm = [log.read_text(errors="replace")[-2000:]
                 for log in self.run_dir.glob("slurm/*.out")]
        printed = [f"{log.name}: {line[:300]}" for folder in (self.folder, self.cloud_folder)
                   for log in sorted(folder.glob("run/log/*.out"))
                   for line in log.read_text(errors="replace").splitlines()[-8:]]
        return "\n".join([self.cluster.story(), *printed, *slurm, *events])
