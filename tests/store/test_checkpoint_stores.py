"""checkpoint.to and the commands on addresses, with lanes, against a real S3 server."""
import http.server
import json
import os
import shutil
import signal
import subprocess
import threading
import urllib.request

import harness
import pytest
from store.faults import KINDS, Rig, ckpt, contents, flip, is_upload, listed, proxy


def spec(folder, *addresses, sites=None, export=None, **checkpoint):
    return harness.tiny_spec(folder, sites=sites or harness.one_site(1), export=export, checkpoint={
        "every": "20 steps", "keep": 2, "to": list(addresses), **checkpoint})


def trained(job, run, *words):
    done = harness.run(job, run, *words)
    assert not harness.complete(run, done)
    return done


def steps(address):
    return [copy["step"] for copy in listed(address)]


def damage(s3, copy):
    name = next(name for name in s3.names(copy["path"]) if name.startswith("part-"))
    s3.write(f"{copy['path']}/{name}", flip(s3.read(f"{copy['path']}/{name}"), 5000))


def test_a_run_whose_disk_is_lost_goes_on_from_the_store(s3, workspace, monkeypatch):
    monkeypatch.setenv("RCLONE_VERBOSE", "2")
    address, run, again = s3.address(), workspace / "run", workspace / "again"
    job = spec(workspace, address, sites=harness.two_sites(1, 1), replicas=3,
               export={"to": ["safetensors"]})
    assert f"{address}, step 60 verified" in trained(job, run).stderr
    report = harness.report(run)
    assert report["checkpoint"]["copies"] == report["checkpoint"]["replicas"] == 3
    copies = listed(address)
    assert [copy["step"] for copy in copies] == [60, 40]
    assert "step 60," in ckpt("show", address).stdout
    for source, name in ((run, "a"), (address, "b")):
        ckpt("convert", source, workspace / f"{name}.safetensors")
    assert len({path.read_bytes() for path in workspace.glob("*.safetensors")}) == 1
    assert harness.run(job, run, "--resume", "--from", address).returncode == 2

    damage(s3, copies[0])
    assert "1 of 2 copies" in ckpt("verify", address, code=3).stderr
    ckpt("upload", run)
    assert harness.json_lines(run / "audit.jsonl")[-1]["text"].endswith(f"/run, to {address}")
    ckpt("verify", address)

    damage(s3, listed(address)[0])      # the new copy may be the other site's
    shutil.rmtree(run)
    assert "skipped" in trained(job, again, "--resume", "--from", address).stderr
    assert harness.json_lines(again / "metrics.jsonl")[0]["step"] == 41
    assert harness.report(again)["weights_sha256"] == report["weights_sha256"]
    assert not list(workspace.rglob(".probe-*"))
    assert not [path for path in workspace.rglob("*")
                if path.is_file() and s3.secret.encode() in path.read_bytes()]

    before = listed(address)
    trained(job, run, "--from", address, "train.steps=1")       # another run at that address
    assert harness.report(run)["lineage"]["from"]["checkpoint"] == before[0]["path"]
    assert [copy for copy in listed(address) if copy["step"] > 1] == before
    assert "several runs" in ckpt("download", address, workspace / "x", code=6).stderr


def test_an_absent_store_is_reported_and_caught_up(s3, workspace, monkeypatch):
    monkeypatch.setenv("RCLONE_CONFIG_DISK_TYPE", "local")
    address, other, run = s3.address(), f"rclone://disk/{workspace}/disk", workspace / "run"
    job, port = spec(workspace, address, other, replicas=3, keep=1), harness.free_ports(1)[0]
    s3.kill()
    done = harness.run(job, run, "train.steps=1")
    assert done.returncode == 75 and harness.report(run)["status"] == "failed"
    assert "(2 of 3 copies)" in done.stderr
    assert f"{address} may lack the last checkpoint" in done.stderr
    assert [each["verified"] for each in harness.report(run)["checkpoint"]["stores"]] == [0, 1]
    for words in (["ls", address], ["verify", address], ["upload", run]):
        ckpt(*words, code=75)
    assert harness.run(job, workspace / "new", "--from", address).returncode == 75

    def metric(name):
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as page:
            return [line.split()[-1] for line in page.read().decode().splitlines()
                    if line.startswith(name)]

    process = harness.start(job, run, "--resume", "train.steps=99999", "checkpoint.every=1h",
                            f"coordinator.metrics=127.0.0.1:{port}",
                            failpoint=harness.paced(lane_ms=50))
    harness.wait_for(lambda: harness.step_of(run) > 1)
    harness.wait_for(lambda: metric("viaduct_store_up") == ["0", "1"], every=0.2)
    assert "connection refused" in harness.viaduct("status", run).stdout
    ckpt("upload", run, code=6)
    s3.start()
    harness.wait_for(lambda: harness.events(run, "caught up"))
    harness.wait_for(lambda: metric("viaduct_checkpoint_stored") == ["1", "1"], every=0.2)
    assert json.loads(harness.viaduct("status", run, "--json").stdout)["checkpoint"]["copies"] == 3
    for pid, words in harness.command_lines():
        if words[1:4] == [b"uploader", b"--run", bytes(run)]:
            os.kill(pid, signal.SIGKILL)
    process.send_signal(signal.SIGTERM)
    assert "store failed" in process.communicate(timeout=120)[1]
    assert steps(address) == steps(other) == [harness.report(run)["steps"]]


def test_training_and_pruning_pass_an_upload_that_hangs(s3, workspace):
    address, run, slow = s3.address(), workspace / "run", harness.paced(lane_ms=100)
    begun, go_on = threading.Event(), threading.Event()

    def hang(request):
        if is_upload(request):
            begun.set()
            go_on.wait()
        request.forward()

    with proxy(s3, hang) as variables:
        process = harness.start(spec(workspace, address, keep=1, every="2 steps"), run,
                                failpoint=slow, **variables)
        assert begun.wait(60)
        harness.hurry(run, slow)
        harness.wait_for(lambda: harness.report(run).get("status") == "completed")
        assert harness.report(run)["checkpoint"]["copies"] == 1
        go_on.set()
        process.communicate(timeout=120)
    assert [each["step"] == 60 for each in harness.events(run, "stored")] == [False, True]
    assert harness.events(run, "store slow")
    assert harness.report(run)["checkpoint"]["copies"] == 2


def test_kept_copies_stay_and_a_run_that_goes_back_loses_none(s3, workspace):
    address, run = s3.address(), workspace / "run"
    job = spec(workspace, address, keep=1)
    trained(job, run, "train.steps=1")
    ckpt("keep", address)
    trained(job, run, "train.steps=2", "--resume")
    ckpt("keep", run)
    trained(job, run, "train.steps=9", "--resume")
    assert (steps(run), steps(address)) == ([9, 2], [9, 2, 1])
    ckpt("keep", listed(address)[2]["path"], "--undo")
    ckpt("upload", run)
    ckpt("keep", listed(run)[1]["path"], "--undo")
    trained(job, run, "train.steps=3", "--resume", "--from", "2")
    assert steps(address) == [3, 9, 2]
    assert "the run went back" in ckpt("download", address, workspace / "got").stderr
    assert contents(workspace / "got") == contents(run / "ckpt/onprem/step-00000003")
    newest, void, _ = listed(address)
    assert "warning" not in ckpt("download", newest["path"], workspace / "newest").stderr
    assert "has abandoned step 9" in ckpt("download", void["path"], workspace / "named").stderr
    damage(s3, newest)
    assert "has abandoned step 9" in ckpt("download", address, workspace / "fallback").stderr

    part, empty = next(run.glob("ckpt/onprem/step-*/part-*")), s3.address()
    part.write_bytes(flip(part.read_bytes(), 5000))
    assert "damaged on the run's disk" in ckpt("upload", run, empty, code=3).stderr
    assert not s3.names(empty)


def test_a_store_gets_ciphertext_and_follows_a_new_key(s3, workspace):
    address, (run, again, old, new) = s3.address(), (workspace / name for name in "abcd")
    for key in (old, new):
        subprocess.run(["age-keygen", "-o", key], check=True, capture_output=True)
    job = spec(workspace, address, sites=harness.two_sites(1, 1))
    trained(job, run, "train.steps=1", f"encryption.key={old}")
    forgotten = shutil.copytree(run, workspace / "forgotten")
    assert harness.viaduct("rekey", run, new).returncode == 6
    assert "rekey --stores" in ckpt("upload", run, code=5).stderr
    assert harness.viaduct("rekey", run, new, "--stores",
                           env=harness.environment(VIADUCT_KEY=str(old))).returncode == 0
    copy, = listed(address)
    ckpt("upload", run)
    assert "key of 1 copies in stores; 0 copies still" in (run / "audit.jsonl").read_text()
    ckpt("upload", forgotten, code=6)
    away = run.rename(workspace / "away")
    ckpt("upload", forgotten, code=5)       # it must not bring the old key back
    shutil.rmtree(away)
    assert listed(address) == [copy]
    assert [name for name in s3.names(copy["path"]) if not name.endswith(".age")] == [
        "manifest.json", "model.h5", "verified"]
    resume = ("--resume", "--from", address, "train.steps=2", "checkpoint={}")
    assert harness.run(job, again, *resume, f"encryption.key={old}").returncode == 5
    trained(job, again, *resume, f"encryption.key={new}")
    ckpt("verify", address)
    damage(s3, copy)
    ckpt("verify", address, code=3)


def test_rekey_names_or_replaces_each_stored_copy_with_the_old_key(s3, workspace):
    address, archive, (run, old, new) = s3.address(), s3.address(), (workspace / n for n in "abc")
    for key in (old, new):
        subprocess.run(["age-keygen", "-o", key], check=True, capture_output=True)
    job = spec(workspace, address, keep=1)
    trained(job, run, "train.steps=1", f"encryption.key={old}")
    ckpt("keep", address)
    ckpt("upload", run, archive)
    ckpt("convert", run, workspace / "before.safetensors")
    trained(job, run, "train.steps=2", f"encryption.key={old}", "--resume")
    ckpt("keep", address)
    before = listed(address) + listed(archive)

    def rekey(*words, code=6, **variables):
        done = harness.viaduct("rekey", run, new, *words, env=harness.environment(**variables))
        assert done.returncode == code, done.stderr
        return [line.split(": ")[1] for line in done.stderr.splitlines() if "an old key: " in line]

    assert rekey(AWS_SECRET_ACCESS_KEY="mistyped") == [address, archive]
    assert rekey() == rekey("--stores") == [copy["path"] for copy in before]
    assert listed(address) + listed(archive) == before
    other = s3.address()        # step 2 gets both keys, as after an interruption
    ckpt("upload", run, other)
    s3.rclone("copy", s3.remote(other), s3.remote(address))
    assert not rekey("--stores", code=0, VIADUCT_KEY=str(old))
    old.unlink()
    assert not rekey(code=0)
    after = listed(address) + listed(archive)
    assert [(copy["step"], copy["kept"]) for copy in after] == [(2, True), (1, True), (1, False)]
    done = harness.viaduct("ckpt", "convert", after[1]["path"], workspace / "after.safetensors",
                           env=harness.environment(VIADUCT_KEY=str(new)))
    assert done.returncode == 0, done.stderr
    assert len({path.read_bytes() for path in workspace.glob("*.safetensors")}) == 1


def test_a_missing_bucket_or_remote_is_not_an_empty_store(s3):
    assert listed(s3.address()) == []
    assert not ckpt("ls", "s3://mistyped/run", "--json", code=4).stdout
    ckpt("ls", "rclone://mistyped/run", code=2)


@pytest.mark.parametrize("variable", ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"])
def test_wrong_credentials_are_a_lasting_error(s3, workspace, monkeypatch, variable):
    address, run = s3.address(), workspace / "run"
    job = spec(workspace, address)
    monkeypatch.setenv(variable, "mistyped")
    done = harness.run(job, run, "train.steps=1")
    assert done.returncode == 3 and "refuses the credentials" in done.stderr
    for words in ["ls", address], ["upload", run]:
        assert "mistyped" not in ckpt(*words, code=5).stderr
    assert harness.run(job, workspace / "new", "--from", address).returncode == 5


def test_a_missing_bucket_is_a_lasting_error(s3, workspace, monkeypatch):
    class NoBucket(http.server.BaseHTTPRequestHandler):
        """Answers as AWS does. The real server of these tests would create the bucket."""

        def refuse(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.send_response(404)
            self.end_headers()
            self.wfile.write(b"<Error><Code>NoSuchBucket</Code></Error>" * (self.command != "HEAD"))

        do_GET = do_HEAD = do_POST = do_PUT = refuse

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), NoBucket) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        done = harness.run(spec(workspace, s3.address()), workspace / "run", "train.steps=1")
        server.shutdown()
    assert done.returncode == 3 and "may lack the last checkpoint" in done.stderr, done.stderr


def test_a_plain_copy_is_named_until_it_is_released(s3, workspace):
    address, run, key = s3.address(), workspace / "run", workspace / "key"
    job = spec(workspace, address, keep=1)
    trained(job, run, "train.steps=1")
    ckpt("keep", address)
    trained(job, run, "train.steps=2", "--resume")
    for place in (address, run):        # each stands for step 2
        done = harness.viaduct("ckpt", "keep", place, "--undo")
        assert done.returncode
        assert "is not kept" in done.stderr
    subprocess.run(["age-keygen", "-o", key], check=True, capture_output=True)
    assert harness.viaduct("rekey", run, key).returncode == 0
    plain = listed(address)[1]["path"]
    assert f"{plain} is not encrypted" in ckpt("upload", run).stderr
    ckpt("keep", plain, "--undo")
    assert "not encrypted" not in ckpt("upload", run).stderr
    assert steps(address) == [2]


def test_one_fault_of_each_kind(s3, workspace, seed):
    rig = Rig(s3, workspace)
    codes = {kind: rig.check(36 * seed + i) for i, kind in enumerate(KINDS)}
    assert (codes["full"], codes["changed"]) == (75, 3)


@pytest.mark.parametrize("words", [
    "run JOB --dir s3://b/x", "run JOB --dir s3:b", "ckpt convert RUN s3://b/x.safetensors",
    "ckpt download s3://b/x gs://b/x", "ckpt merge RUN RUN --out az://b/x", "status s3://b/x",
    "export RUN --out s3://b/x", "ckpt upload s3://b/x", "ckpt ls s3://id:SECRET@b/x",
    "run JOB --dir RUN --from s3://b/x?key=SECRET", "validate JOB checkpoint.to=[/mnt/x]",
    "run JOB --dir RUN checkpoint.to=[s3://id:SECRET@b/x]", "validate JOB checkpoint.replicas=3",
    "validate JOB checkpoint.to=[s3://b/x,s3://b/x/]"])
def test_what_is_refused_leaves_nothing(s3, workspace, words):
    names = {"JOB": spec(workspace, s3.address()), "RUN": workspace / "run"}
    done = harness.viaduct(*(names.get(word, word) for word in words.split()))
    assert done.returncode == 2, done.stderr
    assert "SECRET" not in done.stderr
    assert not [*harness.ROOT.glob("*:*"), *workspace.glob("run")]


def test_a_run_without_rclone_does_not_begin(s3, workspace):
    done = harness.run(spec(workspace, s3.address()), workspace / "run", PATH=str(workspace))
    assert (done.returncode, "need the program rclone" in done.stderr) == (2, True)
    assert not (workspace / "run").exists()


@pytest.mark.parametrize(("cutoff", "provider"), [("200M", "Other"), ("1B", "AWS")])
def test_a_bucket_with_kms_has_etags_that_are_no_md5(s3, workspace, cutoff, provider):
    def serve(r):
        with r.send(r.body) as link:
            reply = link.getresponse()
            # The server behind wants the ETags of parts back.
            r.answer(reply.status, [
                (name, f'"{"5" * 32}{value[33:]}'
                 if name.lower() == "etag" and "partNumber" not in r.path else value)
                for name, value in reply.getheaders()], reply.read())

    address, run = s3.address(), workspace / "run"
    trained(spec(workspace, address), run, "train.steps=1", "checkpoint.to=null")
    with proxy(s3, serve) as variables:
        env = harness.environment(**variables, RCLONE_S3_UPLOAD_CUTOFF=cutoff,
                                  RCLONE_S3_PROVIDER=provider)
        for words in ("upload", run, address), ("download", address, workspace / "got"):
            done = harness.viaduct("ckpt", *words, env=env)
            assert done.returncode == 0, done.stderr
    assert contents(workspace / "got") == contents(run / "ckpt/onprem/step-00000001")
