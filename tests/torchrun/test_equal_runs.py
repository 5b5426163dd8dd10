"""Whole runs of unchanged programs whose sites differ, or lack a file."""
import os
import shutil
import tempfile
from pathlib import Path

import harness
import pytest
from torchrun.runs import World
from torchrun.trees import write

GROUP = """import os, sys, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank = dist.get_rank()
"""
TRAINS = """import sys, numpy
rate, numpy.__version__ = open(sys.argv[1]).read().split()
""" + GROUP + """
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 2))
optimizer = torch.optim.SGD(model.parameters(), float(rate))
for step in range(12):
    optimizer.zero_grad()
    optimizer.step(lambda: model(torch.randn(4, 8)).square().mean().backward())
"""


def world_of(workspace, source, *args, **keys):
    # The mount of a local site's own folder hides work/. A joined site gets its files from there.
    program = "work/src/train.py" if keys.get("hub") else "src/train.py"
    write(workspace, {program: source})
    return World(workspace, workspace / program, *args, **keys)


@pytest.mark.parametrize("other", ["0.1 2.0", "0.2 2.1"])
def test_each_difference_gets_one_notice(workspace, forked, other):
    world = world_of(workspace, TRAINS, "a.cfg",
                     accept=["files_differ", "optimizers_differ", "weights_differ"])
    write(workspace / "sites", {"a/a.cfg": "0.1 2.0", "b/a.cfg": other})
    kinds = sorted(each["kind"] for each in world.completed().get("notices", []))
    if other == "0.1 2.0":
        assert kinds == []
    else:
        assert kinds == ["files_differ", "optimizers_differ", "versions_differ", "weights_differ"]
        assert "site b has optimizer.lr 0.2 instead of 0.1" in world.terminal()


def test_calls_that_do_not_match_name_the_file(workspace, forked):
    world = world_of(workspace, GROUP + """
if rank == 0:
    open("best.pt", "w").close()
dist.barrier()
if os.path.exists("best.pt"):
    dist.all_reduce(torch.ones(1))
dist.barrier()
""")
    text = world.failed()
    assert "calls do not match" in text and "site b has looked in vain for best.pt" in text


@pytest.mark.parametrize("path", ["", "data/*.bin", "conf/?.yaml", "part[01]"])
def test_validate_refuses_an_entry_of_worker_local_that_names_no_path(workspace, path):
    world = World(workspace, READING, worker={"local": ["not/here", path]})
    assert world.viaduct("validate", world.spec).wait() == 2
    assert "worker.local[1]" in world.terminal() and "worker.local[0]" not in world.terminal()


@pytest.mark.parametrize("lengths", [(8, 8), (8, 6)])
def test_samplers_must_have_data_of_one_length(workspace, forked, lengths):
    world = world_of(workspace, GROUP + f"""
rank or torch.utils.data.DistributedSampler(range(3))
torch.utils.data.DistributedSampler(range(rank + 1), 1, 0)
torch.utils.data.DistributedSampler(range({lengths}[rank]))
""")
    if lengths[0] == lengths[1]:
        assert not world.completed().get("notices")
    else:
        assert "train.py:7 has 8 samples at site a, and 6 at site b" in world.failed()


@pytest.mark.parametrize(("line", "path"), [
    ("import os; open('scratch/1/' + os.environ['RANK'], 'w')", "scratch/1"),
    ("import helper", "helper.py")])
def test_a_folder_or_module_of_another_site_is_named(workspace, forked, line, path):
    world = world_of(workspace, f"import sys\nsys.path.append('')\n{line}")
    write(world.site("a"), {"scratch/1/a": "", "helper.py": ""})
    said = world.failed()
    assert f"needs {path}, which only site a has" in said
    assert "Copy it to each site, or name it in worker.inputs" in said


def test_a_model_folder_of_another_site_is_named_although_the_error_blames_the_network(
        workspace, forked):
    world = world_of(workspace, "import sys, transformers\n"
                     "transformers.AutoConfig.from_pretrained(sys.argv[2])", "--model", "mybase")
    write(world.site("a"), {"mybase/config.json": '{"model_type": "gpt2"}'})
    assert "looked in vain for mybase, which site a has" in world.failed(HF_HUB_OFFLINE="1")


def test_a_race_inside_the_folder_gets_a_restart(workspace, forked):
    world = world_of(workspace, GROUP + """
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    try:
        rank and open("out/best.pt")
    finally:
        dist.barrier()
        os.makedirs("out", exist_ok=True)
        rank or open("out/best.pt", "w").close()
        dist.barrier()
""", saves="out", resume_args=[])
    world.completed()
    assert "may have looked too early" in world.terminal()


def test_a_joined_site_gets_the_configuration(workspace, forked):
    world = world_of(workspace, f"""import pathlib, sys, time
here = pathlib.Path(__file__).parent
print(*(open(each).read() for each in (here / "a.json", here / "../configs/b.yaml", sys.argv[1])),
      flush=True)
while not pathlib.Path("{workspace}/go").exists():
    time.sleep(0.05)
open(here / "words.txt")
""", "c.toml", ranks=(1,), hub=True)
    write(workspace / "work", ["src/a.json", "configs/b.yaml", "c.toml", "src/words.txt"])
    run, site = world.start(), world.join("a", f"worker.folder={world.site('a')}")
    world.wait_for(lambda: "src/a.json configs/b.yaml c.toml" in world.output("a"))
    write(workspace / "work", {"c.toml": "edited"})     # it is in no version yet
    (workspace / "go").touch()
    world.ends(run, 3, "failed")
    site.wait(world.patience_s)
    assert "that path was not sent" in str(harness.report(world.dir))
    assert not world.notices("script_outdated")


def test_shards_tensor_parallelism_and_uneven_inputs_get_no_notice(workspace, forked):
    world = world_of(workspace, GROUP + """
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
def train(model, steps=2):
    optimizer = torch.optim.Adam(model.parameters())
    for step in range(steps):
        model(torch.randn(4, 8)).sum().backward()
        optimizer.step()
torch.manual_seed(0)
mesh = dist.device_mesh.init_device_mesh("cpu", (2,))
train(fully_shard(torch.nn.Linear(8, 8), mesh=mesh))
train(parallelize_module(torch.nn.Linear(8, 8), mesh, ColwiseParallel()))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
for epoch in range(2):
    with model.join():
        train(model, 1 + 2 * rank)
""")
    assert not [each for each in world.completed().get("notices", []) if "differ" in each["kind"]]


# ---- what the ranks read; this program needs no torch ----
READING = Path(__file__).with_name("reading.py")
REPLACE = "os.system('/bin/sleep .1; /usr/bin/env -i /bin/sh -c \"echo 2 > x\"')"    # unseen
LARGE = "0" * (20 << 20)


def reading(workspace, code, a, b, *args, worker=(), **keys):
    world = World(workspace, READING, *args, worker={"env": {"CODE": code}, **dict(worker)}, **keys)
    write(world.site("a"), a)
    write(world.site("b"), b)
    return world


def kinds(report):
    return sorted(each["kind"] for each in report.get("notices", []) if "differ" in each["kind"])


def test_a_difference_at_the_start_stops_the_run_before_a_save(workspace):
    world = reading(workspace, "read('da' + 'ta/x'); first_step(); write('saved', '')",
                     {"data/x": "1"}, {"data/x": "2"})
    text = world.failed()
    assert "data/x differs between site a and site b" in text
    assert "`local: [data/x]` below `worker`" in text
    assert not list(workspace.glob("sites/*/saved"))


@pytest.mark.parametrize(("code", "a", "b", "named"), [
    pytest.param("first_step(); RANK == 2 and open('x', 'r+')", {"x": LARGE + "0" * 9000},
                 {"x": LARGE[:-20000] + "1" + LARGE[-28999:]}, "x differs", id="one byte, late"),
    pytest.param("import sys; sys.path.append(''); first_step(); import late",
                 {"late.py": "A = 1"}, {"late.py": "A = 2"}, "late.py differs", id="late import"),
    pytest.param("read('x'); first_step(); RANK or write('x', '2'); barrier(); read('x')",
                 {"x": "1"}, {"x": "1"}, "written it only at site a", id="read again"),
    pytest.param("RANK == 2 and write('x', '2'); barrier(); RANK or read('x')",
                 {"x": "1"}, {"x": "1"}, "written it only at site b", id="read by rank 0"),
    pytest.param("os.path.exists('x') and read('x'); first_step()", {}, {"x": "1"},
                 "site a has looked in vain for x, which site b has read", id="optional"),
    pytest.param("try: read('x')\nexcept OSError: pass\nfirst_step()", {"x": "1"}, {},
                 "site b has looked in vain for x, which site a has read", id="failed open"),
    pytest.param(f"read('x'); first_step(); RANK or {REPLACE}; barrier(); read('x')",
                 {"x": "1"}, {"x": "1"}, "x differs", id="replaced"),
    pytest.param("[read('d/' + name) for name in sorted(os.listdir('d'))[RANK::3]]; first_step()",
                 ["d/1.bin", "d/2.bin", "d/3.bin"], ["d/1.bin", "d/2.bin"],
                 "site a has 3 files like 2.bin, and site b has 2", id="a part of a listing"),
    pytest.param("os.path.isdir('m') or exit('the library has its own words')", {"m/x": "1"}, {},
                 "site b has looked in vain for m, which site a has", id="any error")])
def test_the_run_does_not_complete(workspace, code, a, b, named):
    assert named in reading(workspace, code, a, b, ranks=(1, 2)).failed()


def test_a_run_too_short_for_a_large_input_says_so(workspace):
    world = reading(workspace, "open('x')", ["x"], {})
    os.truncate(world.site("a") / "x", 1 << 36)
    os.link(world.site("a") / "x", world.site("b") / "x")
    assert kinds(world.completed()) == ["files_may_differ"]
    assert "too short to compare all of x" in world.terminal()


def test_files_that_both_sites_make_for_the_training_must_be_equal(workspace):
    world = reading(workspace, "os.path.exists('x') or write('x', str(RANK)); read('x'); "
                    "first_step()", {}, {}, saves="out", resume_args=[])
    assert "x differs between site a and site b. Each site has written its own" in world.failed()
    world.ends(world.start("--resume"), 3, "failed")


@pytest.mark.parametrize("text", ["1", "22"])
def test_a_node_with_its_own_disk_is_compared(workspace, text):
    world = reading(workspace, "read('x'); first_step()", {"x": "1"}, {"x": "1"}, ranks=(1, 2))
    write(world.site("b1"), {"x": text})
    os.utime(world.site("b1") / "x", (1, 1))
    python = workspace / "bin/python3"
    python.write_text(python.read_text().replace("/$VIADUCT_SITE", "/$VIADUCT_SITE${RANK#0}"))
    if text == "1":
        assert kinds(world.completed()) == []
    else:
        assert "x differs between the nodes of rank 1 and rank 2 at site b" in world.failed()


def test_a_correct_program_gets_no_notice_also_after_a_restart(workspace):
    files = dict.fromkeys(["state", "updated", "x", "shards/meta", "shards/0.bin"], "1")
    files["crlf.yaml"] = "a\n"
    a, b = ({**files, f"shards/{site}": site, f"shards/{ord(site)}.bin": site, **dict.fromkeys(
        ["mine/x", "log", ".env", ".git/index", "venv/pyvenv.cfg", "venv/share/x", "unread"], site)}
            for site in "ab")
    world = reading(workspace, f"""
import glob, signal
[read(path) for path in ('shards/a', 'shards/b', 'shards/meta') if os.path.exists(path)]
[read(path) for path in glob.glob('shards/*.bin')]
if not START:
    write('equal', '1'), read('equal'), read('x'), first_step()
    RANK or ({REPLACE}, read('x'))
    read('state'), barrier(), RANK or write('state', 'later')
    write('draft', str(RANK)), os.rename('draft', 'made')
    with open('updated', 'r+') as file:
        file.write(str(RANK))
    os.mkdir('new'), write('new/x', str(RANK)), os.rename('new', 'moved')
open('log', 'a').write('x')
for name in 'made updated moved/x log mine/x .env .git/index venv/share/x crlf.yaml'.split():
    read(name)
first_step()
START or not RANK or os.kill(os.getpid(), signal.SIGKILL)
""", a, {**b, "crlf.yaml": "a\r\n"}, worker={"local": ["mine"]}, saves="out", resume_args=[])
    assert kinds(world.completed()) == []
    assert (world.site("b") / "log").read_text() == "bxx"


@pytest.mark.parametrize("code", [
    "read('.cache/x')", "RANK or read('x')",
    "os.path.exists('only') and not RANK and read('only'); first_step()"])
def test_a_cache_and_a_file_of_rank_0_are_only_information(workspace, code):
    a, b = (dict.fromkeys(["x", ".cache/x"], site) for site in "ab")
    assert kinds(reading(workspace, code, {**a, "only": ""}, b).completed()) == ["files_may_differ"]


def test_a_listing_waits_while_the_site_of_rank_0_unpacks(workspace):
    world = reading(workspace, """
import time
for number in range(8):
    write(f'data/{number * 3 % 8}', '')
    time.sleep(0.25 if RANK == 0 else 0.1)
    number or barrier()
print(os.listdir('data'))
""", ["data/first"], ["data/first"])
    assert kinds(world.completed()) == []
    assert all(str(os.listdir(world.site("a") / "data")) in world.output(site) for site in "ab")


def test_all_ranks_list_in_the_order_of_rank_0(workspace):
    world = reading(workspace, """
import ctypes, subprocess
found = ctypes.POINTER(ctypes.c_void_p)()
count = ctypes.CDLL(None).scandir(b'data', ctypes.byref(found), None, None)
scanned = [ctypes.string_at(found[i] + 19).decode() for i in range(count)]
assert [name for name in scanned if name[0] != '.'] == os.listdir('data')
assert os.listdir(fd := os.open('data', os.O_RDONLY)) == os.listdir(fd) == os.listdir('data')
assert subprocess.check_output(['ls', '-U', 'data'], text=True).split() == os.listdir('data')
print(list(os.walk('data')))
""", {}, {}, ranks=(1, 2))
    names = [f"{folder}/{file}" for folder in range(40) for file in "xyz"]
    with tempfile.TemporaryDirectory(dir="/dev/shm") as disks:      # it lists by age
        for site, step in ("a", 1), ("b", -1):
            write(Path(disks, site), (names[50:] + names[:50])[::step])
            (world.site(site) / "data").symlink_to(f"{disks}/{site}")
        assert os.listdir(f"{disks}/a") != os.listdir(f"{disks}/b")
        world.completed()
        wanted = str(list(os.walk(f"{disks}/a"))).replace(f"{disks}/a", "data")
    assert all(wanted in world.output(*rank) for rank in (("a", 0), ("b", 0), ("b", 1)))


@pytest.mark.parametrize(("words", "text", "named"), [
    ("--model, org/m, --data=mnt", "1", ""),
    ("--data, mnt, --model, org/m", "2", "data/x differs between site a and site b, where it is"),
    ("--data, mnt, --model, org/n", "1", "they differ in --model")])
def test_a_joined_site_may_override_only_a_path(workspace, words, text, named):
    code = "import sys; read(('mnt' if 'mnt' in str(sys.argv) else 'data') + '/x')"
    program = workspace / "work/src/reading.py"
    program.parent.mkdir(parents=True)
    shutil.copy(READING, program)
    world = World(workspace, program, "--data", "data", "--model", "org/m", hub=True,
                  worker={"env": {"CODE": code}})
    write(workspace / "sites", {"a/data/x": "1", "b/mnt/x": text})
    run, sites = world.start(), [world.join("a"), world.join("b", f"worker.args=[{words}]")]
    report = world.ends(run, *(3, "failed") * bool(named))
    for each in sites:
        each.wait(world.patience_s)
    kind = "arguments_differ" if "--" in named else "files_differ"
    assert kinds(report) == [kind] * bool(named)
    assert named in " ".join(world.notices(kind))
