"""Hosts in network namespaces, of which the joining ones cannot reach the run directly."""
import contextlib
import subprocess
from pathlib import Path

import harness
import net
from torchrun.runs import World

LIVING = Path(__file__).parents[1] / "torchrun/living.py"
PORT, PROXY_PORT = 7443, 3128
NO_PROXY = dict.fromkeys(["https_proxy", "HTTPS_PROXY", "no_proxy", "NO_PROXY"], "")


def total(ranks):
    """What living.py prints at its end."""
    return f"total {sum(range(21)) * sum(range(ranks + 1))}"


class Ways(contextlib.ExitStack):
    """The run is on `home`. `login` reaches it, and so do the nodes until block()."""

    def __init__(self, folder):
        super().__init__()
        self.folder, self.gates, self.world = folder, folder / "gates", None
        self.gates.mkdir()
        self.home, self.login, *self.nodes = self.enter_context(net.Switch(4)).hosts
        self.door = f"{self.home[1]}:{PORT}"

    def block(self, verb="add", hosts=()):
        for name, _ in hosts or self.nodes:
            subprocess.run(["ip", "-n", name, "route", verb, "unreachable", self.home[1]],
                           check=True)

    def serve(self, host, port, *command):
        with (self.folder / f"{command[0]}.log").open("a") as log:
            process = subprocess.Popen(net.inside(host[0], *command), stdout=log, stderr=log,
                                       start_new_session=True)
        self.callback(process.wait)
        self.callback(subprocess.run, ["kill", "-KILL", "--", f"-{process.pid}"], check=False)
        look = net.inside(host[0], "ss", "-Hltn", f"sport = {port}")
        harness.wait_for(lambda: subprocess.check_output(look), running=[process])

    def tunnels(self):
        """Lets localhost:PORT of each node lead to the run, as `ssh -L` does."""
        listen = f"TCP-LISTEN:{PORT},fork,reuseaddr"
        self.serve(self.login, PORT, "socat", listen, f"TCP:{self.door}")
        for node in self.nodes:
            self.serve(node, PORT, "socat", f"{listen},bind=127.0.0.1",
                       f"TCP:{self.login[1]}:{PORT}")

    def proxy(self, *settings, port=PROXY_PORT):
        """Returns its HOST:PORT."""
        path = self.folder / f"proxy-{port}.conf"
        path.write_text("\n".join([f"Port {port}", "LogLevel Connect", *settings, ""]))
        self.serve(self.login, port, "tinyproxy", "-d", "-c", path)
        return f"{self.login[1]}:{port}"

    def proxy_log(self):
        return (self.folder / "tinyproxy.log").read_text()

    def start(self, *words, edge=None, more=()):
        sites = [{"name": "home", "ranks": 1, "door": self.door}, *more,
                 {"name": "edge", "via": "join", "ranks": 1, **(edge or {})}]
        self.world = World(self.folder, LIVING, self.gates, sites=sites, saves="out",
                           resume_args=["--resume"], coordinator={"door": "home"})
        return self.world.start(*words, before=net.inside(self.home[0]), **NO_PROXY)

    def join(self, *words, node=0, again=False, name="join-edge", **environment):
        """again: without the token. name: of the site's folder."""
        shm = self.folder / f"shm-{node}"
        shm.mkdir(exist_ok=True)
        token = self.world.dir / "state/tokens/edge.token"
        address = self.world.dir / "state/coordinator.addr"
        self.world.wait_for(lambda: address.exists() and "tls:" in address.read_text())
        return self.world.viaduct(
            "join", *words, "--node", node, "--dir", self.folder / name,
            *([] if again else ["--token", token]), before=net.inside(self.nodes[node][0]),
            VIADUCT_SHM_DIR=str(shm), **{**NO_PROXY, **environment})

    def hold(self, step):
        (self.gates / f"hold-{step}").touch()

    def until(self, condition, *running):
        harness.wait_for(condition, running=running, story=self.world.story)

    def reach(self, step, ranks, *running):
        self.until(lambda: len(list(self.gates.glob(f"at-{step}-*"))) >= ranks, *running)

    def release(self, step):
        (self.gates / f"hold-{step}").unlink()
