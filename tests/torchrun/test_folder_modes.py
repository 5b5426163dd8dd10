"""No file of checkpoint.folder gets a wider mode than the umask and its origin allow. No torch."""
import os
import shutil

import pytest
from torchrun.folder_drawn import content

from viaduct.torchrun.folder import unpacking
from viaduct.torchrun.folder.files import modes

FILES = {"small.pt": b"small", "large.pt": content(1, 2 << 20)}


@pytest.fixture
def umask():
    def change(mask):
        os.umask(mask)
        modes._umask.cache_clear()

    before = os.umask(0o022)
    change(0o022)
    yield change
    change(before)


def modes_in(folder):
    return {path.name: path.stat().st_mode & 0o777 for path in folder.iterdir()}


def saved(make, root_mode, file_mode):
    """Site a has written FILES, and both sites have a copy. Returns the run, and site b's copy."""
    run = make()
    run.roots[0].mkdir(root_mode)
    run.start()
    run.step()
    for name, data in FILES.items():
        run.write(0, name, data)
        (run.roots[0] / name).chmod(file_mode)
    run.barrier()
    run.step(times=2)
    run.await_copy(1)
    assert run.files() == FILES
    return run, max(run.folder.glob("run/ckpt/b/step-*"))


@pytest.mark.parametrize("mask, wanted", [(0o022, 0o644), (0o077, 0o600)])
def test_another_site_and_a_restore_keep_to_the_umask(make, umask, mask, wanted):
    umask(mask)
    run, _ = saved(make, 0o777, 0o644)
    assert modes_in(run.roots[0]) == dict.fromkeys(FILES, 0o644)
    assert modes_in(run.roots[1]) == dict.fromkeys(FILES, wanted)
    run.kill()
    shutil.rmtree(run.roots[1])
    run.start()
    assert run.files() == FILES
    assert modes_in(run.roots[1]) == dict.fromkeys(FILES, wanted)


@pytest.mark.parametrize("root_mode, file_mode, copy_mode", [
    (0o755, 0o644, 0o755), (0o700, 0o644, 0o700), (0o755, 0o600, 0o700), (0o750, 0o644, 0o750)])
def test_copies_are_as_private_as_the_folder(make, umask, root_mode, file_mode, copy_mode):
    run, copy = saved(make, root_mode, file_mode)
    run.kill()
    assert copy.stat().st_mode & 0o777 == copy_mode
    assert (copy.parent / ".new-pool").stat().st_mode & 0o077 == 0
    unpacking.run(run.folder / "unpacked", "", "out", copy)
    assert (run.folder / "unpacked").stat().st_mode & 0o777 == root_mode
    assert run.roots[1].stat().st_mode & 0o777 == root_mode
    shutil.rmtree(run.roots[1])
    run.start()
    assert run.roots[1].stat().st_mode & 0o777 == root_mode
