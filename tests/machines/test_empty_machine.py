"""An empty machine is prepared and joined over real SSH, and nothing else reaches it."""
import json
import re

from machines.rig import write_wheel
from machines.training import Training

SECRET = "s3cr3t-value-1234567890"
USES_ALL = """
import os, subprocess, edited, in_place, private, public, twin
with open("data/train/rows.bin", "rb") as rows, open("models/base/weights") as weights:
    print("SEES", os.environ["RANK"], public.VALUE, private.VALUE, twin.VALUE, edited.VALUE,
          in_place.VALUE, len(rows.read()), weights.read(), subprocess.getoutput("private-tool"))
"""


def install_packages(lab):
    """One of each kind: only `public` may come from the index."""
    index, own = lab.cloud.index, lab.folder / "wheels"
    for name in "public", "edited":
        write_wheel(index, name, "1.0", {f"{name}.py": "VALUE = 1\n"})
        write_wheel(index, name, "2.0", {f"{name}.py": "VALUE = 'newer'\n"})
    write_wheel(index, "twin", "1.0", {"twin.py": "VALUE = 'of a stranger'\n"})
    write_wheel(own, "twin", "1.0", {"twin.py": "VALUE = 3\n"})
    write_wheel(own, "private", "1.0", {
        "private.py": "VALUE = 2\ndef main(): print('tool')\n",
        "INFO/entry_points.txt": "[console_scripts]\nprivate-tool = private:main\n"})
    lab.install("--link-mode=copy", "-f", index, "public==1.0", "edited==1.0")
    lab.install("-f", own, "private", "twin")
    packages, = lab.home.glob("venv/lib/*/site-packages")
    (packages / "edited.py").write_text("VALUE = 4\n")
    (packages / "in_place.pth").write_text(f"{lab.host.home}/library\n")
    lab.write({"../library/in_place/__init__.py": "VALUE = 5\n",
               "../library/in_place/local.py": "PASSWORD = 'ignored'\n",
               "../library/in_place/secrets.yaml": "a: b\n", "../library/in_place/.env": "A=b\n",
               "../library/.gitignore": "local.py\n"})
    lab.host.run("git", "init", "-q", "library")


def listening(host):
    return [line.split()[3] for line in host.administer("ss -Hltn").splitlines()
            if not line.split()[3].startswith(("127.", "[::1]", "[::ffff:127."))]


def test_an_empty_machine_gets_all_that_it_needs_and_no_more(lab):
    machine = lab.cloud.machine()
    install_packages(lab)
    lab.write({"data/train/rows.bin": bytes(6_000_000), "data/.hidden": "x", "other.bin": "x",
               "data/cache/mine": "x", "../scratch/weights": "base",
               "../.ssh/config": f"Host gpu\n HostName {machine.address}\n User ubuntu\n"
                                 " ForwardAgent yes\n RemoteForward 2222 localhost:22\n"})
    lab.host.run("sh", "-c", "mkdir work/models && ln -s ~/scratch work/models/base")
    lab.host.start("ssh-agent", "-D", "-a", "agent")
    lab.host.variables.update(SSH_AUTH_SOCK=lab.host.home / "agent", API_TOKEN=SECRET)
    job = Training(lab, {"host": "gpu"}, holds=[4], before=USES_ALL, worker={
        "inputs": ["data", "models/base"], "local": ["data/cache"],
        "env": {"API_TOKEN": "${API_TOKEN}"}})

    plan = json.loads(lab.viaduct("plan", "job.yaml", "--json").stdout)["ssh"]["cloud"]
    assert plan == {"packages": dict.fromkeys(["edited", "private", "public", "twin"], "1.0"),
                    "own_packages": ["in_place/__init__.py"],
                    "withheld": ["in_place/secrets.yaml"],
                    "inputs": ["data/train/rows.bin", "models/base/weights"]}
    assert "data, models/base (2 files, 6.0 MB)" in lab.viaduct("plan", "job.yaml").stdout
    assert re.search(r"ok +site cloud +gpu: .* free in",
                     lab.viaduct("doctor", "job.yaml", "--site", "cloud").stdout)
    assert not [*machine.home.iterdir()]

    job.start().held(4)
    assert listening(lab.host) == [] and {*listening(machine.host)} <= {"0.0.0.0:22", "[::]:22"}
    assert ":2222" not in machine.host.administer("ss -Hltn")
    assert not [*machine.host.path("/tmp").glob("ssh-*")]       # the socket of a forwarded agent
    token = (lab.run_dir / "state/tokens/cloud.token").read_text()
    words = " ".join(word for host in (lab.host, machine.host) for _, line in host.processes()
                     for word in line)
    assert not any(text in words for text in (SECRET, *re.findall(r"\w{32,}", token)))
    assert "site cloud: is connected to gpu" in lab.viaduct("status", "run").stdout
    job.release(4)
    job.ends_undisturbed()

    printed = lab.viaduct("logs", "run").stdout
    assert all(f"SEES {rank} 1 2 3 4 5 6000000 base tool" in printed for rank in (0, 1)), printed
    assert "receives your edited, private, twin (" in job.output()
    names = {path.name for path in machine.home.rglob("*")}
    assert not names & {".hidden", "other.bin", "mine", "secrets.yaml", "id_ed25519", "ca.key"}
    assert not [*machine.home.rglob("in_place/local.py")]
    assert not re.search("warning|notice|error", job.output())
    assert "gpu" not in (lab.run_dir / "spec.yaml").read_text()
    lab.wait_for(lambda: not any("viaduct" in " ".join(line) for host in (lab.host, machine.host)
                                 for _, line in host.processes()))

    # The next run of the project finds all of that there, and none of the first one's saves.
    lab.host.run("rm", "-r", "work/run", "work/out", *lab.notes.glob("job-*-rank-0"))
    for socket in lab.notes.glob("*.socket"):
        socket.unlink()
    job.start().ends_undisturbed()
    assert not re.search("receives|installs", job.output())
