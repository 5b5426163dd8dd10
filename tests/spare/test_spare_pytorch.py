"""With the real PyTorch, a forked rank sees and trains the same as a fresh interpreter."""
import subprocess
import sys
from pathlib import Path

import harness
import pytest
from spare_runs import NOTE, PATIENCE_S, Job, kill

SCRIPT = """
import gc, os, random, resource, signal, sys, threading, time
import numpy.random
import torch
""" + NOTE + """
def shown(name):
    with open(f"/proc/self/{name}") as file:
        return [word for word in file.read().split("\\0") if word]

def without_paths(variables):
    own = ("VIADUCT_RUN", "VIADUCT_AGENT_SOCKET", "VIADUCT_SPARE", "MASTER_PORT",
           "TORCHELASTIC_RUN_ID")
    return {name: value for name, value in variables if name not in own}

compiler_is_loaded = "torch._dynamo.config" in sys.modules
draws = [random.random(), numpy.random.rand(), torch.rand(1, dtype=torch.float64).item()]
same = dict(
    names=sorted(globals()), file=__file__, name=__name__, argv=sys.argv, path=sys.path,
    command=shown("cmdline"), folder=os.getcwd(), flags=str(sys.flags), gc=gc.isenabled(),
    variables=without_paths(os.environ.items()),
    variables_shown=without_paths(word.split("=", 1) for word in shown("environ")),
    threads=[torch.get_num_threads(), torch.get_num_interop_threads(), threading.active_count()],
    cores=sorted(os.sched_getaffinity(0)), files=len(os.listdir("/proc/self/fd")),
    limit=resource.getrlimit(resource.RLIMIT_NOFILE), stdin=sys.stdin.read(),
    handlers=[str(signal.getsignal(n)) for n in range(1, 32)],
    blocked=list(signal.pthread_sigmask(signal.SIG_BLOCK, [])))

import viaduct.adapter
assert not viaduct.adapter.launch().phase       # a fork, too, must find the subpackage
model = torch.nn.Sequential(torch.nn.Linear(300, 300), torch.nn.Dropout(), torch.nn.Linear(300, 1))
optimizer = torch.optim.AdamW(model.parameters())
data = torch.randn(64, 300)
run = viaduct.join(model, state={"optimizer": optimizer})
same.update(joined=without_paths(os.environ.items()), putenv=repr(os.putenv),
            error=viaduct.errors.ViaductError.__name__, compiler=torch._dynamo.__spec__.origin,
            finders=[type(finder).__name__ for finder in sys.meta_path
                     # The hook's finder waits for torch, which a fork has already.
                     if not type(finder).__module__.endswith("viaduct.imports")])
note(same=same, draws=draws, forked=compiler_is_loaded, parent=os.getppid())
hold = os.path.join(os.path.dirname(__file__), f"hold-{os.environ['VIADUCT_INCARNATION']}")
loader = run.loader(data, batch_size=4)
for _ in run.epochs(2):
    for x in loader:
        while run.step == 5 and os.path.exists(hold):
            time.sleep(0.05)
        model(x).square().mean().backward()
        run.average()
        optimizer.step()
        optimizer.zero_grad()
run.leave()
"""


@pytest.fixture(scope="module")
def runs():
    """A run of fresh interpreters, and one of forks in which a rank is killed."""
    with harness.workspace() as folder:
        script, hold = Path(folder) / "train.py", Path(folder) / "hold-1"
        script.write_text(SCRIPT)
        fresh = Job(script, "fresh", 2, spare="off")
        fresh.end()
        hold.touch()
        forked = Job(script, "forked", 2)
        first = forked.notes(2)
        harness.wait_for(lambda: harness.step_of(forked.directory) >= 4, PATIENCE_S)
        agent = forked.agent()
        kill(first[1]["pid"])
        forked.end()
        yield fresh, forked, agent


def test_ranks_start_and_restart_from_one_spare(runs):
    fresh, forked, agent = runs
    notes = forked.notes(2) + forked.notes(2, incarnation=2)
    assert [(n["forked"], n["parent"]) for n in notes] == [(True, agent)] * 4
    assert not any(n["forked"] for n in fresh.notes(2))
    spare, = forked.spares()
    assert harness.has_exited(spare)
    assert "ended: signal 9" in forked.log()


def test_a_forked_script_sees_a_fresh_interpreter(runs):
    fresh, forked, _ = runs
    for wanted, got in zip(fresh.notes(2), forked.notes(2)):
        assert got["same"] == wanted["same"]


def test_unseeded_generators_differ_in_each_fork(runs):
    _, forked, _ = runs
    draws = [x for n in forked.notes(2) + forked.notes(2, incarnation=2) for x in n["draws"]]
    assert len(set(draws)) == 12


def test_the_weights_are_those_of_fresh_interpreters(runs):
    fresh, forked = (harness.report(job.directory) for job in runs[:2])
    assert fresh["status"] == forked["status"] == "completed"
    assert forked["weights_sha256"] == fresh["weights_sha256"]


def test_hugging_face_libraries_are_the_same_in_a_fork(workspace):
    script = workspace / "train.py"
    script.write_text("""
import logging, os, time, warnings
import viaduct
import accelerate, safetensors.torch, torch
from peft import LoraConfig, get_peft_model
from transformers import GPT2Config, GPT2LMHeadModel, Trainer
""" + NOTE + """
model = GPT2LMHeadModel(GPT2Config(vocab_size=16, n_embd=8, n_layer=1, n_head=2))
model = get_peft_model(model, LoraConfig(target_modules=["c_attn"], fan_in_fan_out=True))
note(same=dict(
    logits=model(torch.arange(8)[None]).logits.tolist(), filters=sorted(map(str, warnings.filters)),
    loggers=sorted(logging.root.manager.loggerDict), names=sorted(os.environ),
    processes=accelerate.PartialState(cpu=True).num_processes))
time.sleep(600)
""")
    forked, fresh = Job(script, "forked"), Job(script, "fresh", spare="off")
    assert forked.notes(1)[0]["same"] == fresh.notes(1)[0]["same"]
    assert "transformers, accelerate, peft, safetensors" in forked.log()
    assert "fresh interpreter" not in forked.output()


def test_the_loop_is_imported_ahead_and_depends_on_no_variable():
    subprocess.run([sys.executable, "-c", """
import sys, torch._dynamo
from viaduct.spare import own_code, preload
before = set(sys.modules)
read = preload.run_checked("from viaduct.spare import own_code; own_code.import_loop()",
                    preload.open_files())
assert not read, read
homes = {name.partition(".")[0] for name in set(sys.modules) - before}
assert "torch" not in homes, set(sys.modules) - before
package, run = sys.modules["viaduct"], sys.modules["viaduct.loop.run"]
own_code.forget_package()
from viaduct.loop.checkpoint.seals import ViaductError
again = sys.modules["viaduct"]
assert again is not package and again.loop.run is run and again.ViaductError is ViaductError
"""], check=True, env=harness.environment(PYTHONPATH=str(harness.ROOT / "python")))
