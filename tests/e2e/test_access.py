"""Who may do what: roles against actions, revocations, and certificates that renew themselves."""
import itertools
import json
import os
import shutil
import signal
import subprocess

import access_runs
import harness
import pytest
from access_runs import (
    LISTEN,
    SLOW,
    Run,
    ends_as_revoked,
    has_expired,
    openssl,
    reads_metrics,
    sign_again,
    sockets,
    spawn,
)

COMMANDS = {"status": ["status"], "logs": ["logs"], "drain": ["drain", "--site", "edge"],
            "give up": ["drain", "--site", "edge", "--give-up"], "access": ["access"],
            "revoke": ["revoke", "--user", "spare"], "stop": ["stop"]}
ALLOWED = {"site": set(), "scraper": {"metrics"}, "viewer": {"metrics", "status", "logs"},
           "operator": {"metrics", "status", "logs", "drain", "stop"},
           "owner": {"metrics", *COMMANDS}}


def audited(run, action):
    return [e for e in harness.json_lines(run.dir / "audit.jsonl") if e["action"] == action]


def holder(run, role):
    """A login's folder with the certificate of that role, and the words that revoke it."""
    if role not in ("site", "scraper"):
        return run.login(role, role), ("--user", role)
    folder = run.login(role, "owner")
    if role == "site":
        run.join("other")
        assert harness.viaduct("stop", run.folder / "other").returncode == 0
        files = [run.folder / "other/state/tls" / name for name in ("agent-other.pem", "own.key")]
        words = ("--site", "other")
    else:
        files = [run.dir / f"state/tls/viewer-scraper.{end}" for end in ("pem", "key")]
        words = ("--key", *run.keys("metrics.scraper"))
    for file, name in zip(files, (f"cli-user.{role}.pem", "own.key")):
        shutil.copy(file, folder / "state/tls" / name)
    return folder, words


def is_allowed(run, folder, action):
    """By the exit code, which the effect must confirm."""
    run.call("grant", "--user", "spare", "--role", "viewer")
    event = {"drain": "drain asked", "revoke": "revoked", "stop": "stop asked"}.get(action, "")
    before = len(run.events(event))
    result = harness.viaduct(COMMANDS[action][0], folder, *COMMANDS[action][1:])
    assert result.returncode in (5, 2 if action == "give up" else 0), result.stderr  # no hub
    allowed = result.returncode != 5
    if allowed and event:
        run.wait_for(lambda: run.events(event)[before:])
        assert f"{folder.name} ({folder.name}, key " in run.events(event)[-1]["text"]
    elif allowed:
        assert {"status": "step", "logs": "worker home/0", "access": "spare",
                "give up": ""}[action] in result.stdout
    else:
        assert (result.stdout, run.events(event)[before:]) == ("", [])
    if allowed and action == "stop":
        assert result.stderr.endswith(": stopped\n")
        run.resume()
    return allowed


@pytest.mark.parametrize("role", ALLOWED)
def test_each_action_with_each_kind_of_certificate(workspace, role):
    run = Run(workspace, gateway=True)
    folder, revocation = holder(run, role)
    certificate = folder / f"state/tls/cli-user.{role}.pem"
    texts = {"valid": certificate.read_text()}
    sign_again(certificate, run.dir / "state/tls", days=0)
    run.wait_for(lambda: has_expired(certificate))
    texts["expired"] = certificate.read_text()
    job = (run.dir / "state/job").read_text().strip()
    openssl("req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
            "-subj", f"/CN=viaduct run {job}", "-keyout", workspace / "ca.key",
            "-out", workspace / "ca.pem")
    sign_again(certificate, workspace, days=7)
    texts.update({"foreign": certificate.read_text(), "revoked": texts["valid"],
                  "revoked and expired": texts["expired"]})

    found = {kind: set() for kind in texts}
    for kind, action in itertools.product(texts, ("metrics", *COMMANDS)):
        if (kind, action) == ("revoked", "metrics"):
            run.call("revoke", *revocation)
        certificate.write_text(texts[kind])
        if (reads_metrics(run.scraper(certificate, folder / "state/tls/own.key"))
                if action == "metrics" else is_allowed(run, folder, action)):
            found[kind].add(action)
            assert not has_expired(certificate)     # a command renews it
    assert found == {"valid": ALLOWED[role], "expired": ALLOWED[role] - {"metrics"},
                     "foreign": set(), "revoked": set(), "revoked and expired": set()}
    for action in {"viewer": ["refused"], "owner": ["stopped", "drained", "revoked"]}.get(role, []):
        assert any(f"{role} ({role}, key " in entry["who"] for entry in audited(run, action))


def server_answer(run, site):
    (port, _), = sockets(run.dir, LISTEN, "ps")
    return subprocess.run([harness.driver("impostor"), run.folder / site, site,
                           f"tls:127.0.0.1:{port}", "view"], capture_output=True, text=True,
                          check=False).stdout


def test_a_revoked_site_stays_out_and_the_others_train_on(workspace):
    harness.driver("impostor")
    run = Run(workspace, steps=4000)
    edge, other = run.join("edge"), run.join("other")
    key = (workspace / "edge/state/tls/own.key").read_text()
    assert not [file for file in run.dir.glob("state/tls/*.key") if file.read_text() == key]
    run.token("edge")
    assert "revoked" not in server_answer(run, "edge")
    with run.paused("edge"):
        assert run.links_to("edge", "ps")
        assert run.links_to("edge", "coordinator")
        run.call("revoke", "--site", "edge")
        run.wait_for(lambda: not run.links_to("edge"))
        run.trains()
    ends_as_revoked(edge)
    assert other.poll() is None
    assert f"uid {os.geteuid()}" in run.events("revoked")[0]["text"]

    def is_out():
        ends_as_revoked(run.start_join("edge"))
        ends_as_revoked(run.start_join("edge", "with-unused-token"))
        assert "site edge was revoked" in server_answer(run, "edge")

    is_out()
    (run.dir / "state/tls/access").unlink()
    (run.dir / "state/access").unlink()     # the coordinator writes it again
    run.wait_for(lambda: run.keys("other") and run.call("access").count("revoked") == 2)
    os.kill(harness.processes(run.dir, "coordinator")[0][0], signal.SIGKILL)
    run.wait_for(lambda: run.events("restarted"))
    run.trains()
    is_out()
    run.call("stop")
    assert other.wait(harness.TIMEOUT_S) == 0
    run.call("revoke", "--site", "other")   # of a run that is not active
    (run.dir / "state/access").unlink()     # its copy counts
    run.resume()
    is_out()
    ends_as_revoked(run.start_join("other"))
    assert not list(run.dir.glob("state/tokens/*"))

    shutil.copytree(workspace / "edge", workspace / "copy")
    (workspace / "copy/state/home").unlink()        # another machine does not see the original
    edge = run.join("edge")
    assert (workspace / "edge/state/tls/own.key").read_text() != key
    ends_as_revoked(run.start_join("edge", "copy"))
    run.call("revoke", "--key", *run.keys("edge"))
    ends_as_revoked(edge)
    harness.hurry(run.dir, SLOW)
    run.process.stderr = run.process.communicate(timeout=harness.TIMEOUT_S)[1]
    assert not harness.complete(run.dir, run.process, harness.reference(run.spec))


def test_one_key_is_revoked_alone(workspace):
    run = Run(workspace, gateway=True)
    first = run.join("edge", "first")
    left = harness.viaduct("stop", workspace / "first")
    assert (left.returncode, first.wait(harness.TIMEOUT_S)) == (0, 0)
    assert "only that site leaves" in left.stderr
    assert "left the run gracefully, as this machine asked" in first.stderr.read()
    second = run.join("edge", "second")
    run.call("revoke", "--key", run.keys("edge")[0][:8])
    ends_as_revoked(run.start_join("edge", "first"))
    run.trains()
    assert (second.poll(), len(run.events("site left"))) == (None, 1)

    laptop, desk = (run.login("oncall", "operator", name) for name in ("laptop", "desk"))
    readers = [spawn("logs", folder, "-f", "--json", "--who", "coordinator")
               for folder in (laptop, desk)]
    for reader in readers:
        assert json.loads(reader.stdout.readline())["service.name"] == "coordinator"
    run.call("revoke", "--key", run.keys("oncall")[0])
    ends_as_revoked(readers[0])
    assert harness.viaduct("drain", desk, "--site", "edge").returncode == 0
    assert second.wait(harness.TIMEOUT_S) == 0
    assert "because it was drained; rejoin with" in second.stderr.read()
    run.call("grant", "--user", "oncall", "--role", "viewer")
    assert harness.viaduct("stop", desk).returncode == 5

    files = [run.dir / f"state/tls/viewer-scraper.{end}" for end in ("pem", "key")]
    opened = run.scraper(*files)
    opened.connect()
    run.call("revoke", "--key", *run.keys("metrics.scraper"))
    assert not reads_metrics(opened)
    assert reads_metrics(run.scraper(*files))
    run.call("stop")
    assert "has ended: stopped" in readers[1].communicate(timeout=harness.TIMEOUT_S)[1]


def test_certificates_renew_during_a_run_and_after_a_pause(workspace):
    run = Run(workspace, VIADUCT_CERTIFICATE_SECONDS="6")
    run.join("edge")
    run.join("other")
    assert harness.viaduct("stop", workspace / "other").returncode == 0
    keys = run.keys("edge") + run.keys("other")
    run.wait_for(lambda: has_expired(workspace / "other/state/tls/agent-other.pem"))
    assert "expired" in server_answer(run, "other")
    files = [run.dir / f"state/tls/viewer-scraper.{end}" for end in ("pem", "key")]
    run.wait_for(lambda: reads_metrics(run.scraper(*files)))

    def members():
        return {pid for folder in (run.dir, workspace / "edge")
                for pid, words in harness.processes(folder) if words[0] != "coordinator"}

    before = members()      # each has outlived its first certificate, and must now dial again
    os.kill(harness.processes(run.dir, "coordinator")[0][0], signal.SIGKILL)
    run.wait_for(lambda: run.events("restarted"))
    run.trains()
    run.wait_for(lambda: len(run.links_to("edge", "coordinator")) >= 3)
    run.join("other", new_token=False)
    assert (members(), run.keys("edge") + run.keys("other")) == (before, keys)


def test_no_earlier_token_works_after_a_site_is_admitted_again(workspace):
    run = Run(workspace)
    edge = run.join("edge")
    used = shutil.copy(workspace / "edge.token", workspace / "used")
    unused = shutil.copy(run.token("edge"), workspace / "unused")
    run.call("revoke", "--key", *run.keys("edge"))
    ends_as_revoked(edge)
    run.call("stop")
    run.resume()
    assert not list(run.dir.glob("state/tokens/edge.*"))
    run.token("edge")
    for token in (used, unused):
        result = harness.viaduct("join", "--token", token, "--dir", workspace / "again")
        assert (result.returncode, "not the newest" in result.stderr) == (5, True), result.stderr
    assert not run.keys("edge")

    run.call("grant", "--user", "guest", "--role", "viewer")
    for name, days, expires in (("user.guest", 6, 0), ("user.guest", 8, 1), ("edge", 365, 0)):
        assert access_runs.openssl("x509", "-in", run.dir / f"state/tls/join-{name}.pem",
                                   "-checkend", days * 86400).returncode == expires


def test_a_new_authority_shuts_a_permanent_site_out(workspace):
    run = Run(workspace)
    guest = run.login("guest", "viewer")
    refused = harness.viaduct("revoke", run.dir, "--site", "home").stderr
    assert "remove state/tls, state/tokens and state/next" in refused
    run.call("stop")
    run.process.wait(harness.TIMEOUT_S)
    old = (run.dir / "state/tls").rename(workspace / "old")
    shutil.rmtree(run.dir / "state/tokens")
    run.start("--resume", "sites.0.name=trusted")
    assert harness.viaduct("status", guest).returncode == 5
    assert not reads_metrics(run.scraper(old / "viewer-scraper.pem", old / "viewer-scraper.key"))
    assert harness.viaduct("status", run.login("guest", "viewer", "anew")).returncode == 0
    run.join("edge")


def test_mistakes_are_refused_and_change_nothing(workspace):
    run = Run(workspace)
    guest = run.login("guest", "viewer")
    used, before = run.dir / "state/tokens/user.guest.token", run.call("access")
    for words, code, text in [
            (("revoke", run.dir), 2, "give one of"),
            (("revoke", run.dir, "--site", "edge", "--user", "guest"), 2, "give one of"),
            (("revoke", run.dir, "--site", "home"), 2, "shares the run directory"),
            (("revoke", run.dir, "--site", "egde"), 4, "no site egde"),
            (("revoke", run.dir, "--user", "nobody"), 4, "no user nobody"),
            (("revoke", run.dir, "--key", "0"), 2, "at least 8"),
            (("revoke", run.dir, "--key", "0" * 32), 4, "no key"),
            (("grant", run.dir, "--user", "../x", "--role", "owner"), 2, "not a valid name"),
            (("grant", run.dir, "--user", "x", "--role", "agent"), 2, "viewer"),
            (("grant", guest, "--user", "guest", "--role", "owner"), 5, "in the run directory"),
            (("login", "--token", used, "--dir", workspace / "a"), 5, "already been used"),
            (("login", "--token", used, "--dir", run.dir), 6, "another --dir"),
            (("login", "--token", run.token("edge"), "--dir", workspace / "b"), 2, "viaduct join"),
            (("join", "--token", used, "--dir", workspace / "c"), 2, "viaduct login")]:
        result = harness.viaduct(*words)
        assert (result.returncode, text in result.stderr) == (code, True), result.stderr
    assert run.call("access") == before

    line = json.dumps({"@timestamp": "2026", "service.name": "long", "message": "x" * 3000})
    (run.dir / "log/long.jsonl").write_text(f"{line}\n" * 1000)
    assert harness.viaduct("logs", guest, "--who", "long", "--json").stdout == f"{line}\n" * 1000

    run.call("stop")
    run.process.communicate(timeout=harness.TIMEOUT_S)
    assert harness.viaduct("status", guest).returncode == 75
    path = run.dir / "state/access"
    path.write_text(path.read_text().removesuffix("end\n"))
    result = harness.run(run.spec, run.dir, "--resume")
    assert (result.returncode, "state/access" in result.stderr) == (3, True), result.stderr


def test_the_output_of_a_site_with_restricted_data_stays_there(workspace):
    address, run = f"127.0.0.1:{harness.free_ports(1)[0]}", workspace / "run"
    (workspace / "train.py").write_text(
        "import os, signal\nprint('sample of', os.environ['VIADUCT_SITE'], flush=True)\n"
        "signal.pause()\n")
    (workspace / "job.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "own", "parallel": "script", "export": None,
        "worker": {"program": str(workspace / "train.py")},
        "coordinator": {"listen": address, "address": address},
        "sites": [{"name": "clinic"}, {"name": "cloud"}],
        "data": {"sources": [{"name": "patients", "residency": ["clinic"], "share": 0.5},
                             {"name": "web", "share": 0.5}]}}))
    harness.start(workspace / "job.yaml", run, VIADUCT_SPARE="off")
    harness.wait_for(lambda: harness.viaduct("logs", run).stdout.count("sample of c") == 2,
                     every=0.3)
    token = harness.viaduct("grant", run, "--user", "admin", "--role", "owner").stdout.strip()
    harness.viaduct("login", "--token", token, "--dir", workspace / "admin")
    shown = harness.viaduct("logs", workspace / "admin")
    assert "sample of cloud" in shown.stdout
    assert "sample of clinic" not in shown.stdout + shown.stderr
    assert "site clinic reads restricted data" in shown.stderr
    spec = run / "spec.yaml"        # as after a resume with other sites
    spec.write_text(spec.read_text().replace("clinic", "hospital"))
    shown = harness.viaduct("logs", workspace / "admin")
    assert "sample of cloud" in shown.stdout and "sample of clinic" not in shown.stdout
