"""`viaduct join --leave-when`, and the manual's commands against a mock on loopback."""
import http.server
import json
import re
import signal
import subprocess
import threading

import harness
import pytest
from torchrun.runs import World

PAGE = (harness.ROOT / "docs/manual/joined-sites.md").read_text()
AWS, GOOGLE, AZURE = re.findall(r"^```bash\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE)
# It ends only when the test lets it, as a long save would.
PROGRAM = """import os, signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: print("asked", flush=True))
print("trains", flush=True)
while not os.path.exists(sys.argv[1]):
    time.sleep(0.05)
print("saved", flush=True)
"""


class Metadata(http.server.BaseHTTPRequestHandler):
    def answer(self, header, value, text):
        code = 401 if self.headers[header] != value else 404 if text is None else 200
        self.send_response(code)
        self.end_headers()
        self.wfile.write(text.encode() if code == 200 else b"refused")

    def do_PUT(self):
        self.answer("X-aws-ec2-metadata-token-ttl-seconds", "60",
                    "t0ken==" if self.path == "/latest/api/token" else None)

    def do_GET(self):
        warned = self.server.warned
        events = [("Freeze", "gpu_1"), ("Preempt", "gpu_10"), *[(warned, "gpu_1")] * bool(warned)]
        self.answer(*{
            "/latest/meta-data/spot/instance-action":
                ("X-aws-ec2-metadata-token", "t0ken==", warned and '{"action": "terminate"}'),
            "/computeMetadata/v1/instance/preempted":
                ("Metadata-Flavor", "Google", "TRUE" if warned else "FALSE"),
            "/metadata/instance/compute/name?api-version=2021-02-01&format=text":
                ("Metadata", "true", "gpu_1"),
            "/metadata/scheduledevents?api-version=2020-07-01":
                ("Metadata", "true", json.dumps({"Events": [
                    {"EventType": kind, "Resources": [name]} for kind, name in events]})),
        }[self.path])

    def log_message(self, *_):
        pass


@pytest.fixture
def cloud():
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Metadata) as server:
        server.warned, server.url = None, f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def world(workspace):
    (workspace / "train.py").write_text(PROGRAM)
    return World(workspace, workspace / "train.py", workspace / "gate", ranks=(1,), hub=True)


def code_of(command, url):
    assert not re.search(r"://|\d+\.\d+\.\d+|\.internal", command), "it names an address itself"
    return subprocess.run(["sh", "-c", command], env=harness.environment(METADATA=url),
                          capture_output=True, timeout=60, check=False).returncode


@pytest.mark.parametrize(("command", "event"), [
    (AWS, "Preempt"), (GOOGLE, "Preempt"), (AZURE, "Preempt"), (AZURE, "Terminate")],
    ids=["aws", "google", "azure", "azure scale set"])
def test_a_command_of_the_manual_succeeds_only_after_the_warning(cloud, command, event):
    assert code_of(command, "") == 126
    assert code_of(command, cloud.url) not in (0, 126, 127)
    cloud.warned = event
    assert code_of(command, cloud.url) == 0


def test_a_warning_drains_the_site_and_a_shutdown_does_not_cut_its_save(world, cloud):
    mark = world.folder / "join-a/state/warned.0"
    asks = {"VIADUCT_LEAVE_WHEN": AWS, "METADATA": cloud.url}
    assert code_of(AWS, cloud.url)
    run = world.start()
    cloud.warned = "Preempt"
    assert world.join("a", "--managed", **asks).wait(60) == 143
    assert "site a does not join" in world.terminal()
    assert [path.name for path in mark.parent.iterdir()] == [mark.name]

    cloud.warned = None
    site = world.join("a", "--managed", **asks)
    world.wait_for(lambda: "trains" in world.output("a"))
    assert not mark.exists()
    cloud.warned = "Preempt"
    world.wait_for(lambda: "asked" in world.output("a"))
    assert mark.read_text() == ""
    with pytest.raises(subprocess.TimeoutExpired):  # signals within a second are one anyway
        site.wait(1.2)
    site.send_signal(signal.SIGTERM)
    with pytest.raises(subprocess.TimeoutExpired):
        site.wait(0.5)
    (world.folder / "gate").touch()
    assert site.wait(60) == 143 and "saved" in world.output("a")
    assert "warning: the command" not in world.terminal()
    run.terminate()
    run.wait(60)


@pytest.mark.parametrize(("command", "text"), [
    ("no-such-program", "(code 127)"), ("if true", "(code 126)"), (" ", None),
    pytest.param("sleep 600 | cat", "no answer within 10 s", marks=pytest.mark.full)])
def test_a_command_that_cannot_run_gets_one_warning_and_the_site_trains(world, command, text):
    (world.folder / "gate").touch()
    run = world.start()
    site = world.join("a", "--leave-when", command, VIADUCT_LEAVE_WHEN="true")
    world.ends(run)
    assert site.wait(60) == 0
    told = [line for line in world.terminal().splitlines() if "warning: the command" in line]
    assert [text in line for line in told] == ([True] if text else [])
    world.wait_for(lambda: not harness.below(world.folder))
