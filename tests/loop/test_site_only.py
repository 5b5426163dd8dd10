"""With `parallel: script`, what spans one site is named, and the run's rank is known early."""
import json
import re

import pytest
from loop import own_runs

import viaduct
from viaduct.loop.checks import callers, rank_uses


def test_each_way_to_reach_one_site_is_named(workspace):
    script = own_runs.HERE / "site_only_job.py"
    report = own_runs.completed(own_runs.write_spec(workspace, script))
    text = "\n".join(notice["text"] for notice in report["notices"])
    wanted = {str(number): line.partition("# notice: ")[2] for number, line
              in enumerate(script.read_text().splitlines(), 1) if "# notice: " in line}
    assert sorted(re.findall(r"\.py:(\d+)", text)) == sorted(wanted), text
    for number, name in wanted.items():
        assert re.search(rf"{re.escape(name)} at (\S+, )?{script.name}:{number}", text)
    assert text.count("`parallel: torchrun`") == text.count("one site") == 5


@pytest.mark.parametrize(("source", "alone", "wanted"), [
    ("n = int(os.environ['WORLD_SIZE'])\nsteps //= n", False, True),
    ("rank, n = dist.get_rank(), dist.get_world_size()\nmine = files[rank::n]", False, True),
    ("args.world_size = dist.get_world_size()", False, True),
    ("def size(): return dist.get_world_size()", False, True),
    ("batch = 64 // fabric.world_size", False, True),
    ("if dist.get_world_size() > 1:\n    dist.all_reduce(x)", True, True),
    ("if dist.get_world_size() > 1:\n    dist.all_reduce(x)", False, False),
    ("if int(os.getenv('WORLD_SIZE', 1)) > 1:\n    model = DDP(model)", True, False),
    ("r, n = 0, dist.get_world_size()\ninit_device_mesh('cpu', (n // 2,)); print(n)", True, False),
    ("accelerator = Accelerator()", True, False), ("(", True, False)])
def test_only_a_size_that_may_change_the_training_counts(source, alone, wanted):
    assert callers.size_counts(source, 1, alone) is wanted


@pytest.mark.parametrize(("source", "wanted"), [
    ("torch.manual_seed(7 + dist.get_rank())", [1]),
    ("r = int(os.environ['RANK'])\noffset = r\nset_seed(1337 + offset)", [3]),
    ("args.rank, n = utils.get_rank(), 2\nmine = files[args.rank::n]", [2]),
    ("data.shard(4, index=int(os.getenv('RANK', 0)))", [1]),
    ("if dist.get_rank() == 0:\n    torch.manual_seed(0)", []),
    ("r = dist.get_rank()\nr = viaduct.rank()\ntorch.manual_seed(r)", []),
    ("s = os.environ['VIADUCT_SITE']\nr = dist.get_rank() + first[s]\nset_seed(r)", []),
    pytest.param("r = dist.get_rank()" + " + 1" * 900, [], id="deep"),
    ("torch.manual_seed(100 * run.rank + dist.get_rank())", []),
    ("run.loader(data, sampler=DistributedSampler(data, rank=dist.get_rank()))", []),
    ("torch.manual_seed(dist.get_rank() % tensor_size)", []), ("get_rank() (", [])])
def test_only_a_rank_that_chooses_numbers_or_data_counts(source, wanted):
    assert rank_uses.lines(source) == wanted


def test_rank_and_size_are_those_of_torchrun_with_all_ranks(monkeypatch):
    assert (viaduct.rank(), viaduct.world_size()) == (0, 1)
    for name, value in {"RANK": "1", "WORLD_SIZE": "2", "VIADUCT_SITE": "b"}.items():
        monkeypatch.setenv(name, value)
    assert (viaduct.rank(), viaduct.world_size()) == (1, 2)
    monkeypatch.setenv("VIADUCT_RUN", "with lanes")
    with pytest.raises(ValueError, match="parallel: script"):
        viaduct.rank()
    monkeypatch.setenv("VIADUCT_LOOP", json.dumps({"sites": ["hub", "a", "b"], "ranks": [0, 3, 2]}))
    assert (viaduct.rank(), viaduct.world_size()) == (4, 5)
    monkeypatch.setenv("VIADUCT_PHASE", "probe")
    assert (viaduct.rank(), viaduct.world_size()) == (1, 5)


def test_only_seeds_that_follow_the_rank_in_a_site_count_as_repeated():
    assert rank_uses.repeats_seeds([[7], [7, 8], [7, 8, 9]])
    for seeds in [[7, 7], [7, 7]], [[7, 8], [9, 10]], [[7], [7]], [[None, None]] * 2, []:
        assert not rank_uses.repeats_seeds(seeds)


def test_repeated_seeds_are_found_wherever_the_script_sets_them(forked, workspace):
    (workspace / "helpers.py").write_text("import os\nplace = int(os.environ['RANK'])\n")
    (workspace / "train.py").write_text("""import torch
import helpers
import viaduct
torch.manual_seed(helpers.place)
model = torch.nn.Linear(1, 1)
run = viaduct.join(model)
for step in run.steps(1):
    model(torch.ones(1) * run.rank).backward()
    run.average()
run.leave()
""")
    spec = own_runs.write_spec(workspace, workspace / "train.py", ranks=(2, 2))
    told = {each["kind"]: each["text"] for each in own_runs.completed(spec)["notices"]}
    assert "another site repeats them" in told["rank_counts_site"]
