"""Two releases do not train together, and the refusal names the one to upgrade."""
import harness
import pytest
from releases import NEWEST, TODAY, release
from stored import write_job

RUNS = "the machine of `viaduct run`"
both_ways = pytest.mark.parametrize("is_run_older", [False, True], ids=["new run", "old run"])


class Live:
    """A run that trains at the site `home`, and that the site `edge` may join."""

    def __init__(self, workspace, is_run_older):
        builds = TODAY, release(NEWEST)
        self.own, self.other = reversed(builds) if is_run_older else builds
        self.address = f"127.0.0.1:{harness.free_ports(1)[0]}"
        self.folder = write_job(workspace / "job", export=None,
                                sites=[{"name": "home"}, {"name": "edge", "via": "join"}],
                                coordinator={"listen": self.address, "address": self.address})
        self.dir = self.folder / "run"
        self.process = self.own.start_slowly(
            "run", "job.yaml", "--dir", self.dir, "train.steps=100000",
            "checkpoint.every=1000 steps", cwd=self.folder)
        self.trains()
        self.join = ("join", self.address, "--site", "edge", "--dir", self.folder / "edge",
                     "--token", self.dir / "state/tokens/edge.token")

    def trains(self):
        step = harness.step_of(self.dir)
        harness.wait_for(lambda: harness.step_of(self.dir) > step, running=[self.process])

    def admit_edge(self):
        visitor = self.own.start(*self.join, cwd=self.folder)
        harness.wait_for(lambda: harness.events(self.dir, "site works"), running=[visitor])
        return visitor

    def refusal(self, *words, code=5):
        return " ".join(self.other.call(*words, cwd=self.folder, code=code).stderr.split())


@both_ways
def test_a_site_is_refused_with_a_token_and_with_its_folder(workspace, is_run_older):
    run = Live(workspace, is_run_older)
    advice = f"upgrade {RUNS if is_run_older else 'site edge'},"
    assert advice in run.refusal(*run.join)
    visitor = run.admit_edge()      # so the refusal has not used the token up
    run.own.call("drain", run.dir, "--site", "edge", cwd=run.folder)
    assert visitor.wait(harness.TIMEOUT_S) == 0
    assert advice in run.refusal(*run.join)
    assert is_run_older or advice in (run.dir / "log/coordinator.jsonl").read_text()
    run.trains()


@both_ways
def test_a_login_is_refused(workspace, is_run_older):
    run = Live(workspace, is_run_older)
    advice = f"upgrade {RUNS if is_run_older else 'the machine of this login'},"
    token = run.own.call("grant", run.dir, "--user", "operator", "--role", "operator",
                         cwd=run.folder).stdout.strip()
    login = "login", "--token", token, "--dir", run.folder / "login"
    assert advice in run.refusal(*login)
    run.own.call(*login, cwd=run.folder)
    assert advice in run.refusal("stop", run.folder / "login")
    run.trains()


@both_ways
def test_commands_on_the_runs_machine_work(workspace, is_run_older):
    run = Live(workspace, is_run_older)
    visitor = run.admit_edge()
    assert "does not answer" not in run.other.call("status", run.dir, cwd=run.folder).stdout
    run.other.call("drain", run.dir, "--site", "edge", cwd=run.folder)
    assert visitor.wait(harness.TIMEOUT_S) == 0
    run.other.call("stop", run.dir, cwd=run.folder)
    assert run.process.wait(harness.TIMEOUT_S) == 0
    assert harness.report(run.dir)["status"] == "stopped"


def test_a_trainer_with_the_library_of_another_release_is_refused(workspace):
    old, script = release(NEWEST), workspace / "train.sh"
    trainer = old.compile(old.tree / "tests/e2e/own_trainer.c", workspace / "trainer")
    script.write_text(f'#!/bin/sh\nLD_LIBRARY_PATH="{old.tree}" exec "{trainer}"\n')
    script.chmod(0o755)
    result = TODAY.call("run", "job.yaml", "--dir", "run", "--worker", script, "export=null",
                        cwd=write_job(workspace / "job", sites=harness.one_site(1)), code=3)
    assert "upgrade the libviaduct of a rank at site" in " ".join(result.stderr.split())
