"""Real calls order the files of real ranks, and real readers wait for them."""
import os
import re
import time
from pathlib import Path

import harness
import pytest
from torchrun.folder_sites import files_in
from torchrun.runs import World

SCRIPTS = Path(__file__).parent / "scripts"


@pytest.mark.parametrize("number", range(4 if harness.FULL else 1))
def test_each_ordered_read_equals_that_of_one_shared_disk(workspace, forked, number):
    seed, turns = f"{os.environ.get('VIADUCT_TEST_SEED', 1)}-{number}", 2 + harness.FULL
    world = World(workspace, SCRIPTS / "drawn_files.py", seed, turns, ranks=(1, 2, 1), saves="out",
                  resume_args=[])
    world.completed()
    assert re.findall(r"begins at (\d+)", world.output("a")) == list(map(str, range(turns))), (
        world.story())
    assert not any("WRONG" in path.read_text() for path in world.dir.glob("log/worker-*.out"))
    assert len({str(sorted(files_in(world.site(name) / "out").items())) for name in "abc"}) == 1
    assert not world.notices("folder_waits") and not world.notices("folder_differs")


def test_the_run_shows_the_file_for_which_a_rank_waits_and_no_group_times_out(workspace, forked):
    world = World(workspace, SCRIPTS / "reads_late.py", ranks=(1, 2), saves="out",
                  resume_args=[])
    python, gate = workspace / "bin/python3", workspace / "gate"
    before, _, last = python.read_text().rstrip().rpartition("\n")
    held = f'{SCRIPTS / "held_parent.py"} {gate} "$@"'
    python.write_text("\n".join([before, "" if world.forking else "shift 2",
                                 re.sub(r'(-m "\$parent" )?"\$@"$', held, last)]))
    process = world.start()
    world.wait_for(lambda: "sees ['best.pt'] 4 MB" in world.output("b", 1))
    world.wait_for(lambda: "waits for best.pt" in harness.viaduct("status", world.dir).stdout)
    time.sleep(5)       # beyond the group's timeout
    gate.touch()
    world.ends(process)
    assert "has outlasted the timeout: True" in world.output("b", 1) and not world.notices()
