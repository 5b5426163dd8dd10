"""A user's machine, and empty machines with Debian's sshd that it can reach.

Each machine is a host of the test cluster, so the tests need root. A machine has an empty home, and
lacks rsync, a compiler, Viaduct and its libraries. Its firewall admits only SSH, and lets nothing
out. A folder of wheels stands in for PyPI. The mock provider is a thread of the test, and the
commands of `rent` ask it through files. `CLUSTER_KEEP=1` keeps the files below
`/tmp/viaduct-machines-*`.
"""
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import zipfile
from base64 import urlsafe_b64encode
from hashlib import sha256
from pathlib import Path

import harness
from cluster.host import PATIENCE_S, ROOT, Host, User
from cluster.rig import CLOUD_USER, CLUSTER_USER

HOME_SIDE, MACHINE_SIDE = "198.51.100", "203.0.113"
UV = Path(sys.executable).with_name("uv")
# What Viaduct must bring along, or do without.
ABSENT = ["/usr/bin/rsync", "/usr/bin/gcc", "/usr/bin/cc", "/usr/bin/git", harness.PROGRAM,
          harness.ROOT / "libviaduct.so",
          *(path for name in ("uv", "hdf5_serial", "jansson", "popt")
            for path in Path("/usr/lib").glob(f"*/lib{name}.so.*.*"))]
# The commands of the mock provider. They ask the test for a machine, through the notes.
ASK = ('n="$CLUSTER_NOTES/ask/{verb}.$VIADUCT_MACHINE.$$"; touch "$n"; '
       'until [ -e "$n.answer" ]; do sleep 0.05; done; . "$n.answer"')
RENT = {"start": ASK.format(verb="start"), "release": ASK.format(verb="release")}


def why_not():
    if os.geteuid():
        return "the machines need root"
    return "" if os.path.exists("/usr/sbin/sshd") else "no sshd"


def give(path, user):
    for each in (path, *(path.rglob("*") if path.is_dir() else ())):
        os.lchown(each, user.uid, user.uid)


def write_wheel(folder, name, version, files):
    """Returns its path. files: by name, the text."""
    info = f"{name}-{version}.dist-info"
    files = {f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n",
             f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
             **{path.replace("INFO", info): text for path, text in files.items()}}
    rows = [f"{path},sha256={urlsafe_b64encode(sha256(text.encode()).digest()).decode()[:-1]},"
            f"{len(text.encode())}" for path, text in files.items()]
    files[f"{info}/RECORD"] = "\n".join([*rows, f"{info}/RECORD,,"])
    folder.mkdir(exist_ok=True)
    with zipfile.ZipFile(folder / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        for path, text in files.items():
            wheel.writestr(path, text)
    return Path(wheel.filename)


class Machine:
    """It has sshd, Python and an empty home. Its firewall admits only SSH, and lets nothing out."""

    def __init__(self, cloud, name, number, home, sshd):
        self.name, self.address = name, f"{MACHINE_SIDE}.{number}"
        self.login = f"{CLOUD_USER.name}@{self.address}"
        self._cloud, self._number, self._sshd = cloud, number, sshd
        self.home = home or cloud.folder / f"home-{name}"
        self.home.mkdir(exist_ok=True)
        give(self.home, CLOUD_USER)
        self.key = cloud.folder / f"key-{name}"
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.key], check=True)
        self.host, self._boots = None, 0

    def boot(self):
        cloud, self._boots = self._cloud, self._boots + 1
        host = self.host = Host(f"m{self._number}-{self._boots}", cloud.folder, CLOUD_USER, {})
        host.wire("eth0", cloud.router, host.name)
        cloud.router.administer(f"ip link set {host.name} master switch up", "ip neigh flush all")
        variables = {"CLUSTER_NOTES": cloud.notes, "UV_OFFLINE": 1, "UV_NO_INDEX": 1,
                     "UV_FIND_LINKS": cloud.index, "UV_PYTHON_DOWNLOADS": "never",
                     "LANG": "C.UTF-8", "HF_HUB_OFFLINE": 1, "HF_HUB_DISABLE_TELEMETRY": 1}
        settings = "\n".join([
            *self._sshd, f"HostKey {self.key}", f"AuthorizedKeysFile {cloud.folder}/authorized",
            "StrictModes no", "PasswordAuthentication no", "PidFile none", "LogLevel VERBOSE",
            "SetEnv " + " ".join(f"{name}={value}" for name, value in variables.items())])
        host.path("/run/sshd_config").write_text(settings)
        host.administer(
            f"ip address add {self.address}/24 dev eth0", "ip link set eth0 up",
            f"ip route add default via {MACHINE_SIDE}.1", f"mount --bind {self.home} {host.home}",
            f"iptables -A INPUT -i eth0 -p tcp --syn ! --dport 22 ! -s {MACHINE_SIDE}.0/24 -j DROP",
            f"iptables -A OUTPUT -o eth0 -p tcp --syn ! -d {MACHINE_SIDE}.0/24 -j DROP",
            *(f"mount --bind /dev/null {os.path.realpath(path)}" for path in ABSENT
              if os.path.exists(path)),
            f"mount -t tmpfs tmpfs {harness.ROOT}/python", "mkdir /run/sshd",
            f"/usr/sbin/sshd -f /run/sshd_config -E {cloud.folder}/log/sshd-{self.name}.out")
        return self

    def cut_power(self):
        if self.host:
            self._cloud.router.administer(f"ip link delete {self.host.name}")
            self.host.close()
            self.host = None

    def run_folder(self):
        folder, = (path.parent for path in self.home.glob("viaduct-runs/*/ready"))
        return folder


class Cloud(contextlib.ExitStack):
    """The machines that one host of the user can reach, and a mock provider that rents them.

    rented: by name, the machines that it has started and not released
    answers: for the next calls of a verb, shell commands that replace the provider's work
    """

    def __init__(self, folder, notes, home_host):
        super().__init__()
        self.folder, self.notes, self.home_host = folder, notes, home_host
        self.index = folder / "index"       # the wheels that a machine can download
        self.index.mkdir()
        self.machines, self.rented, self.calls = [], {}, []
        self.answers = {"start": [], "release": []}
        self.before_release = lambda machine: None
        self.router = self.enter_context(contextlib.closing(Host("internet", folder, ROOT, {})))
        home_host.wire("wan", self.router, "home")
        self.router.administer(
            f"ip address add {HOME_SIDE}.1/24 dev home", "ip link set home up",
            "ip link add switch address 02:00:00:00:00:01 type bridge", "ip link set switch up",
            f"ip address add {MACHINE_SIDE}.1/24 dev switch",
            "echo 1 >/proc/sys/net/ipv4/ip_forward")
        home_host.administer(f"ip address add {HOME_SIDE}.2/24 dev wan", "ip link set wan up",
                             f"ip route add {MACHINE_SIDE}.0/24 via {HOME_SIDE}.1",
                             "iptables -A INPUT -i wan -p tcp --syn -j DROP")
        home_host.run("mkdir", "-m", "700", ".ssh")
        home_host.run("ssh-keygen", "-qt", "ed25519", "-N", "", "-f", ".ssh/id_ed25519")
        shutil.copyfile(home_host.path(".ssh/id_ed25519.pub"), folder / "authorized")
        (notes / "ask").mkdir()
        (notes / "ask").chmod(0o777)
        self.callback(lambda: [machine.cut_power() for machine in self.machines])
        is_over = threading.Event()
        provider = threading.Thread(target=self._provide, args=(is_over,), daemon=True)
        provider.start()
        self.callback(provider.join)
        self.callback(is_over.set)

    def machine(self, name="gpu", is_known=True, home=None, sshd=()):
        """is_known: the user's known_hosts has its key. sshd: further lines of its settings."""
        machine = Machine(self, name, 10 + len(self.machines), home, sshd)
        self.machines.append(machine)
        if is_known:
            key = machine.key.with_suffix(".pub").read_text().strip()
            self.home_host.run("sh", "-c", f"echo '{machine.address} {key}' >>.ssh/known_hosts")
        return machine.boot()

    def _answer(self, verb, name):
        self.calls.append((verb, name))
        if self.answers[verb]:
            return self.answers[verb].pop(0)
        if verb == "start":
            self.rented[name] = self.machine(name, is_known=False)
            return f"echo starting; echo {self.rented[name].login}"
        if name in self.rented:
            self.before_release(self.rented[name])
            self.rented.pop(name).cut_power()
        return "true"

    def _provide(self, is_over):
        while not is_over.wait(0.05):
            for path in sorted((self.notes / "ask").iterdir(), key=os.path.getmtime):
                if path.name.count(".") == 2:
                    verb, name, _ = path.name.split(".")
                    draft = self.notes / "answer"
                    draft.write_text(self._answer(verb, name))
                    path.unlink()
                    draft.replace(f"{path}.answer")

    @contextlib.contextmanager
    def cut(self, how="DROP"):
        """Meanwhile, no packet passes. With REJECT, the user's side hears of that at once."""
        rule = "FORWARD -j DROP" if how == "DROP" else \
            "FORWARD -i home -p tcp -j REJECT --reject-with tcp-reset"
        self.router.administer(f"iptables -I {rule}")
        try:
            yield
        finally:
            self.router.administer(f"iptables -D {rule}")


class Lab(contextlib.ExitStack, harness.Watched):
    """The user's machine, with a project in `work` and a virtual environment without packages."""

    patience_s, poll_s = PATIENCE_S, 0.1

    def __init__(self, user: User = CLUSTER_USER):
        super().__init__()
        self.folder = Path(tempfile.mkdtemp(prefix="viaduct-machines-"))
        self.notes, self.home = self.folder / "notes", self.folder / "lab"
        self.work, self.run_dir = self.home / "work", self.home / "work/run"
        try:
            if not os.environ.get("CLUSTER_KEEP"):
                self.callback(shutil.rmtree, self.folder)
            for path, mode in ((self.folder, 0o755), (self.folder / "log", 0o755),
                               (self.notes, 0o777), (self.work, 0o755)):
                path.mkdir(parents=True, exist_ok=True)
                path.chmod(mode)
            give(self.home, user)
            self.host = self.enter_context(contextlib.closing(Host("lab", self.folder, user, {})))
            self.host.administer(f"mount --bind {self.home} {self.host.home}")
            self.host.run("/usr/bin/python3", "-m", "venv", "--without-pip", "venv")
            path = f"{user.home}/venv/bin:{self.host.variables['PATH']}"
            self.host.variables.update(CLUSTER_NOTES=self.notes, PATH=path)
            self.cloud = self.enter_context(Cloud(self.folder, self.notes, self.host))
        except BaseException:
            self.close()
            raise

    def write(self, files):
        """By their paths from the project: a text, bytes, or a spec."""
        for name, content in files.items():
            path = self.work / name
            path.parent.mkdir(parents=True, exist_ok=True)
            content = json.dumps(content, indent=1) if isinstance(content, dict) else content
            path.write_bytes(content.encode() if isinstance(content, str) else content)
            give(Path(os.path.normpath(self.work / Path(name).parts[0])), self.host.user)

    def install(self, *words):
        self.host.run(UV, "pip", "install", "--offline", "--no-index", "--python", "venv", *words)

    def viaduct(self, *words, **more):
        return self.host.run("viaduct", *words, cwd="work", **more)

    def start(self, *words, **more):
        return self.host.start("viaduct", *words, cwd="work", **more)

    def story(self):
        logs = [*sorted((self.folder / "log").glob("lab-*")), *self.run_dir.glob("log/*.out"),
                *self.folder.glob("home-*/viaduct-runs/*/join.*.out"),
                *self.folder.glob("home-*/viaduct-runs/*/site/log/*.out")]
        return "\n".join(f"{log.name}: {line[:600]}" for log in logs
                         for line in log.read_text(errors="replace").splitlines()[-14:])
