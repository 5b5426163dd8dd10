"""Each diff of docs/manual/earlier-interface.md and pytorch.md is a script before and after: both must run. Prints TAP."""
import importlib.util
import os
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests/e2e"))
sys.path.append(str(ROOT / "tests"))
from harness import complete, finish, report, run, skip, test, workspace   # noqa: E402
from loop import forks   # noqa: E402

PAGE = ROOT / "docs/manual/earlier-interface.md"
OWN_PAGE = ROOT / "docs/manual/pytorch.md"
MINE = '''
import torch
class Net(torch.nn.Sequential):
    def __init__(self):
        torch.manual_seed(1)
        super().__init__(torch.nn.Linear(8, 16), torch.nn.ReLU(), torch.nn.Linear(16, 4))
x = torch.randn(64, 8, generator=torch.Generator().manual_seed(1))
data = torch.utils.data.TensorDataset(x, x[:, :4].argmax(1))
'''
BEFORE = {       # what the page leaves out: imports, and objects that do not change
    "DDP": "import torch.distributed as dist\n",
    "Accelerate": "from accelerate import Accelerator\naccelerator = Accelerator(cpu=True)\nmodel = Net()\n"
                  "optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)\n",
    "Trainer": "from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments\n"
               "texts = [{'input_ids': t, 'labels': t} for t in torch.randint(16, (64, 8), generator=torch.Generator().manual_seed(1))]\n"
               "torch.manual_seed(1)\n"
               "model = GPT2LMHeadModel(GPT2Config(vocab_size=16, n_positions=8, n_embd=8, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0))\n"
               "arguments = TrainingArguments('out', max_steps=8, per_device_train_batch_size=8, report_to=[], save_strategy='no', use_cpu=True)\n"}
NEEDS = {"DDP": "torch", "Accelerate": "accelerate", "Trainer": "transformers"}


def python(folder, script, *options):
    env = dict(os.environ, PYTHONPATH=f"{ROOT / 'python'}", VIADUCT_LIBRARY=str(ROOT / "libviaduct.so"), OMP_NUM_THREADS="1")
    r = subprocess.run(["python3", *options, script], cwd=folder, env=env, capture_output=True, text=True, timeout=180)
    return "" if r.returncode == 0 else f"exit code {r.returncode}\n{r.stdout[-500:]}\n{r.stderr[-2000:]}"


def own_loop(folder):
    """The first diff and the first spec of the page of the own loop."""
    page = OWN_PAGE.read_text()
    diff, spec = (re.search(f"```{kind}\n(.*?)```", page, re.S).group(1) for kind in ("diff", "yaml"))
    folder.mkdir()
    (folder / "mine.py").write_text(MINE)
    (folder / "job.yaml").write_text(spec)
    head = "import torch\nimport torch.nn.functional as F\nfrom mine import Net, data\nmodel = Net()\n"
    for script, drop in (("old.py", "+"), ("train.py", "-")):
        (folder / script).write_text(head + "".join(f"{line[1:]}\n" for line in diff.splitlines() if line[:1] != drop))
        why = python(folder, script)
        test(f"own loop: {script} alone", not why, why)
    result = run(folder / "job.yaml", folder / "run", "export=null", timeout=180)
    found = report(folder / "run")
    # 2 epochs of 64 samples, in batches of 8 at two sites
    test("own loop: the changed script over two sites, in 8 steps and without a warning",
         (result.returncode, found.get("status"), found.get("steps"), found.get("notices", [])) == (0, "completed", 8, []), f"{result.stderr[-2000:]}\n{found}")


def main():
    page = PAGE.read_text()
    spec = re.search(r"```yaml\n(.*?)```", page, re.S).group(1)
    diffs = re.findall(r"## From an? [^\n]*(DDP|Accelerate|Trainer).*?```diff\n(.*?)```", page, re.S)
    test("the page has a script of each kind", [name for name, _ in diffs] == list(BEFORE), diffs)
    with forks.python("transformers.trainer", "transformers.models.gpt2.modeling_gpt2") as forking, workspace() as directory:
        # the python3 that runs the workers, also those of torchrun
        os.environ.update(PATH=f"{Path(forking).parent}:{os.environ['PATH']}", PYTHON_EXEC=forking)
        for name, diff in diffs:
            if not importlib.util.find_spec(NEEDS[name]):
                skip(f"{name}: the script runs", f"{NEEDS[name]} could not be installed")
                continue
            folder = Path(directory) / name
            folder.mkdir()
            (folder / "mine.py").write_text(MINE)
            head = f"import torch\nimport torch.nn.functional as F\nfrom mine import Net, data\n{BEFORE[name]}"
            for script, drop in (("old.py", "+"), ("train.py", "-")):
                lines = [line[1:] for line in diff.splitlines() if line[:1] != drop]
                (folder / script).write_text(("import viaduct\n" if drop == "-" else "") + head + "\n".join(lines) + "\n")
            (folder / "job.yaml").write_text(spec)
            launcher = ["-m", "torch.distributed.run", "--standalone"] if name == "DDP" else []
            why = python(folder, "old.py", *launcher)
            test(f"{name}: the script as it was", not why, why)
            why = python(folder, "train.py")
            test(f"{name}: the changed script alone", not why, why)
            result = run(folder / "job.yaml", folder / "run", "export=null", timeout=180)
            why = complete(folder / "run", result)
            test(f"{name}: the changed script over two sites", not why, why)
            notices = report(folder / "run").get("notices", [])
            test(f"{name}: it gets no warning", not notices, notices)
        own_loop(Path(directory) / "own")
    finish()


main()
