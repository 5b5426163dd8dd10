"""The first quarter of an hour: the manual's commands run, its words are the program's; init, doctor, completion in three shells, man pages. Prints TAP."""
import gzip
import json
import math
import os
import pty
import re
import select
import shlex
import shutil
import signal
import struct
import subprocess
import threading
import time
from pathlib import Path
from xml.etree import ElementTree

import harness
from harness import FULL, PROGRAM, ROOT, finish, paced, skip, test, viaduct, workspace

BIN = str(Path(PROGRAM).parent)
PAGES = sorted((ROOT / "docs/manual").glob("*.md"))
EXAMPLES = ROOT / "jobs/examples"
WALKS = [*sorted(EXAMPLES.glob("*.md")), EXAMPLES / "chat/README.md", EXAMPLES / "images/README.md"]
# tests/packaging/test_install.py follows guide/install.md and first-port.md, from a wheel.
# The two halves of this page need nothing from each other, so they run at the same time.
RUNNABLE = dict(zip(("training", "operation"),
                    (ROOT / "docs/manual/built-in-models.md").read_text().split("\n## Failures\n"),
                    strict=True))
WAIT_S = 240


def fewer(part, count):
    """Options of sed that put the first images of that part into a spec."""
    return " ".join("-e " + shlex.quote(f"s|{harness.SOURCE}/{kind}-ubyte.gz|"
                                        f'"{harness.cut(kind, count, dims)}"|')
                    for kind, dims in ((f"{part}-images-idx3", 3), (f"{part}-labels-idx1", 1)))


# In CI, the specs get narrow layers and less data; the one with a gate keeps its test set.
# Sleeps make the run last that a page disturbs.
NARROW = f"""viaduct() (
    set -o pipefail
    case "$*" in
        "init "*" --sites 2") command viaduct "$@" | sed {fewer("train", 4000)} {fewer("t10k", 200)} \\
            -e 's/family: cnn/&, channels: [4, 4], hidden: [32]/; s/batch: 256/batch: 32/' ;;
        "init small") command viaduct "$@" | sed {fewer("train", 4000)} \\
            -e 's/family: cnn/&, channels: [8, 8], hidden: [32]/; s/batch: 256/batch: 64/' ;;
        "run kill.yaml "*) VIADUCT_FAILPOINT={paced(lane_ms=40)} command viaduct "$@" ;;
        *) command viaduct "$@" ;;
    esac
)
"""


def environment(**more):
    return {**os.environ, "PATH": f"{BIN}:{os.environ['PATH']}", **more}


def sh_blocks(text):
    """What a page says runs as written, and what it shows as commands (indented)."""
    return "".join(re.findall(r"^```sh\n(.*?)^```$", text, re.S | re.M))


class Page(threading.Thread):
    """The blocks of a page, from top to bottom, in an empty folder, as a shell runs them that stops at the first error."""

    def __init__(self, name, work):
        super().__init__()
        self.name, self.folder = name, Path(work) / name
        self.folder.mkdir()

    def run(self):
        text = ("" if FULL else NARROW) + sh_blocks(RUNNABLE[self.name])
        p = subprocess.Popen(["bash", "-e", "-c", text], cwd=self.folder, env=environment(), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
                             errors="replace", start_new_session=True)
        try:
            self.output = p.communicate(timeout=WAIT_S)[0]
        except subprocess.TimeoutExpired:
            os.killpg(p.pid, signal.SIGKILL)
            self.output = p.communicate()[0] + "\ntook too long"
        self.ok = p.returncode == 0


def pages_run(work):
    runs = [Page(name, work) for name in RUNNABLE]
    for page in runs:
        page.start()
    for page in runs:
        page.join()
    for page in runs:
        test(f"the commands for {page.name} in built-in-models.md run as written", page.ok, page.output)
    first = {p.name: p for p in runs}
    test("... and the built-in model leaves all its files", all((first["training"].folder / "runs/pair" / f).exists() for f in (
        "report.html", "report.json", "metrics.jsonl", "tb", "events.jsonl", "log", "ckpt", "export/float/model.onnx", "spec.yaml", "plan.json")))
    test("... and the killed rank stands in the report", '"cause": "killed by signal 9"' in first["operation"].output, first["operation"].output)


# ---- words of the manual ----
def anchors(page):
    """What a link can name after #: the headings, as GitHub writes them."""
    return {re.sub(r"[^\w -]", "", h).lower().replace(" ", "-") for h in re.findall(r"^#+ (.*)$", page.read_text(), re.M)}


def manual_is_right():
    broken = []
    for p in [*ROOT.glob("*.md"), *(ROOT / "docs").glob("*.md"), *PAGES, *WALKS]:
        for target, anchor in re.findall(r"\]\(([^)#:]*)(?:#([^)]*))?\)", p.read_text()):
            page = p.parent / target if target else p
            if not page.exists() or anchor and anchor not in anchors(page):
                broken.append(f"{p.name}: {target}#{anchor}")
    test("every link of README and manual leads somewhere", not broken, broken)
    left_out = [p.name for p in PAGES if f"manual/{p.name}" not in (ROOT / "mkdocs.yml").read_text()]
    test("the navigation has every page", not left_out, left_out)
    test("docs/manual/spec.md is what the table of keys says (viaduct schema --markdown)", viaduct("schema", "--markdown").stdout == (ROOT / "docs/manual/spec.md").read_text())


def pictures_are_text():
    wrong, pages = [], "".join(p.read_text() for p in [ROOT / "README.md", *(ROOT / "docs").glob("*.md")])
    for p in sorted((ROOT / "docs/pictures").glob("*.svg")):
        tags = {e.tag.split("}")[1] for e in ElementTree.parse(p).iter()}
        if p.stat().st_size > 300_000 or tags & {"image", "script", "foreignObject", "style"} or f"pictures/{p.name})" not in pages and f'pictures/{p.name}"' not in pages:
            wrong.append(f"{p.name}: {p.stat().st_size} bytes, {tags}")
    test("pictures are named by the README or a page of docs, and are SVG of at most 300 kB that load and run nothing", not wrong, wrong)


def commands_exist():
    """Each `viaduct VERB ... --option` of README and manual: the verb is there, and has the option."""
    helps, wrong, seen = {}, [], 0
    for p in [ROOT / "README.md", ROOT / "CHANGELOG.md", ROOT / "docs/limits.md", *PAGES, *WALKS]:
        for verb, rest in re.findall(r"viaduct ([a-z]+)((?: +(?!#|&|\|)[^\s`)]+)*)", p.read_text()):
            if verb in ("ckpt", "models", "bench"):       # the options are in the help of the subcommand
                verb += re.match(r"( [a-z]+)?", rest)[0]
            if verb not in helps:
                r = viaduct("help", *verb.split())
                helps[verb] = r.stdout if r.returncode == 0 else None
            options = re.findall(r"(?<!\S)--[a-z-]+", rest.partition(" -- ")[0] if verb == "init" else rest)
            if helps[verb] is None and options:
                wrong.append(f"{p.name}: viaduct {verb}{rest}")
            seen += 1
            wrong += [f"{p.name}: viaduct {verb} {o}" for o in options if helps[verb] and o not in helps[verb] and o != "--help"]
    test(f"the {seen} commands that README and manual name are the program's", seen > 50 and not wrong, wrong)


def examples_are_valid():
    for p in sorted((ROOT / "jobs/examples").glob("*.yaml")):
        r = viaduct("validate", p)
        launchers = set(re.findall(r"via: (\w+)", p.read_text()))
        test(f"jobs/examples/{p.name} is commented, short and valid (via: {', '.join(sorted(launchers))})",
             r.returncode == 0 and p.read_text().startswith("# ") and len(p.read_text().splitlines()) <= 40, r.stderr)
    all_of_them = {v for p in (ROOT / "jobs/examples").glob("*.yaml") for v in re.findall(r"via: (\w+)", p.read_text())}
    test("there is an example for each launcher", all_of_them == {"local", "mpirun", "slurm", "join", "kubernetes"}, all_of_them)


TOP = "viaduct|name|model|data|train|coordinator|sites|checkpoint|export"
AT_SITE = "door|door_address|nodes|partition|time|account"


def fragments(page):
    """What a page shows of a spec: blocks, and code within a line. A word in capitals or three dots stand for something: such a fragment is no spec."""
    text = page.read_text()
    found = [re.sub("^    ", "", b, flags=re.M) for b in re.findall(r"(?:^    .*\n)+", text, re.M)] + [
        block for language, block in re.findall(r"^```(\w*)\n(.*?)^```$", text, re.S | re.M) if language in ("", "yaml")]
    found += re.findall(r"`([^`\n]+)`", re.sub(r"^```.*?^```$", "", text, flags=re.S | re.M))
    return [f for f in found if re.search(rf"^(?:(?:{TOP}|{AT_SITE}): \S|(?:{TOP}):\n|{{name: )", f, re.M) and not re.search(r"\.\.\.|: [A-Z]{2,}\b", f)]


def sections(text):
    """{top-level key: its lines}"""
    return {s.split(":")[0]: s for s in re.findall(rf"^(?:{TOP}):.*\n(?:[ #-].*\n)*", text.rstrip("\n") + "\n", re.M)}


def as_spec(fragment, base):
    """The fragment in the place of what the base has there."""
    if fragment.startswith("{name: "):
        fragment = f"sites:\n  - {{name: first, via: {'slurm' if 'via: slurm' in fragment else 'local'}}}\n  - {fragment}\n"
        fragment += 'coordinator: {listen: "0.0.0.0:7000", address: "trainer.example.org:7000"}\n' if "via: join" in fragment else ""
    elif re.match(f"(?:{AT_SITE}):", fragment):
        slurm = re.match("nodes|partition|time|account", fragment)
        fragment = f"sites:\n  - {{name: first, via: {'slurm' if slurm else 'local'}, ranks: 4, {fragment}}}\n"
    own = sections(fragment)
    return "".join({**sections(base), **own}.values()), own


def specs_are_valid(work):
    """Each spec of README and manual, whole or merged into what `viaduct init` writes."""
    base, wrong, seen = viaduct("init").stdout, [], 0
    (work / "train.py").touch()
    (work / "train.sh").write_text("#!/bin/sh\n")
    (work / "train.sh").chmod(0o755)
    of_script = f"viaduct: v1\nname: chat\nparallel: script\nworker: {{program: {json.dumps(str(work / 'train.py'))}}}\n"
    for page in [ROOT / "README.md", *WALKS, *(p for p in PAGES if p.name != "spec.md")]:
        for fragment in fragments(page):
            text, own = as_spec(fragment, base)
            if page.name in ("prune-and-quantize.md", "data.md", "own-loop-failures.md"):       # no built-in model has these keys
                text = of_script + "".join(own.values())
            if page.name in ("program.md", "model.md", "contract.md") or "connections: " in fragment or "for_export.py" in fragment or "via: ssh" in fragment:
                text = of_script.replace("parallel: script", "parallel: torchrun") + "".join({"checkpoint": "checkpoint: {folder: out}\n", **own}.values())
            if fragment.startswith("checkpoint: {folder:"):
                text = of_script.replace("parallel: script", "parallel: torchrun") + fragment
            if "ranks: 0," in fragment or "\nparallel: torchrun" in fragment:       # these need a script, so their spec is whole
                text = fragment
            if not own:
                continue
            spec = work / "fragment.yaml"
            spec.write_text(text)
            r = viaduct("validate", spec)
            seen += 1
            if r.returncode:
                wrong.append(f"{page.name}: {fragment}\n{r.stderr}")
    test(f"the {seen} specs and parts of specs that README and manual show are valid", seen > 8 and not wrong, "\n".join(wrong))


def help_is_whole():
    listed = re.findall(r"^  ([a-z]+) +\S", viaduct("--help").stdout.split("commands:")[1], re.M)
    short = [v for v in listed if len(viaduct(v, "--help").stdout.split("examples:")[-1].split("\n  viaduct ")) < 3]
    test(f"{len(listed)} verbs, each with two examples in --help", len(listed) > 20 and not short, short)
    test("help VERB is VERB --help", all(viaduct("help", v).stdout == viaduct(v, "--help").stdout for v in listed))
    r = viaduct("help", "ruun")
    test("help of an unknown verb names the nearest", r.returncode == 2 and "did you mean 'run'?" in r.stderr, r.stderr)


# ---- init ----
def idx_set(folder, classes, *shape, count=64):
    """Grey pictures of (height, width), or colour ones of (channels, height, width)."""
    folder.mkdir()
    for kind, magic, body in ((f"images-idx{1 + len(shape)}", (0x801 + len(shape), count, *shape), bytes(i % 256 for i in range(count * math.prod(shape)))),
                              ("labels-idx1", (0x801, count), bytes(i % classes for i in range(count)))):
        for which in ("train", "t10k"):
            with gzip.open(folder / f"{which}-{kind}-ubyte.gz", "wb") as f:
                f.write(struct.pack(f">{len(magic)}I", *magic) + body)


def init(work):
    wrong = []
    for words in ([], ["--family", "mlp"], ["--sites", "2"], ["--sites", "8"], ["--via", "slurm", "--sites", "2"], ["--via", "mpirun"], ["--via", "join", "--sites", "3"]):
        r = viaduct("init", "mine", *words)
        spec = work / "init.yaml"
        spec.write_text(r.stdout)
        v = viaduct("validate", spec)
        if r.returncode or v.returncode or "#" not in r.stdout or len(r.stdout.splitlines()) > 25:
            wrong.append(f"{words}: {r.stderr}{v.stderr}")
    test("what init writes is short, commented and valid, for each launcher", not wrong, wrong)
    idx_set(work / "my data", 7, 12, 9)
    spec = work / "new.yaml"
    r = viaduct("init", "small", "--data", work / "my data", "--out", spec)
    text = spec.read_text() if spec.exists() else ""
    ran = viaduct("run", spec, "--dir", work / "small", "train.batch=16", "train.epochs=1", "export=null", timeout=WAIT_S)
    test("init --data takes shape and classes from the files, whatever the folder is called; and that runs",
         "classes: 7, input: [1, 12, 9]" in text and not r.stdout and ran.returncode == 0, f"{text}\n{r.stderr}\n{ran.stderr}")
    for count, batch, warmup in ((2049, 32, 32), (10000, 128, 39), (60000, 256, 117), (600000, 256, 234)):   # steps of an epoch: 65, 79, 235, 2344
        idx_set(work / f"of {count}", 2, 1, 1, count=count)
        text = viaduct("init", "--family", "mlp", "--data", work / f"of {count}").stdout
        test(f"init: {count} pictures: batch {batch}, and the learning rate reaches its value within an epoch", f"batch: {batch} " in text and f"warmup: {warmup}}}" in text, text)
    idx_set(work / "colour", 5, 3, 16, 12)
    r = viaduct("init", "colour", "--data", work / "colour", "--out", work / "colour.yaml")
    ran = viaduct("run", work / "colour.yaml", "--dir", work / "run-colour", "train.batch=16", "train.epochs=1", timeout=WAIT_S)
    model = viaduct("eval", work / "run-colour/export/float/model.onnx", "--data", work / "colour.yaml")
    test("colour pictures train, and their ONNX file is evaluated", "input: [3, 16, 12]" in (work / "colour.yaml").read_text() and ran.returncode == 0
         and model.returncode == 0, f"{r.stderr}\n{ran.stderr}\n{model.stderr}")
    before = spec.read_bytes()
    r = viaduct("init", "--out", spec)
    test("init does not overwrite: exit code 6", r.returncode == 6 and spec.read_bytes() == before, r.stderr)
    own = work / "fine tune.py"
    own.write_text("print()\n")
    r = viaduct("run", own)
    test("run of a script names the command that writes its spec", r.returncode == 2 and "viaduct init --torch" in r.stderr, r.stderr)
    r = viaduct("init", "--torch", own)
    test("... which leaves the script as it is", r.returncode == 0 and "program: \"fine tune.py\"" in (work / "fine tune.yaml").read_text()
         and viaduct("validate", work / "fine tune.yaml").returncode == 0 and own.read_text() == "print()\n", r.stderr)
    test("... and refuses one that is not there", viaduct("init", "--torch", work / "none.py").returncode == 4)
    codes = [viaduct("init", *w).returncode for w in (["--data", work], ["Bad_Name"], ["--via", "telnet"], ["--sites", "99"], ["--via", "mpirun", "--sites", "2"])]
    test("init refuses what cannot be", codes == [4, 2, 2, 2, 2], codes)


# ---- doctor ----
def doctor(work, **env):
    began = time.monotonic()
    (work / "empty").mkdir(exist_ok=True)
    r = subprocess.run([PROGRAM, "doctor", "--json"], capture_output=True, text=True, env=environment(**env), timeout=WAIT_S, cwd=work / "empty")
    return r.returncode, {c["name"]: c for c in json.loads(r.stdout)["checks"]}, time.monotonic() - began


def doctors(work):
    code, checks, _ = doctor(work)
    states = {c["state"] for c in checks.values()}
    test("doctor names for each check its state, what it matters for and how to get it",
         states <= {"ok", "missing", "too old", "too small"} and all(c["found"] and c["matters"] and c["get"] for c in checks.values()) and len(checks) >= 15, checks)
    test("... and ends with 0 where nothing is missing that every run needs", code == any(c["needed"] and c["state"] != "ok" for c in checks.values()), (code, checks))
    few = subprocess.run(["bash", "-c", 'ulimit -n 100; exec "$0" doctor', PROGRAM], capture_output=True, text=True)
    test("100 open files are too few: exit code 1, and how to get more", few.returncode == 1 and re.search(r"too small +open files.*\n.*needed.*\n.*ulimit -n 1024", few.stdout), few.stdout)
    fake = work / "bin"
    fake.mkdir()
    _, checks, _ = doctor(work, PATH=str(fake))
    test("without commands on the PATH Slurm and mpirun are missing", checks["Slurm"]["state"] == "missing" and checks["Open MPI"]["state"] == "missing", checks)
    (fake / "sbatch").write_text("#!/bin/sh\necho slurm 20.11.4\n")
    (fake / "sinfo").write_text("#!/bin/sh\nexec /bin/sleep 600\n")
    for f in ("sbatch", "sinfo"):
        (fake / f).chmod(0o755)
    _, checks, seconds = doctor(work, PATH=str(fake))
    test("an old Slurm is too old; a controller that does not answer holds nothing up",
         checks["Slurm"]["state"] == "too old" and checks["Slurm cluster"]["state"] == "missing" and seconds < 60, (checks, seconds))
    plugins = work / "plugins"
    plugins.mkdir()
    (plugins / "viaduct-mpi.so").write_text("nothing")
    _, checks, _ = doctor(work, VIADUCT_PLUGINS=str(plugins))
    test("a plugin that cannot be loaded is named", checks["MPI plugin"]["state"] == "missing" and str(plugins) in checks["MPI plugin"]["found"], checks)
    test("doctor leaves nothing behind", not list((work / "empty").iterdir()))


# ---- completion ----
CASES = [("viaduct val", ["validate"]), ("viaduct ckpt ", ["ls", "show", "verify", "convert", "unpack", "keep", "upload", "download", "merge", "drill"]), ("viaduct ckpt show --", ["--json", "--help"]), ("viaduct init --via ", ["local", "mpirun", "slurm", "join", "ssh"]),
         ("viaduct run job.yaml train.op", ["train.optimizer."]), ("viaduct run job.yaml train.optimizer.name=", ["train.optimizer.name=sgd", "train.optimizer.name=adamw"]),
         ("viaduct run job.yaml train.lane", ["train.lanes="]), ("viaduct status ", ["runs/", "runs/first"]), ("viaduct status runs/f", ["runs/first"]), ("viaduct plan j", ["job.yaml"]),
         ("viaduct drain runs/first --site ", ["edge", "home"]), ("viaduct run job.yaml --dir=ru", ["--dir=runs/", "--dir=runs/first"]), ("viaduct nonsense ", []), ("viaduct validate ./none/", [])]
BASH = """source <(viaduct completion bash); compopt() { :; }
COMP_WORDBREAKS=$' \\t\\n"\\'><=;|&(:' COMP_LINE=$1 COMP_POINT=${#1}; _viaduct; printf '%s\\n' "${COMPREPLY[@]}" """
ZSH = """source <(viaduct completion zsh); words=("${(@s: :)1}"); CURRENT=${#words}
compadd() { local -a all=("$@"); local i=${all[(i)--]}; print -rl -- "${(@)all[i+1,-1]}"; }; _viaduct"""
FISH = "viaduct completion fish | source; complete -C $argv[1]"


def cut(line, candidates):
    """bash is given what comes after the last = of the word."""
    word = line.split(" ")[-1]
    at = word.rfind("=") + 1
    return [c[at:] for c in candidates]


def one_shell(name, command, folder, shorten=lambda line, c: c):
    if not shutil.which(name):
        return skip(f"completion in {name}", f"no {name} (apt-get install {name})")
    wrong = []
    for line, wanted in CASES:
        r = subprocess.run([*command, line], capture_output=True, text=True, cwd=folder, env=environment(HOME=str(folder), TERM="dumb"), timeout=WAIT_S)
        got = [c.split("\t")[0] for c in r.stdout.splitlines() if c]
        if sorted(got) != sorted(shorten(line, wanted)) or r.stderr:
            wrong.append(f"{line!r}: {got}, wanted {wanted}; {r.stderr}")
    test(f"completion in {name}: verbs, nouns, options, runs, sites, keys and their values; nothing where there is nothing", not wrong, "\n".join(wrong))


def type_into(command, keys, until, folder):
    """Keys typed into a shell on a terminal; whether the screen came to hold `until`."""
    pid, fd = pty.fork()
    if pid == 0:
        os.chdir(folder)
        os.execvpe(command[0], command, environment(HOME=str(folder), TERM="xterm", ZDOTDIR=str(folder)))
    seen, typed, end = b"", False, time.monotonic() + 60
    while time.monotonic() < end and until.encode() not in seen:
        if select.select([fd], [], [], 0.2)[0]:
            try:
                seen += os.read(fd, 4096)
            except OSError:
                break
        if not typed and b"ready> " in seen:
            os.write(fd, keys.encode())
            typed = True
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    os.close(fd)
    return until.encode() in seen, seen.decode(errors="replace")


def completion(work):
    folder = work / "shell"
    (folder / "runs/first/state").mkdir(parents=True)
    spec = viaduct("init", "--via", "join").stdout
    (folder / "job.yaml").write_text(spec)
    (folder / "runs/first/spec.yaml").write_text(spec)
    (folder / "rc").write_text("source <(viaduct completion bash)\nPS1='ready> '\nbind 'set enable-bracketed-paste off'\n")
    one_shell("bash", ["bash", "--norc", "-c", BASH, "bash"], folder, cut)
    one_shell("zsh", ["zsh", "-f", "-c", ZSH, "zsh"], folder)
    one_shell("fish", ["fish", "--no-config", "-c", FISH], folder)
    (folder / ".zshrc").write_text("autoload -U compinit && compinit -u -D\nsource <(viaduct completion zsh)\nPS1='ready> '\nunsetopt beep\n")
    (folder / "rc.fish").write_text("viaduct completion fish | source\nfunction fish_prompt; echo -n 'ready> '; end\n")
    for shell in (["bash", "--rcfile", "rc", "-i"], ["zsh", "-d", "-i"], ["fish", "--no-config", "-i", "-C", "source rc.fish"]):
        if not shutil.which(shell[0]):
            skip(f"a person types into {shell[0]}", f"no {shell[0]} (apt-get install {shell[0]})")
            continue
        ok, seen = type_into(shell, "viaduct run job.yaml train.op\tna\tad\t", "train.optimizer.name=adamw", folder)
        test(f"a person types train.op<TAB>na<TAB>ad<TAB> into {shell[0]}", ok, seen)
    gone = subprocess.run(["bash", "--norc", "-c", BASH.replace("<(viaduct", f"<({PROGRAM}"), "bash", "no-such-viaduct run "], capture_output=True, text=True, cwd=folder)
    test("without the program completion says nothing", gone.stdout.strip() == "" and gone.stderr == "", gone.stdout + gone.stderr)


# ---- man pages ----
def man_pages(work):
    for name, words in (("viaduct.1", ["help", "--man"]), ("viaduct-spec.5", ["schema", "--man"])):
        page = work / name
        page.write_text(viaduct(*words).stdout)
        for tool, command in (("mandoc", ["mandoc", "-Tlint"]), ("groff", ["groff", "-man", "-ww", "-Tutf8", "-z"])):
            if not shutil.which(tool):
                skip(f"{name}: {' '.join(command)} has nothing to say", f"no {tool} (apt-get install {tool})")
                continue
            r = subprocess.run([*command, page], capture_output=True, text=True)
            test(f"{name}: {' '.join(command)} has nothing to say", r.returncode == 0 and not r.stdout + r.stderr, r.stdout + r.stderr)
    text = (work / "viaduct.1").read_text()
    missing = [v for v in re.findall(r"^  ([a-z]+) +\S", viaduct("--help").stdout.split("commands:")[1], re.M) if f".SS {v}\n" not in text]
    test("viaduct.1 has every verb", not missing, missing)


with workspace() as w:
    work = Path(w)
    man_pages(work)
    init(work)
    doctors(work)
    completion(work)
    help_is_whole()
    examples_are_valid()
    specs_are_valid(work)
    manual_is_right()
    pictures_are_text()
    commands_exist()
    pages_run(work)
finish()
