"""What the end-to-end tests share: small data, runs of the real program, TAP."""
import contextlib
import functools
import gzip
import hashlib
import inspect
import json
import os
import random
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
import tokenize
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PROGRAM = os.environ.get("VIADUCT_PROGRAM", str(ROOT / "viaduct"))   # a sanitizer build, for instance
SOURCE = Path("/usr/share/datasets/fashion-mnist")
DATA = ROOT / "build" / "tests" / "data"
TIMEOUT_S = 180     # against hangs only: a loaded machine is several times slower
# With it, as in `make check-all`, a test also runs the variants for which CI has no time.
FULL = bool(os.environ.get("TEST_FULL"))
# A trial is a further start of the script. The tests of exports that want one remove the variable.
os.environ["VIADUCT_EXPORT_TRIAL"] = "off"
# The layers of the default model, with few channels and images of 8 x 8 pixels.
TINY_CNN = {"family": "cnn", "classes": 10, "input": [1, 8, 8], "channels": [4, 4], "hidden": [32]}

_lock = threading.Lock()
_tests = 0
_failed = 0
_failed_waits = []
_port_holders = []
random.seed(int(os.environ.get("VIADUCT_TEST_SEED", "1")))


def c_sources():
    """Returns all C files of the product."""
    tops = {path.parent for path in ROOT.glob("*/README.md")} - {ROOT / "tests", ROOT / "bench"}
    return sorted(path for top in tops for path in top.rglob("*.c"))


def test(name, ok, why=""):
    """One TAP line; returns ok."""
    global _tests, _failed
    with _lock:               # scenarios may run side by side
        _tests += 1
        print(f"{'ok' if ok else 'not ok'} {_tests} - {name}", flush=True)
        if not ok:
            _failed += 1
            for line in str(why).splitlines()[-40:]:
                print(f"# {line}", flush=True)
    return ok


def skip(name, why):
    global _tests
    with _lock:
        _tests += 1
        print(f"ok {_tests} - {name} # SKIP {why}", flush=True)


def finish():
    for headline in _failed_waits:      # a thread or a future may have kept the exception to itself
        test("no wait has failed", False, headline)
    print(f"1..{_tests}")
    sys.exit(1 if _failed else 0)


def cut(kind, count, magic_dims, tiny=False):
    """The first `count` entries of an IDX file, as gzip. tiny: 8 x 8 pixels of each image."""
    out = DATA / f"{kind}-{count}{'-8x8' if tiny else ''}.gz"
    if out.exists():
        return str(out)
    with gzip.open(SOURCE / f"{kind}-ubyte.gz") as f:
        head = f.read(4 + 4 * magic_dims)
        size = 1
        for d in struct.unpack(f">{magic_dims - 1}I", head[8:]):
            size *= d
        body = f.read(count * size)
    if tiny:
        rows = (28 * (28 * image + y) for image in range(count) for y in range(3, 27, 3))
        body = b"".join(body[row + 3:row + 27:3] for row in rows)
        head = head[:8] + struct.pack(">2I", 8, 8)
    DATA.mkdir(parents=True, exist_ok=True)
    part = out.with_suffix(f".{os.getpid()}-{threading.get_ident()}")
    with gzip.open(part, "wb", compresslevel=1) as f:
        f.write(head[:4] + struct.pack(">I", count) + head[8:] + body)
    part.rename(out)
    return str(out)


def spec(directory, images=4000, evaluate=1000, **top):
    """A small job over Fashion-MNIST; `top` replaces whole top-level keys."""
    tiny = (top.get("model") or {}).get("input") == TINY_CNN["input"]
    keys = {
        "viaduct": "v1",
        "name": "small",
        "model": {"family": "cnn", "classes": 10, "input": [1, 28, 28], "channels": [8, 16], "hidden": [32]},
        "data": {
            "train": {"format": "idx", "images": cut("train-images-idx3", images, 3, tiny), "labels": cut("train-labels-idx1", images, 1)},
            "eval": {"format": "idx", "images": cut("t10k-images-idx3", evaluate, 3, tiny), "labels": cut("t10k-labels-idx1", evaluate, 1)},
        },
        "train": {"steps": 60, "batch": 128, "lanes": 8, "seed": 7, "deterministic": True,
                  "optimizer": {"name": "adamw", "lr": 0.01, "schedule": "cosine", "final": 0.01, "warmup": 10}},
        "coordinator": {"listen": "127.0.0.1:0"},
        "sites": two_sites(1, 1),
        "checkpoint": {"every": "20 steps", "keep": 3},
        "export": {"to": ["onnx", "safetensors"]},
    }
    keys.update(top)
    path = Path(directory) / "job.yaml"
    path.write_text(json.dumps({k: v for k, v in keys.items() if v is not None}, indent=1))
    return str(path)


def tiny_spec(directory, **top):
    """For a test whose subject is not the model. A run of it is brief: see paced()."""
    return spec(directory, **{"model": TINY_CNN, **top})


def paced(failpoint=None, lane_ms=3):
    """These failpoints, and a sleep in each lane of a built-in model: the run lasts without CPU."""
    return ",".join(filter(None, [f"worker-lanes:slow:{lane_ms}", failpoint]))


def hurry(directory, failpoints):
    """Ends the sleeps of a run's `slow` failpoints, once the test has done what needs a live run."""
    for entry in failpoints.split(","):
        if ":slow:" in entry:
            with contextlib.suppress(FileNotFoundError):    # a run that never began
                Path(directory, "state", "failpoint-" + entry.replace(":", "-")).touch()


def two_sites(a, b, threads=1):
    return [{"name": "onprem", "via": "local", "ranks": a, "threads": threads, "ps_shards": 1},
            {"name": "cloud", "via": "local", "ranks": b, "threads": threads, "ps_shards": 1}]


def one_site(ranks, threads=1):
    return [{"name": "onprem", "via": "local", "ranks": ranks, "threads": threads, "ps_shards": 0}]


def environment(failpoint=None, **more):
    env = dict(os.environ, **more)
    env.pop("VIADUCT_FAILPOINT", None)
    if failpoint:
        env["VIADUCT_FAILPOINT"] = failpoint
    return env


@functools.cache
def driver(name):
    """A program of tests/e2e, built when it is not there or older than its source: asked of make once, as a run that is attacked does not wait for it."""
    path = f"build/release/tests/e2e/{name}"
    if os.environ.get("TEST_PREPARED") and (ROOT / path).exists():     # by `make test`
        return ROOT / path
    env = {k: v for k, v in os.environ.items() if not k.startswith("MAKE") and k != "MFLAGS"}   # of the make that runs this
    subprocess.run(["make", "-rs", path], cwd=ROOT, check=True, env=env)
    return ROOT / path


def free_ports(count):
    """Reserves TCP ports until this test exits. A server with SO_REUSEADDR can listen on them.

    Tests run side by side, so a port that is only free now may be taken before the server starts.
    The ports are below the ephemeral range, because a reservation covers one network namespace.
    """
    end = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    ports = []
    while len(ports) < count:
        port = random.SystemRandom().randrange(max(1024, end - 20000), end)
        holder = socket.socket()
        try:
            holder.bind(("0.0.0.0", port))
        except OSError:
            holder.close()
            continue
        # Set after bind(), so that the bind() above fails on a port that another test reserved.
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        _port_holders.append(holder)
        ports.append(port)
    return ports


def viaduct(*args, timeout=TIMEOUT_S, env=None):
    """Runs the program to its end."""
    return subprocess.run([PROGRAM, *map(str, args)], capture_output=True, text=True, errors="backslashreplace", timeout=timeout, env=env or environment(), cwd=ROOT)


def run(job, directory, *args, failpoint=None, timeout=TIMEOUT_S, **env):
    return viaduct("run", job, "--dir", directory, *args, timeout=timeout, env=environment(failpoint, **env))


def start(job, directory, *args, failpoint=None, within=(), **env):
    """The same in the background. within: a command that starts it elsewhere."""
    return subprocess.Popen([*within, PROGRAM, "run", str(job), "--dir", str(directory), *args], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
                            env=environment(failpoint, **env), cwd=ROOT, start_new_session=True)


def report(directory):
    try:
        return json.loads((Path(directory) / "report.json").read_text())
    except (OSError, ValueError):
        return {}


def json_lines(path, having=b""):
    """The complete lines of a file that a run may be appending to."""
    lines = Path(path).read_bytes().split(b"\n")[:-1]
    return [json.loads(line) for line in lines if having in line]


def events(directory, kind=None):
    try:
        # Tests poll this, so it parses only the lines that may be of that kind.
        found = json_lines(Path(directory) / "events.jsonl", (kind or "").encode())
    except OSError:
        return []
    return [e for e in found if kind is None or e["event"] == kind]


def command_lines():
    """(pid, words) of every process. Tests poll this, and pathlib would triple its cost."""
    for name in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{name}/cmdline", "rb", buffering=0) as f:
                line = f.read()
        except OSError:
            continue
        yield int(name), line.split(b"\0")


def processes(directory, role=None):
    """pid of every process of a run: {(role, index...): pid}, by command line."""
    found = []
    for pid, words in command_lines():
        if len(words) > 3 and str(directory).encode() in words and words[1].decode() in ("coordinator", "agent", "worker", "ps", "export", "run"):
            if role is None or words[1].decode() == role:
                found.append((pid, [w.decode() for w in words[1:] if w]))
    return found


def script_ranks(directory, script):
    """Process ids of the ranks that run a script, whose command line does not name the run: its environment does."""
    found = []
    for p in Path("/proc").iterdir():
        with contextlib.suppress(OSError):
            if (p.name.isdigit() and f"VIADUCT_RUN={directory}".encode() in (p / "environ").read_bytes().split(b"\0")
                    and str(script).encode() in (p / "cmdline").read_bytes()):
                found.append(int(p.name))
    return found


class WaitFailed(AssertionError):
    """ended: the watched process that ended too early; None after a timeout."""

    def __init__(self, message, ended=None):
        super().__init__(message)
        self.ended = ended


def _described(condition):
    if not inspect.isfunction(condition):
        return repr(condition)          # that of `path.exists` names the path
    code = condition.__code__
    place = f"{os.path.relpath(code.co_filename, ROOT)}:{code.co_firstlineno}"
    try:
        return f"{place}: {' '.join(inspect.getsource(code).split())[:300]}"
    except (OSError, SyntaxError, tokenize.TokenError):
        return place


def wait_for(condition, seconds=TIMEOUT_S, every=0.02, *, running=(), story=None):
    """Returns the first true value of condition(), or raises WaitFailed.

    running: processes whose end makes the wait fail at once.
    story: explains a failure. It is a run's folder, or a function that returns the text.
    """
    __tracebackhide__ = True            # pytest then shows the caller
    deadline = time.monotonic() + seconds
    while True:
        # Before the condition, which a process may fulfil as it ends.
        ended = next((each for each in running if each.poll() is not None), None)
        late = time.monotonic() >= deadline
        if value := condition():
            return value
        if ended or late:
            break
        time.sleep(every)
    cause = f"{ended.args} ended with {ended.returncode}" if ended else f"{seconds:g} s passed"
    headline = f"{cause} in the wait for {_described(condition)}"
    _failed_waits.append(headline)
    try:
        told = story() if callable(story) else logs(story) if story else ""
    except Exception as error:          # a log may be missing for the same reason
        told = f"no story: {error!r}"
    raise WaitFailed(f"{headline}\n{told}".rstrip(), ended)


class Watched:
    """A rig with a story(). It passes that and its limits to wait_for."""

    patience_s, poll_s = TIMEOUT_S, 0.05

    def must_run(self):
        return ()

    def wait_for(self, condition, seconds=None):
        __tracebackhide__ = True
        return wait_for(condition, seconds or self.patience_s, self.poll_s,
                        running=self.must_run(), story=self.story)


def step_of(directory):
    try:
        with open(Path(directory) / "metrics.jsonl", "rb") as f:
            f.seek(max(0, f.seek(0, os.SEEK_END) - 16384))
            lines = f.read().split(b"\n")[:-1]      # without one that is being written
        return json.loads(lines[-1])["step"] if lines else 0
    except (OSError, ValueError):
        return 0


def logs(directory):
    """The tail of every log of a run, for a failure's explanation."""
    text = []
    for f in sorted((Path(directory) / "log").glob("*")):
        if f.suffix in (".out", ".jsonl"):
            tail = f.read_text(errors="replace").splitlines()[-6:]
            text += [f"{f.name}: {line[:300]}" for line in tail]
    return "\n".join(text)


def complete(directory, result, wanted=None):
    """Why a run is not as it should be; empty when it is."""
    r = report(directory)
    wrong = []
    if result.returncode != 0:
        wrong.append(f"exit code {result.returncode}: {result.stderr[-1500:]}")
    if r.get("status") != "completed":
        wrong.append(f"status {r.get('status')} {r.get('error', '')}")
    ledger = r.get("ledger") or {}
    if ledger.get("missing") != 0 or ledger.get("duplicated") != 0:
        wrong.append(f"ledger {ledger}")
    if wanted and r.get("weights_sha256") != wanted:
        wrong.append(f"weights {r.get('weights_sha256')} instead of {wanted}")
    if wrong:
        wrong.append(logs(directory))
    return "\n".join(wrong)


def exported(directory):
    """SHA-256 of the exported weights, which do not depend on how blocks lay on shards; empty when there are none."""
    try:
        return hashlib.sha256((Path(directory) / "export/float/model.safetensors").read_bytes()).hexdigest()
    except OSError:
        return ""


def pruned(directory, result, wanted, weights, share):
    """Why a run that pruned is not as it should be: wanted is what training ended with, weights what pruning did."""
    wrong = complete(directory, result, wanted)
    sparsity = ((report(directory).get("export") or {}).get("float") or {}).get("sparsity") or 0
    if not share <= sparsity <= share + 0.01:
        wrong += f"sparsity {sparsity} instead of {share}"
    if weights and exported(directory) != weights:
        wrong += f"exported weights {exported(directory)} instead of {weights}"
    return wrong


def reference(job, *args, timeout=2 * TIMEOUT_S):
    """weights_sha256 of the same spec trained by one process alone."""
    r = viaduct("bench", "train", job, "--full", "--threads", "2", "--json", *args, timeout=timeout)
    return json.loads(r.stdout)["weights_sha256"]


def thread_states(pid):
    """The state letters of its threads, as in ps(1); empty if the process is gone."""
    states = set()
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(OSError):
                states.add(Path(f"/proc/{pid}/task/{thread}/stat").read_text().rsplit(")", 1)[1].split()[0])
    return states


def has_exited(pid):
    """A thread that is in a sync outlives SIGKILL, and keeps the files of its process open."""
    return thread_states(pid) <= {"Z", "X"}


def paused_pids(directory, role):
    """Process ids of that role which SIGSTOP or a failpoint has stopped."""
    return [pid for pid, _words in processes(directory, role) if "T" in thread_states(pid)]


def kill_together(pids):
    """None of them lives to see that another has died."""
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            os.kill(pid, number)


def kill_all(directory):
    """A power cut: every process of the run at once. Returns when they have released their ports and locks."""
    killed = set()
    for _ in range(3):
        for pid, _words in processes(directory):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
                killed.add(pid)
        time.sleep(0.05)
    wait_for(lambda: all(map(has_exited, killed)))


@contextlib.contextmanager
def workspace():
    """A folder for a test's runs, which end with it, however it ends."""
    with tempfile.TemporaryDirectory(prefix="viaduct-test-") as w:
        try:
            yield w
        finally:
            while alive := below(w):
                for pid in alive:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                time.sleep(0.05)


def below(directory):
    """pid of every process with a run in this folder."""
    inside = f"{directory}/".encode()
    return [pid for pid, words in command_lines() if any(w.startswith(inside) for w in words[1:])]


def told_to_end(_signo, _frame):
    sys.exit(143)             # an exit like any other: what was begun is ended


signal.signal(signal.SIGTERM, told_to_end)
