"""The cluster's Slurm: the controller on the login node, and slurmd on each node."""
import os

import harness
from cluster.host import PATIENCE_S, ROOT

CONF = """ClusterName=test
SlurmctldHost={login}
SlurmUser=root
AuthType=auth/munge
CredType=cred/munge
StateSaveLocation=/run/slurm
SlurmdSpoolDir=/run/slurm
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SchedulerParameters=sched_interval=1,sched_min_interval=100000,batch_sched_delay=0
SlurmdParameters=config_overrides
ReturnToService=2
MessageTimeout=60
MpiDefault=none
MailProg=/bin/true
NodeName={nodes} CPUs=16 RealMemory=2000 State=UNKNOWN
PartitionName=main Nodes={nodes} MaxTime=600 State=UP Default=YES
"""


class Slurm:
    def __init__(self, folder, login, nodes, story):
        self._login, self._story = login, story
        conf, key = folder / "slurm.conf", folder / "munge.key"
        conf.write_text(CONF.format(login=login.name, nodes=",".join(node.name for node in nodes)))
        key.touch(0o600)
        key.write_bytes(os.urandom(128))
        for host in login, *nodes:
            host.variables["SLURM_CONF"] = str(conf)
            host.administer("mkdir /run/munge /run/slurm",
                            f"munged --force --key-file={key} --log-file=/run/munge/log "
                            "--seed-file=/run/munge/seed")
        # Slurm 22 needs a plugin for cgroups. With these settings, that of version 1 does nothing.
        is_old = int(self.ask("sinfo", "--version").split()[1].split(".")[0]) <= 22
        plugin = "cgroup/v1" if is_old else "disabled"
        (folder / "cgroup.conf").write_text(f"CgroupPlugin={plugin}\n")
        self._daemons = [login.start("slurmctld", "-D", "-c", user=ROOT)]
        self._wait_for(lambda: login.run("scontrol", "ping", check=False).returncode == 0)
        self._daemons += [node.start("slurmd", "-D", user=ROOT) for node in nodes]
        self._wait_for(lambda: self.ask("sinfo", "-hN", "-o%T").split() == ["idle"] * len(nodes))

    def _wait_for(self, condition):
        harness.wait_for(condition, PATIENCE_S, 0.2, running=self._daemons, story=self._story)

    def ask(self, *words):
        """Returns what a command prints for Slurm's administrator."""
        return self._login.run(*words, user=ROOT).stdout

    def job(self, number):
        """What scontrol shows of a job, by key."""
        words = self.ask("scontrol", "-o", "show", "job", number).split()
        return dict(word.split("=", 1) for word in words if "=" in word)

    def start_again(self, number):
        """Waits until the job is requeued, and spares it Slurm's delay of two minutes."""
        self._wait_for(lambda: self.job(number)["JobState"] == "PENDING")
        # slurmd refuses a start in the second in which it has killed the one before.
        self.ask("scontrol", "update", f"JobId={number}", "StartTime=now+2")
