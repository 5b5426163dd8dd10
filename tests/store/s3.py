"""A real S3 server (SeaweedFS) on loopback, for the fixture `s3` and for benchmarks."""
import itertools
import json
import os
import secrets
import socket
import subprocess
import time
from pathlib import Path

import harness

BUCKET = "bucket"
PARTS = ("s3", "master", "volume", "filer")
# A new master fails writes at random for so long. So it outlives kill(); it holds no files.
WARM_UP_S = 15


class Server:
    def __init__(self, folder, nice=0):
        self.nice = nice
        self.folder, self.process, self.master = folder, None, None
        self.ports = harness.free_ports(8)
        self.port = self.ports[0]
        self.key, self.secret = secrets.token_hex(10), secrets.token_hex(20)
        self.numbers = itertools.count()
        (folder / "s3.json").write_text(json.dumps({"identities": [{
            "name": "test", "actions": ["Admin", "Read", "Write", "List"],
            "credentials": [{"accessKey": self.key, "secretKey": self.secret}]}]}))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()
        if self.master:
            self.master.kill()
            self.master.wait()

    def variables(self, port=None):
        """What a user would set. port: of a proxy in front of the server."""
        return {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{port or self.port}",
                "AWS_ACCESS_KEY_ID": self.key, "AWS_SECRET_ACCESS_KEY": self.secret,
                "AWS_REGION": "us-east-1", "AWS_EC2_METADATA_DISABLED": "true",
                "AWS_CONFIG_FILE": os.devnull, "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
                "RCLONE_CONFIG": os.devnull, "RCLONE_LOW_LEVEL_RETRIES": "1"}

    def _weed(self, *args):
        with open(self.folder / "log", "ab") as log:
            return subprocess.Popen(
                ["nice", f"-n{self.nice}", "setpriv", "--pdeathsig=KILL", "weed", "-logtostderr",
                 *args, "-ip=127.0.0.1", "-ip.bind=127.0.0.1"],
                cwd=self.folder, stdout=log, stderr=log, start_new_session=bool(self.nice),
                env={"PATH": os.environ["PATH"], "WEED_MASTER_VOLUME_GROWTH_COPY_1": "1",
                     "GOGC": "400"})

    def start(self):
        """Returns when the server takes files. It keeps its data and ports over a kill."""
        if self.process:
            return
        http, grpc = self.ports[2:4]
        is_first = not self.master
        self.master = self.master or self._weed(
            "master", "-mdir=.", "-peers=none", "-telemetry=false", f"-port={http}",
            f"-port.grpc={grpc}")
        names = [f"{part}.port{kind}" for part in PARTS for kind in ("", ".grpc")]
        self.process = self._weed(
            "server", "-dir=.", "-master=false", f"-master.peers=127.0.0.1:{http}.{grpc}",
            "-master.telemetry=false", "-volume.max=64", "-volume.minFreeSpace=0", "-s3",
            "-s3.port.iceberg=0", "-s3.config=s3.json", "-s3.localSocket=s3.sock",
            "-filer.localSocket=filer.sock",
            *(f"-{name}={port}" for name, port in zip(names, self.ports)))
        harness.wait_for(self._takes_files, 120, 0.5, story=(self.folder / "log").read_text)
        if is_first:
            time.sleep(WARM_UP_S)

    def _takes_files(self):
        assert self.process.poll() is None, (self.folder / "log").read_text()
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", self.port)):
                return False
        done = self.rclone("rcat", f":s3:{BUCKET}/ready", data=b"x" * 9999, check=False)
        return done.returncode == 0

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None
            for part, port in zip(PARTS, self.ports[1::2]):
                Path(f"/tmp/seaweedfs-{part}-grpc-{port}.sock").unlink(missing_ok=True)

    def address(self):
        """An empty folder."""
        return f"s3://{BUCKET}/run-{next(self.numbers)}"

    @staticmethod
    def remote(address):
        return address.replace("s3://", ":s3:")

    def rclone(self, *args, data=None, check=True):
        """The bare tool, straight to the server."""
        env = {"PATH": os.environ["PATH"], **self.variables(), "RCLONE_S3_PROVIDER": "Other",
               "RCLONE_S3_ENV_AUTH": "true", "RCLONE_S3_ENDPOINT": f"http://127.0.0.1:{self.port}",
               "GOGC": "400"}
        done = subprocess.run(["rclone", *map(str, args)], env=env, input=data,
                              capture_output=True, check=False)
        assert not check or done.returncode == 0, done.stderr.decode()
        return done

    def names(self, address):
        listed = self.rclone("lsf", "-R", "--files-only", self.remote(address))
        return sorted(listed.stdout.decode().splitlines())

    def read(self, address):
        return self.rclone("cat", self.remote(address)).stdout

    def write(self, address, data):
        self.rclone("rcat", self.remote(address), data=data)
