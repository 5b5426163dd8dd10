"""Each role against each command of `viaduct models`, as users of this machine."""
import json
import os
import shutil
import subprocess

import pytest
from serve_rig import Models, exported

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can be several users")
GROUP = 4242
USERS = {"unnamed": 4000, "viewer": 4001, "operator": 4002, "promoter": 4003, "owner": 4004}
# The lowest role, and the exit code with it. 4: it then misses a server, or Python.
COMMANDS = {
    "ls": ("unnamed", 0), "show small": ("unnamed", 0), "verify": ("unnamed", 0),
    "roles": ("unnamed", 0), "open small 1": ("unnamed", 0), "sync": ("unnamed", 0),
    "serve small": ("unnamed", 4), "deploy small --out out": ("unnamed", 4),
    "register run4": ("operator", 0), "rollback small": ("operator", 0),
    "sync --repair": ("operator", 0),
    "promote small 3": ("promoter", 0), "promote small 3 --alias beta": ("promoter", 0),
    "rollout small 2": ("promoter", 4),
    "promote small 2 --force --reason why": ("owner", 0),
    "rollout small 3 --force --reason why": ("owner", 4), "grant 4009 owner": ("owner", 0),
    "replicate copy --remove": ("owner", 0), "replicate copy": ("owner", 0),
    "clone copy": ("owner", 0), "restore copy": ("owner", 0)}


@pytest.fixture
def models(program, workspace):
    """All users may write its files, so only roles can refuse them."""
    models = Models(workspace / "models")
    models.root.mkdir()
    os.chown(models.root, -1, GROUP)
    models.root.chmod(0o2775)
    runs = [exported(workspace / f"run{n}", "gguf", {"model.gguf": b"%d" % n}) for n in range(1, 5)]
    shutil.copy(program, workspace)
    subprocess.run(["chmod", "-R", "a+rX", workspace], check=True)
    for run in runs[:3]:
        models.register(run)
    for number in 1, 2:
        models("promote", "small", number)
    return models


def as_user(models, role, command):
    top = models.root.parent
    return subprocess.run([top / "viaduct", *models.words(*command.split())[1:]], cwd=top, input="",
                          user=USERS[role], group=USERS[role], extra_groups=[GROUP], check=False,
                          env={"PATH": str(top)}, capture_output=True, text=True)


@pytest.mark.parametrize("role", USERS)
def test_each_cell(models, workspace, role):
    for name in list(USERS)[1:]:
        models("grant", USERS[name], name)
    models("replicate", workspace / "copy")
    for command, (lowest, code) in COMMANDS.items():
        before, allowed = models.shown(), USERS[role] >= USERS[lowest]
        result = as_user(models, role, command)
        assert result.returncode == (code if allowed else 5), (command, result.stderr)
        if not allowed:
            after = models.shown()
            line, = after["audit"][len(before["audit"]):]
            assert (line["action"], line["uid"]) == ("deny", USERS[role])
            assert (after["aliases"], after["versions"]) == (before["aliases"], before["versions"])
            assert "needs the role" in result.stderr


def test_roles_begin_with_the_first_grant_and_can_be_taken_back(models):
    assert as_user(models, "promoter", "promote small 3").returncode == 0
    assert as_user(models, "promoter", "grant 4003 owner").returncode == 5
    for role, code in ("promoter", 0), ("viewer", 5):
        models("grant", 4003, role)
        assert as_user(models, "promoter", "promote small 1").returncode == code
    models("grant", "root", "viewer")
    assert json.loads(models("roles", "--json").stdout) == {"4003": "viewer", "root": "owner"}
    models("rollback", "small")
    models("grant", "4003", "king", code=2)
    models("grant", "4003 owner", "viewer", code=2)
