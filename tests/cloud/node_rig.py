"""Nodes of the site `edge`, in a Job of tests/loop/test_own_launchers.py."""
import signal
import subprocess

import harness


def start_node(job, node, *words, memory=""):
    """Each node has shared memory of its own; `memory` names that of another machine."""
    shm = job.folder / f"shm-{node}{memory}"
    shm.mkdir(exist_ok=True)
    return job.start("join", *job.way_in(), "--node", node, *words,
                     before=("env", f"VIADUCT_SHM_DIR={shm}"))


def kill_node(process):
    """A power cut. `viaduct join` adopts all processes of its node."""
    def below(pid):
        lines = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, text=True,
                               check=False).stdout
        return [found for child in map(int, lines.split()) for found in (child, *below(child))]

    process.send_signal(signal.SIGSTOP)
    while alive := [pid for pid in below(process.pid) if not harness.has_exited(pid)]:
        subprocess.run(["kill", "-KILL", *map(str, alive)], capture_output=True, check=False)
    process.kill()
    process.wait()
