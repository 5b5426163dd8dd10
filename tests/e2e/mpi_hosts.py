"""Hosts for Open MPI, each with its own network, name, /dev/shm and folder of sockets."""
import contextlib
import subprocess
from pathlib import Path

import harness
import net
from hide import hide

PATIENCE_S = 240  # a loaded machine imports PyTorch slowly
# In place of ssh: a command on another host gets none of the caller's variables.
REMOTE_SHELL = """#!/bin/sh
pid=$(cat "{folder}/host-$1")
shift
exec nsenter -t "$pid" --net --uts --mount env -i PATH=/usr/bin:/bin HOME=/ sh -c "$*"
"""


class Hosts(harness.Watched):
    patience_s = PATIENCE_S

    def __init__(self, folder, switch):
        self.folder, self.output = folder, folder / "output"
        self.addresses = [address for _, address in switch.hosts]
        self.holders, self.started = [], []
        for index, (namespace, address) in enumerate(switch.hosts):
            script = (f"hostname h{index}; {hide('/dev/shm', keep=[folder])}; "
                      "mkdir -p -m 700 /tmp/viaduct-0; "
                      "mount -t tmpfs -o mode=700 tmpfs /tmp/viaduct-0 && echo up && exec cat")
            holder = subprocess.Popen(
                net.inside(namespace, "unshare", "--mount", "--uts", "--propagation", "private",
                           "sh", "-c", script), stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            assert holder.stdout.readline() == b"up\n"
            self.holders.append(holder)
            (folder / f"host-{address}").write_text(str(holder.pid))
        self.shell = folder / "remote-shell"
        self.shell.write_text(REMOTE_SHELL.format(folder=folder))
        self.shell.chmod(0o755)

    def on(self, host, *command):
        return ["nsenter", "-t", str(self.holders[host].pid), "--net", "--uts", "--mount",
                "env", "-C", str(self.folder), *map(str, command)]

    def start(self, host, *command, **variables):
        env = harness.environment(
            OMPI_ALLOW_RUN_AS_ROOT="1", OMPI_ALLOW_RUN_AS_ROOT_CONFIRM="1",
            OMPI_MCA_plm_rsh_agent=str(self.shell), OMPI_MCA_plm_rsh_no_tree_spawn="1",
            OMPI_MCA_hwloc_base_binding_policy="none", OMPI_MCA_btl="self,vader,tcp",
            OMPI_MCA_pml="ob1") | variables
        with self.output.open("a") as output:
            self.started.append(subprocess.Popen(self.on(host, *command), env=env, stdout=output,
                                                 stderr=output, start_new_session=True))
        return self.started[-1]

    def mpirun(self, ranks, *words, options=(), **variables):
        """`viaduct run` with ranks[i] ranks on host i. mpirun is on the first host that has any."""
        used = [(host, count) for host, count in enumerate(ranks) if count]
        slots = ",".join(f"{self.addresses[host]}:{count}" for host, count in used)
        passed = [word for name in ("PATH", *variables) for word in ("-x", name)]
        return self.start(used[0][0], "mpirun", "-n", sum(ranks), "--host", slots, *passed,
                          *options, harness.PROGRAM, "run", *words, **variables)

    def story(self):
        folders = [path.parent for path in self.folder.glob("*/log")]
        return "\n".join([*map(harness.logs, folders), self.output.read_text()[-2500:]])

    def ends(self, process, code=0):
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(PATIENCE_S)
        assert process.returncode == code, self.story()

    def left_on(self, host):
        """Viaduct's shared memory and sockets there."""
        root = Path(f"/proc/{self.holders[host].pid}/root")
        return [path.name for pattern in ("dev/shm/viaduct-????????????????-*", "tmp/viaduct-0/*")
                for path in root.glob(pattern)]

    def close(self):
        for process in self.started:
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(10)
        for holder in self.holders:
            holder.communicate()


@contextlib.contextmanager
def hosts_in(folder, count):
    assert not net.reason_not()
    with net.Switch(count) as switch, contextlib.closing(Hosts(folder, switch)) as hosts:
        yield hosts
