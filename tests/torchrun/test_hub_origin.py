"""A new run with a hub starts from a checkpoint that one site has. The program has no torch."""
import json

import harness
from torchrun.test_life import Living


def start(world, *words):
    return world.start(*words), world.join("a"), world.join("b")


def test_a_new_run_starts_from_the_copy_of_a_site(workspace):
    for name in "first", "second":
        (workspace / name).mkdir()
    first = Living(workspace / "first", [12], ranks=[2])
    run = first.start()
    first.at(12, 0)
    first.copied(10, 1)
    first.viaduct("stop", first.dir)
    first.ends(run, status="stopped")

    world = Living(workspace / "second", hub=True)
    refused = harness.viaduct("run", world.spec, "--dir", world.dir, "--from", "s3://bucket/run")
    assert refused.returncode == 2 and "ckpt download s3://bucket/run DIR" in refused.stderr
    run, *joins = start(world, "--from", "earlier")
    error = world.ends(run, 3, "failed")["error"]
    assert "at site b, " in error and "earlier has no checkpoint" in error
    assert "after step" not in world.output("a") + world.output("b")
    world.wait_for(lambda: all(each.poll() is not None for each in joins))

    first.dir.rename(world.site("b") / "earlier")
    before = {path: path.read_bytes() for path in world.site("b").glob("earlier/ckpt/*/*/*")}
    run, *joins = start(world, "--resume")
    assert world.ends(run)["steps"] == 20 and [each.wait() for each in joins] == [0, 0]
    assert all(f"rank {rank} of 2 after step 10" in world.output(site)
               for rank, site in enumerate("ab"))
    assert json.loads((world.site("a") / "out/save.json").read_text()) == [20, 3 * 210]
    assert before and all(path.read_bytes() == data for path, data in before.items())
