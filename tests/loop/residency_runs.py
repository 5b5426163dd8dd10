"""A clinic and a cloud, each in its own folder, and the search for the clinic's marked samples."""
import contextlib
import json
import re
import secrets
import struct
from pathlib import Path

import harness
import torch
from residency_job import ROWS
from test_own_launchers import Job

SCRIPT = Path(__file__).with_name("residency_job.py")
PIECE_BYTES = 16 << 20
IN_EXPORT = ("judging", "written")      # where its script can hold


class Sites(Job):
    """The first site runs the coordinator, and the others join it. Each patient has the mark."""

    def __init__(self, folder, ranks, steps, *words, holds=(), patients=(), web=(), script=SCRIPT,
                 **top):
        self.first = next(iter(ranks))
        self.mark = "patient" + secrets.token_hex(10)
        self.rows = {"patients": [[i, f"{self.mark}{i:5}"] for i in range(ROWS)],
                     "web": [[i, f"{i**9:32}"] for i in range(ROWS, 2 * ROWS)]}
        sources = [{"name": "patients", "residency": ["clinic"], "share": 1, **dict(patients)},
                   {"name": "web", "share": 3, **dict(web)}]
        for source in sources:
            for site in source.get("residency", ranks):
                (folder / f"{site}-data").mkdir(exist_ok=True)
                (folder / f"{site}-data/{source['name']}.json").write_text(
                    json.dumps(self.rows[source["name"]]))
        door = {"door": f"127.0.0.1:{harness.free_ports(1)[0]}"}
        sites = [{"name": name, "ranks": count, **(door if name == self.first else {"via": "join"})}
                 for name, count in ranks.items()]
        super().__init__(folder, sites, holds, **{
            "worker": {"program": str(script), "args": [str(folder), steps, *words]},
            "data": {"sources": sources}, "coordinator": {"door": self.first}, **top})

    def home_of(self, site):
        return self.dir if site == self.first else self.folder / site

    def begin(self, site, *words):
        self.output = self.folder / f"{site}.terminal"
        if site != self.first:
            return self.start("join", "--token", self.dir / f"state/tokens/{site}.token",
                              "--dir", self.home_of(site))
        address = self.dir / "state/coordinator.addr"
        address.unlink(missing_ok=True)
        process = self.run(*words)
        self.wait_for(lambda: process.poll() is not None or (
            address.exists() and "tls:" in address.read_text()))
        return process

    def story(self):
        files = [*self.folder.glob("*.terminal"), *self.folder.glob("*/log/worker*.out")]
        return "\n".join(f"{file}:\n{file.read_text()[-2000:]}" for file in files)

    def at(self, step, site):
        """Waits until the site holds in that step. Returns the process of its rank."""
        path = self.gates / f"at-{step}-{site}"
        return int(self.wait_for(lambda: path.exists() and path.read_text()))

    def notices(self, kind):
        return [one["text"] for one in harness.events(self.dir, "notice") if one["kind"] == kind]

    def weights(self):
        return torch.load(self.gates / "end-0")

    def check_counted_once(self):
        """No source reaches its end. So the weights must show exactly its first samples."""
        report = harness.report(self.dir)
        assert (report["ledger"]["missing"], report["ledger"]["duplicated"]) == (0, 0)
        patients, web = report["sources"]
        assert patients["samples"] + web["samples"] == report["samples"]
        assert self.weights()["seen"].nonzero().flatten().tolist() == [
            *range(patients["samples"]), *range(ROWS, ROWS + web["samples"])]
        return patients, web

    # ---- the search ----
    def _has_mark(self, data):
        """As text, as a tensor of its codes, as the model's input, in hex, or as a JSON list."""
        codes = self.mark.encode()
        return any(form in data for form in (
            codes, struct.pack("27q", *codes), struct.pack("27f", *(c / 128 - 0.5 for c in codes)),
            codes.hex().encode(), *(gap.join(map(str, codes)).encode() for gap in (",", ", "))))

    def marked_files(self, *roots):
        found = []
        for path in (each for root in roots for each in (root, *root.rglob("*"))):
            with contextlib.suppress(FileNotFoundError):
                found += [path] * (path.is_file() and self._has_mark(path.read_bytes()))
        return found

    def marked_at(self, site):
        return self.marked_files(self.home_of(site), self.folder / f"{site}.terminal")

    def offer_patients(self):
        """From here on, only the residency keeps a new process of the cloud from them."""
        (self.folder / "cloud-data/patients.json").write_text(json.dumps(self.rows["patients"]))

    def shared_memory(self):
        job = (self.dir / "state/job").read_text().strip()
        return list(Path("/dev/shm").glob(f"viaduct-{job}-*"))

    def marked_processes(self, pid, but):
        """Of a family in which some may be ending. The search then begins again."""
        def search():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                return [[each for each in family(pid) if each != but and self.is_in_memory(each)]]
        return self.wait_for(search)[0]

    def is_in_memory(self, pid):
        """Of a process that this test has started: all that it can write, and has touched."""
        maps = re.findall(r"^(\w+)-(\w+) rw.*?^Rss: +(\d+)", Path(f"/proc/{pid}/smaps").read_text(),
                          re.MULTILINE | re.DOTALL)
        read_bytes = 0
        with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
            for first, end in ((int(a, 16), int(b, 16)) for a, b, kb in maps if int(kb)):
                for at in range(first, end, PIECE_BYTES):
                    with contextlib.suppress(OSError):      # it was unmapped meanwhile
                        memory.seek(at)
                        data = memory.read(min(PIECE_BYTES + 256, end - at))
                        read_bytes += len(data)
                        if data != bytes(len(data)) and self._has_mark(data):
                            return True
        if not read_bytes:
            raise ProcessLookupError(f"process {pid} has no memory to search")
        return False


def family(pid):
    """A process and its living descendants."""
    children = [int(child) for task in Path(f"/proc/{pid}/task").iterdir()
                for child in (task / "children").read_text().split()]
    return [pid, *(each for child in children if not harness.has_exited(child)
                   for each in family(child))]
