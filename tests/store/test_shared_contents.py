"""The copies of a program's folder share their contents in a store. A real S3 server."""
import contextlib
import itertools
import shutil
import subprocess

import harness
import pytest
from compat.releases import release
from store.faults import ckpt, flip, is_write, listed, proxy
from store.folder_sites import SITES, Site, content, downloaded, named, new_key, read_bytes, stored
from torchrun.runs import World

X, Y, Z = map(content, range(3))


def objects(s3, address):
    return [f"{address}/{name}" for name in s3.names(address) if "/_contents/" in name]


def object_of(s3, address, data):
    found, = (each for each in objects(s3, address) if next(iter(named(data)))[-64:] in each)
    return found


@contextlib.contextmanager
def counted(s3):
    """Yields the variables of a proxy, and the sizes of what goes up and down through it."""
    up, down = [], []

    def serve(r):
        up.append(len(r.body))
        r.forward(lambda data: down.append(len(data)) or data)
    with proxy(s3, serve) as variables:
        yield variables, up, down


@pytest.mark.parametrize(("saves", "has_key"), [(10, False), (3, True)])
def test_each_save_of_two_sites_costs_its_own_bytes(s3, workspace, saves, has_key):
    address, size_bytes, files = s3.address(), 16 << 20, {}
    key = new_key(workspace / "key") if has_key else None
    sites = [Site(workspace, name, address, keep=2, key=key, members=SITES) for name in SITES]
    with counted(s3) as (variables, up, down), contextlib.ExitStack() as ends:
        uploaders = [site.follow(**variables) for site in sites]
        for each in uploaders:
            ends.callback(each.kill)
        for step in range(1, saves + 1):
            files |= named(*(content(f"{step}{half}", size_bytes // 2) for half in "12"))
            for site in sites:
                site.draft(step, files)
            before = sum(up), sum(down), sum(map(read_bytes, uploaders))
            for site in reversed(sites):
                site.publish(step)
            harness.wait_for(lambda step=step: all(site.has_stored(step) for site in sites), 200)
            sent, got, read = ((now - was) / size_bytes for was, now in zip(
                before, (sum(up), sum(down), sum(map(read_bytes, uploaders)))))
            print(f"save {step}: up {sent:.3f}, down {got:.3f}, other reads {read - got:.3f}")
            assert 1 <= sent <= 1.1 and 1 <= got <= 1.1 and read - got < 1.5
        for site, each in zip(sites, uploaders):
            site.end()
            assert each.wait(200) == 0 and not harness.events(site.dir, "store failed")
        down.clear()
        checked = harness.viaduct("ckpt", "verify", address, env=harness.environment(**variables))
        assert checked.returncode == 0 and 1 <= sum(down) / (saves * size_bytes) <= 1.1
    assert [downloaded(copy["path"], key) == files for copy in listed(address)[:2]] == [True] * 2


def test_pruning_leaves_what_a_kept_copy_or_another_site_needs(s3, workspace):
    address = s3.address()
    a, b = (Site(workspace, name, address) for name in SITES)
    saves = {(1, "a"): {"state-pack-0": X, "state-pack-1": X, "state-pack-2": b""},
             (2, "a"): {"state-pack-0": Y, **named(Z)}, (2, "b"): named(Y), (3, "a"): named(b"3")}
    for (step, name), files in saves.items():
        site = a if name == "a" else b
        site.save(step, files)
        assert site.upload() == 0
        if step == 1:
            ckpt("keep", address)
    del saves[2, "a"]
    assert stored(address) == saves and len(objects(s3, address)) == 4


def test_a_lender_that_is_pruned_just_before_the_list_is_written(s3, workspace):
    address = s3.address()
    a, b = (Site(workspace, name, address) for name in SITES)
    a.save(1, named(X))
    assert a.upload() == 0
    a.save(2, named(Y))
    b.save(1, named(X))
    ends = []

    def serve(r):
        if r.command == "PUT" and "/contents-1" in r.path:
            ends.append(a.upload())
        r.forward()
    with proxy(s3, serve) as variables:
        assert b.upload(**variables) == 0
    assert ends == [0, 0] and not harness.events(b.dir, "store damaged")
    assert stored(address) == {(2, "a"): named(Y), (1, "b"): named(X)}


def test_another_site_prunes_in_the_middle_of_an_upload(s3, workspace):
    address = s3.address()
    a, b = (Site(workspace, name, address) for name in SITES)
    a.save(1, named(X))
    assert a.upload() == 0
    a.save(2, named(Y))
    b.save(1, named(X, Z))
    ends = []

    def serve(r):
        if r.command == "PUT" and "/verified" in r.path:
            ends.append(a.upload())
        r.forward()
    with proxy(s3, serve) as variables:
        assert b.upload(**variables) == 0
    assert ends == [0] and stored(address) == {(2, "a"): named(Y), (1, "b"): named(X, Z)}


def test_a_kill_after_each_write_loses_no_copy_and_leaves_no_garbage(s3, workspace):
    first, saves = s3.address(), {(1, "a"): named(X, Y), (2, "a"): named(Y, Z)}
    site = Site(workspace, "a", first)
    site.save(1, saves[1, "a"])
    assert site.upload() == 0
    site.save(2, saves[2, "a"])

    def killed_at(write):
        writes = itertools.count()

        def serve(r):
            hits = is_write(r) and next(writes) == write
            r.forward(lambda data: (hits and process.kill()) or data)
        with proxy(s3, serve) as variables:
            process = site.follow(**variables)
            return process.wait(200) != 0

    for write in itertools.count():
        site.address = s3.address()
        s3.rclone("copy", s3.remote(first), s3.remote(site.address))
        if not killed_at(write):
            break
        found = stored(site.address)
        assert found and all(saves[copy] == files for copy, files in found.items())
        assert site.upload() == 0
        assert [copy["step"] for copy in listed(site.address)] == [2]
        assert len(objects(s3, site.address)) == 2
    assert write >= 12


@pytest.mark.parametrize("damage", ["changed", "missing", "list"])
def test_damage_is_named_and_is_lent_to_no_new_copy(s3, workspace, damage):
    address = s3.address()
    a, b = (Site(workspace, name, address) for name in SITES)
    for site in a, b:
        site.save(1, named(X, Y))
        assert site.upload() == 0
    hit = f"{listed(address)[0]['path']}/contents-1" if damage == "list" else object_of(
        s3, address, X)
    if damage == "missing":
        s3.rclone("deletefile", s3.remote(hit))
    else:
        s3.write(hit, flip(s3.read(hit), -9))
    assert f"{1 + (damage != 'list')} of 2 copies" in ckpt("verify", address, code=3).stderr
    a.save(2, named(X, Z))
    assert a.upload() == 0 and downloaded(address) == named(X, Z)
    ckpt("upload", b.dir)
    ckpt("verify", address)
    assert len(objects(s3, address)) == 3


def test_a_new_key_borrows_nothing_of_the_old_and_leaves_nothing_to_it(s3, workspace):
    address, old, new = s3.address(), new_key(workspace / "old"), new_key(workspace / "new")
    site = Site(workspace, "a", address, keep=3, key=old)
    saves = {(1, "a"): named(X, Y), (2, "a"): named(X, Z), (3, "a"): named(X)}
    for step in 1, 2:
        site.save(step, saves[step, "a"])
    assert site.upload() == 0
    for path in site.copies.glob("step-*2/state-*"):
        (site.copies / ".new-pool" / path.name).hardlink_to(path)
    site.rekey(new, code=6)
    assert not list(site.copies.glob(".new-pool/*"))
    assert len({path.stat().st_ino for path in site.copies.glob("step-*/state-*")}) == 3
    site.save(3, saves[3, "a"])
    assert site.upload() == 0 and downloaded(address, new) == named(X)
    site.rekey(new, "--stores", VIADUCT_KEY=str(old))
    assert stored(address, new) == saves
    assert [subprocess.run(["age", "-d", "-i", old], input=s3.read(each), capture_output=True,
                           check=False).returncode for each in objects(s3, address)] == [1] * 3


def test_the_release_before_is_read_and_refuses_shared_contents(s3, workspace):
    address, before = s3.address(), release("8a3b021a").program
    site = Site(workspace, "a", address, keep=2)
    site.save(1, named(X))
    assert site.upload(program=before) == 0 and not objects(s3, address)
    site.save(2, named(X, Y))
    assert site.upload() == 0
    assert stored(address) == {(1, "a"): named(X), (2, "a"): named(X, Y)}
    path = listed(address)[0]["path"]
    for words in ["verify", path], ["download", path, workspace / "got"]:
        assert subprocess.run([before, "ckpt", *words], check=False).returncode == 3
    assert not (workspace / "got").exists()


PROGRAM = """import os, pathlib, random, sys
from viaduct.torchrun import channel
save, data = pathlib.Path("out/model.pt"), random.Random(1).randbytes(8 << 20)
if "--resume" in sys.argv:
    print("found", save.read_bytes() == data)
elif os.environ["RANK"] == "0":
    save.parent.mkdir(exist_ok=True)
    save.write_bytes(data)
channel.stepped()"""


@pytest.mark.parametrize("hub", [False, True])
def test_a_run_uploads_its_save_once_and_comes_back_from_the_store(s3, workspace, hub):
    address = s3.address()
    how = {"saves": "out", "resume_args": ["--resume"], "checkpoint": {"to": [address]},
           "encryption": {"key": str(new_key(workspace / "key"))}}
    world = World(workspace / "lost", "python3", "-c", PROGRAM, hub=hub, **how)
    with counted(s3) as (variables, up, _):
        run = world.start(**variables)
        joined = [world.join(name, **variables) for name in SITES if hub]
        assert world.ends(run)["checkpoint"]["stores"][0]["verified"]
        assert not any(each.wait(200) for each in joined)
    assert 1 <= sum(up) / (8 << 20) <= 1.1
    shutil.rmtree(world.folder)
    # With the same command, the resume would not start a program that has run to its end.
    world = World(world.folder, "python3", "-u", "-c", PROGRAM, **how)
    world.completed("--resume", *(["--from", address] if hub else []))
    assert [world.output(name) for name in SITES] == ["found True\n"] * 2
    ckpt("verify", address)


def test_one_sites_copy_of_a_folder_lacks_no_other_site(s3, workspace):
    address = s3.address()
    how = {"saves": "out", "resume_args": ["--resume"]}
    World(workspace / "first", "python3", "-c", PROGRAM, checkpoint={"to": [address]},
          **how).completed()
    world = World(workspace / "second", "python3", "-u", "-c", PROGRAM, **how)
    world.completed("--from", listed(address)[0]["path"])
    assert [world.output(name) for name in SITES] == ["found True\n"] * 2
    assert "lacks site" not in world.terminal()


def test_a_resume_with_a_key_leaves_the_local_pool_but_no_plain_content(workspace):
    code = ("import os; pool = os.environ['VIADUCT_RUN'] + '/ckpt/b/.new-pool'; "
            "print(os.listdir(pool))")
    world = World(workspace, "python3", "-c", code, ranks=[1], saves="out", resume_args=[],
                  encryption={"key": str(new_key(workspace / "key"))})
    world.failed()
    pool = world.dir / "ckpt/b/.new-pool"       # of a site that is away, so no parent tidies it
    pool.mkdir(parents=True)
    for name in "rows-state-pack-0", "state-pack-0.age", "state-pack-1":
        (pool / name).write_text("{}")
    world.completed("--resume")
    assert sorted(path.name for path in pool.iterdir()) == ["rows-state-pack-0", "state-pack-0.age"]
