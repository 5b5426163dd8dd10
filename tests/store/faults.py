"""Seeded faults of a store. A proxy before the real server picks the request that each hits."""
import contextlib
import http.client
import http.server
import json
import random
import shutil
import subprocess
import threading

import harness

KINDS = ("killed", "full", "slow", "cut", "changed", "paged")


def ckpt(*words, code=0):
    done = harness.viaduct("ckpt", *words)
    assert done.returncode == code, done.stderr
    return done


def listed(address):
    """The copies that count, newest first."""
    return [copy for copy in json.loads(ckpt("ls", address, "--json").stdout) if copy["published"]]


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir() if path.name != "verified"}


def flip(data, at):
    at %= len(data)
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1:]


class Request(http.server.BaseHTTPRequestHandler):
    def serve(self):
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with contextlib.suppress(OSError, http.client.HTTPException):
            self.server.serve(self)

    do_GET = do_PUT = do_POST = do_HEAD = do_DELETE = serve  # noqa: N815

    def log_message(self, *_):
        pass

    def send(self, body):
        link = http.client.HTTPConnection("127.0.0.1", self.server.target)
        link.request(self.command, self.path, body, dict(self.headers))
        return contextlib.closing(link)

    def forward(self, change=lambda data: data):
        with self.send(self.body) as link:
            reply = link.getresponse()
            self.answer(reply.status, reply.getheaders(), change(reply.read()))

    def answer(self, status, headers, data):
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() != "transfer-encoding":
                self.send_header(name, value)
        self.end_headers()
        self.wfile.write(data)


@contextlib.contextmanager
def proxy(s3, serve):
    """Yields the variables that lead through it. serve(request) answers each request."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Request) as server:
        server.target, server.serve = s3.port, serve
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield s3.variables(server.server_port)
        finally:
            server.shutdown()


def is_upload(r):
    return r.command == "PUT" and bool(r.body)


def is_download(r):
    return r.command == "GET" and "/step-" in r.path.partition("?")[0]


def is_write(r):
    return r.command in ("PUT", "POST", "DELETE")


def is_later_page(r):
    return "marker=" in r.path or "continuation-token=" in r.path


class Fault:
    def __init__(self, s3, seed):
        self.s3, self.random = s3, random.Random(seed)
        self.over, self.lock, self.process = threading.Event(), threading.Lock(), None
        # What it does, to which requests, and how many of those an upload has at least.
        forms = {
            "killed": [(self.kill_server, is_write, 8), (self.kill_uploader, is_write, 8)],
            "full": [(self.refuse, lambda r: r.command == "PUT", 4)],
            "slow": [(self.stall, is_write, 8), (self.stall, is_download, 7),
                     (self.delay, bool, 15)],
            "cut": [(self.cut_request, is_upload, 3), (self.cut_answer, is_download, 7),
                    (self.lose_answer, is_write, 8)],
            "changed": [(self.change_stored, is_upload, 3), (self.change_request, is_upload, 3),
                        (self.change_answer, is_download, 7)],
            "paged": [(self.cut_answer, is_later_page, 4), (Request.forward, is_later_page, 4)],
        }[KINDS[seed % len(KINDS)]]
        self.act, self.applies, count = forms[seed // len(KINDS) % len(forms)]
        self.left, self.at = self.random.randrange(count), self.random.randrange(1 << 30)
        self.lasts = self.act in (self.refuse, self.delay)
        in_parts = self.random.random() < 0.5 and self.act != self.change_stored
        self.variables = {"RCLONE_TIMEOUT": "2s" if self.act == self.stall else "60s",
                          "RCLONE_S3_UPLOAD_CUTOFF": "1B" if in_parts else "200M",
                          "RCLONE_S3_LIST_CHUNK": "1" if self.applies is is_later_page else "1000"}

    def serve(self, r):
        with self.lock:
            self.left -= self.applies(r)
            hits = self.applies(r) and (self.left == -1 or (self.lasts and self.left < 0))
        (self.act if hits else Request.forward)(r)

    def kill_server(self, r):
        with r.send(r.body):
            self.s3.kill()

    def kill_uploader(self, r):
        r.forward(lambda data: self.process.kill() or data)

    def refuse(self, r):
        r.answer(507, [], b"<Error><Code>InsufficientStorage</Code><Message>full</Message></Error>")

    def stall(self, _):
        self.over.wait()

    def delay(self, r):
        self.over.wait(0.05)
        r.forward()

    def cut_request(self, r):
        with r.send(r.body[:self.at % len(r.body)]):
            pass

    def cut_answer(self, r):
        r.forward(lambda data: data[:self.at % len(data)])

    def lose_answer(self, r):
        with r.send(r.body) as link:
            link.getresponse()

    def change_request(self, r):
        r.body = flip(r.body, self.at)
        r.forward()

    def change_answer(self, r):
        r.forward(lambda data: flip(data, self.at))

    def change_stored(self, r):
        address = "s3:/" + r.path.partition("?")[0]
        r.forward(lambda data: self.s3.write(address, flip(r.body, self.at)) or data)


class Rig:
    """A run with keep: 1 has step 2. Its store has step 1, which step 2 must replace."""

    def __init__(self, s3, folder):
        self.s3, self.folder, self.run = s3, folder, folder / "run"
        self.before, self.truth = s3.address(), {}
        job = harness.tiny_spec(folder, sites=harness.one_site(1), export=None,
                                checkpoint={"keep": 1})
        for step, word in ((1, f"checkpoint.to=[{self.before}]"), (2, "--resume")):
            done = harness.run(job, self.run, f"train.steps={step}", word)
            assert not harness.complete(self.run, done)
            self.truth[step] = contents(self.run / f"ckpt/onprem/step-{step:08}")

    def check(self, seed):
        """Returns the exit code of the upload that the fault has hit."""
        s3, got = self.s3, self.folder / "got"
        address, fault = s3.address(), Fault(s3, seed)
        print(f"seed {seed}: {fault.act.__name__} at request {fault.left}")
        s3.rclone("copy", s3.remote(self.before), s3.remote(address))
        with proxy(s3, fault.serve) as variables:
            fault.process = subprocess.Popen(
                [harness.PROGRAM, "ckpt", "upload", self.run, address],
                env=harness.environment(**variables, **fault.variables))
            code = fault.process.wait(300)
            fault.over.set()
        assert fault.left < 0 or fault.act == fault.stall and code == 75, "the fault hit nothing"
        assert code in (0, 3, 75, -9)
        s3.start()

        counted = listed(address)
        assert counted, "the store has lost its last copy"
        assert code or [copy["step"] for copy in counted] == [2]
        for copy in counted:
            s3.rclone("copy", s3.remote(copy["path"]), got)
            assert contents(got) == self.truth[copy["step"]]
            shutil.rmtree(got)
        if code:
            ckpt("upload", self.run, address)
        ckpt("download", address, got)
        assert contents(got) == self.truth[2] == contents(self.run / "ckpt/onprem/step-00000002")
        shutil.rmtree(got)
        return code
