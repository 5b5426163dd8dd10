"""The first diff of docs/manual/pytorch.md is a script before and after: both must run. Prints TAP."""
import os
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests/e2e"))
sys.path.append(str(ROOT / "tests"))
from harness import finish, report, run, test, workspace   # noqa: E402
from loop import forks   # noqa: E402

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


def python(folder, script):
    env = dict(os.environ, PYTHONPATH=f"{ROOT / 'python'}", VIADUCT_LIBRARY=str(ROOT / "libviaduct.so"), OMP_NUM_THREADS="1")
    r = subprocess.run(["python3", script], cwd=folder, env=env, capture_output=True, text=True, timeout=180)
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
    with forks.python("warm_loop") as forking, workspace() as directory:
        os.environ.update(PATH=f"{Path(forking).parent}:{os.environ['PATH']}")      # the python3 that runs the workers
        own_loop(Path(directory) / "own")
    finish()


main()
