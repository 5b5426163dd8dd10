"""No test file is forgotten, and .ci/run is red whenever one of its tiers is."""
import fnmatch
import os
import shutil
import subprocess

import pytest


@pytest.fixture(scope="module")
def tiers(root):
    listed = subprocess.check_output(["make", "-s", "test-list"], cwd=root, text=True)
    return [tuple(line.split()) for line in listed.splitlines() if line.startswith("test")]


def test_each_program_is_in_one_tier(tiers):
    programs = [program for _, program in tiers]
    assert len(programs) == len(set(programs))
    assert ("test-ci", "tests/oracle/parity.sh") in tiers


def test_a_newcomer_sees_kills_in_all_three_modes(tiers):
    for program in ("e2e/kills.sh", "loop/test_own_loop.py", "torchrun/test_life.py"):
        assert ("test", f"tests/{program}") in tiers


@pytest.mark.parametrize("pattern", [
    "tests/sim/*", "build/release/tests/sim/*", "tests/compat/*", "tests/torchrun/*",
    "tests/e2e/test_access.py", "tests/e2e/test_secrets.py", "tests/loop/test_encrypted_*",
    "tests/serve/test_registry_roles.py"])
def test_ci_has_the_simulator_the_promises_the_guards_and_the_unchanged_program(tiers, pattern):
    found = {tier for tier, program in tiers if fnmatch.fnmatch(program, pattern)}
    assert found and "test-all" not in found


def test_ci_has_a_program_of_each_folder(tiers):
    def folders(*names):
        return {os.path.dirname(program[program.index("tests/"):])
                for tier, program in tiers if tier in names}

    assert folders("test-all") - folders("test", "test-ci") == set()


def test_each_pattern_of_the_tiers_names_a_program(root, tiers):
    show = "show: ; @echo $(QUICK) $(LATER)"
    patterns = subprocess.check_output(["make", "-s", f"--eval={show}", "show"], cwd=root).split()
    programs = [program for _, program in tiers]
    assert patterns
    assert [pattern for pattern in patterns
            if not fnmatch.filter(programs, pattern.decode().replace("%", "*"))] == []


def test_each_compiled_test_is_in_a_tier(root, tiers):
    programs = {program.removesuffix(".fake") for _, program in tiers}
    sources = [path.relative_to(root) for path in (root / "tests").rglob("*_test.c*")]
    assert sources
    assert [s for s in sources if f"build/release/{s.with_suffix('')}" not in programs] == []


def test_each_python_file_of_the_old_harness_is_used(root):
    """The tiers find scripts and pytest files. Any other Python file needs a caller."""
    for path in [*root.glob("tests/e2e/*.py"), *root.glob("tests/oracle/*.py")]:
        if not path.name.startswith("test_"):
            users = subprocess.run(
                ["grep", "-rlE", "--exclude-dir=__pycache__", f"--exclude={path.name}",
                 rf"\b{path.stem}\.py|(from|import) {path.stem}\b", "tests", "bench"],
                cwd=root, capture_output=True, text=True, check=False)
            assert users.stdout, f"nothing runs or imports {path}"


@pytest.mark.parametrize("table", ["costs.txt", "skips.txt"])
def test_each_row_names_a_program(root, tiers, table):
    programs = [program for _, program in tiers]
    for line in (root / "tests" / table).read_text().splitlines():
        glob = line.split("|")[0].strip()
        assert not glob or glob.startswith("#") or fnmatch.filter(programs, glob), line


def planned(root, *goals):
    """The words of the commands before the one call of the runner, and that call's arguments."""
    plan = subprocess.check_output(["make", "-n", "MAKE=true", *goals], cwd=root, text=True)
    before, after = plan.replace("\\\n", "").split("tests/run.sh")
    return before.split(), after.splitlines()[0].split()


@pytest.mark.parametrize("goals", [["test"], ["test-ci"], ["test-all"],
                                   ["test", "test-ci", "test-all"]], ids=" ".join)
def test_the_chosen_tiers_run_in_one_pool(root, tiers, goals):
    before, words = planned(root, *goals)
    programs = [word for word in words if not word.startswith("--")]
    assert programs == sorted(program for tier, program in tiers if tier in goals)
    assert ("lint-when-installed" in before) == ("test-ci" in goals)
    assert ("--continue" in words) == ("test-all" in goals)
    for target in ("all-packages", "all-tools", "test-programs", "asan-builds", "tsan-builds"):
        assert (target in before) == (goals != ["test"])
    assert ("--update-costs" in words) == (goals != ["test"])


@pytest.fixture(scope="module")
def suites(root):
    return listed_suites(root)


def listed_suites(root, *words):
    listed = subprocess.check_output(["make", "-s", "check-list", *words], cwd=root, text=True)
    return [tuple(line.split()) for line in listed.splitlines() if line.startswith("check")]


def test_each_program_is_in_one_suite(root, tiers, suites):
    pieces = [piece for _, piece in suites]
    assert len(pieces) == len(set(pieces))
    programs = {piece.split("::")[0] for piece in pieces}
    assert not {piece.split("::")[0] for piece in pieces if "::" in piece} & set(pieces)
    found = {str(path.relative_to(root)) for pattern in ("long/test_*.py", "cluster/test_*.py")
             for path in (root / "tests").glob(pattern)}
    found |= {program for _, program in tiers if program.startswith("build/release/tests/unit/")
              or program.startswith("tests/")}
    assert found - programs == set()
    parts = {path.name for path in root.glob("tests/long/*.sh")
             if str(path.relative_to(root)) not in programs}
    assert parts == {"chroot_base.sh", "emulated.sh", "service_check.sh"}
    assert all(os.access(root / name, os.X_OK) for name in programs if name.endswith(".sh"))


def test_the_release_has_the_unchanged_program_the_cluster_and_new_long_tests(root, tiers, suites):
    for pattern in ("tests/long/test_world_*", "tests/long/test_public_programs.py::*",
                    "tests/long/test_torch_versions.py", "tests/long/test_folder_losses.py"):
        assert {suite for suite, name in suites if fnmatch.fnmatch(name, pattern)} == {
            "check-release"}
    assert not fnmatch.filter([program for _, program in tiers], "tests/cluster/test_guest*")
    new = ["tests/long/test_new.py", "tests/cluster/test_guest_new.py"]
    assert [row for row in listed_suites(root, f"LONG_TESTS={new[0]}", f"GUEST_TESTS={new[1]}")
            if row[1] in new] == [("check-release", name) for name in sorted(new)]


def test_each_pattern_and_each_row_of_the_suites_names_a_program(root, suites):
    """A failure in the row of a program that was renamed or cut anew would count no more."""
    show = "show: ; @echo $(PLATFORMS) $(SOAK) $(OTHER_MODES) $(AROUND_A_RUN)"
    patterns = subprocess.check_output(["make", "-s", f"--eval={show}", "show"], cwd=root,
                                       text=True)
    rows = [line.split()[0] for line in (root / "tests/checked.txt").read_text().splitlines()
            if not line.startswith("#")]
    assert patterns.split() and rows
    assert [pattern for pattern in (*patterns.split(), *rows)
            if not fnmatch.filter([name for _, name in suites], pattern.replace("%", "*"))] == []


def test_the_pieces_of_the_campaign_have_each_seed_once(suites):
    ends = {}
    for _, name in suites:
        if "sim_campaign.sh" in name:
            kind, first, last = name.split("::")[1].split("-")
            assert int(first) == ends.get(kind, 0) + 1
            ends[kind] = int(last)
    assert (len(ends), sum(ends.values())) == (7, 700_000)


@pytest.mark.parametrize("goal", ["release", "platforms", "soak", "rest", "all"])
def test_a_suite_runs_its_programs_in_their_full_form(root, suites, goal):
    before, words = planned(root, f"check-{goal}", "SLICE_MINUTES=7")
    assert [word for word in words if not word.startswith("--")] == sorted(
        name for suite, name in suites if goal in ("all", suite.removeprefix("check-")))
    assert "--record" in words and ("--no-skips" in words) == (goal == "release")
    minutes = "" if goal in ("release", "all") else "7"
    assert {"TEST_FULL=1", f"SLICE_MINUTES='{minutes}';", f"SUITE=check-{goal}"} <= set(before)


@pytest.mark.parametrize("goal", ["release", "rest", "all"])
def test_a_suite_builds_only_its_units_and_does_not_lint(root, goal):
    plan = subprocess.check_output(
        ["make", "-n", "MAKE=true", "test-prepare", "LINT=", f"SUITE=check-{goal}"], cwd=root)
    assert (b"build/tsan/tests/unit/ckpt/crash_test" in plan) == (goal != "release")
    assert b"lint-when" not in plan and b"all-packages" in plan


def test_lint_holds_the_release_to_its_budget(root):
    assert "lint-suites" in subprocess.check_output(
        ["grep", "^lint:", "tests/tests.mk"], cwd=root, text=True).split()
    done = subprocess.run(["make", "-s", "lint-suites", "RELEASE_TEST_MINUTES=1"], cwd=root,
                          capture_output=True, text=True, check=False)
    assert done.returncode != 0 and "may take 1;" in done.stderr


GOOD = 'echo "2 passed, 0 failed, 1 skipped"'


@pytest.mark.parametrize("tier", ["test", "test-ci"])
@pytest.mark.parametrize("recipe, closing", [
    (GOOD, "4 passed, 0 failed, 2 skipped"),
    ('echo "1 passed, 2 failed, 0 skipped"; false', "3 passed, 2 failed, 1 skipped"),
    ("echo lint: ruff failed; false", "2 passed, 1 failed, 1 skipped"),
    ("true", "2 passed, 1 failed, 1 skipped"),
    (f"{GOOD}; false", "4 passed, 1 failed, 2 skipped"),
], ids=["green", "failed test", "failed lint", "no test ran", "failure after the tests"])
def test_ci_runs_both_tiers_in_strict_mode(root, tmp_path, tier, recipe, closing):
    shutil.copytree(root / ".ci", tmp_path / ".ci")
    strict = '@[ "$$CI $$VIADUCT_TEST_SEED" = "true 1" ]'
    (tmp_path / "Makefile").write_text("".join(
        f"{name}:\n\t{strict}\n\t@{recipe if name == tier else GOOD}\n"
        for name in ("test", "test-ci")))
    done = subprocess.run([tmp_path / ".ci/run"], capture_output=True, text=True, check=False,
                          env={"PATH": os.environ["PATH"], "VIADUCT_TEST_SEED": "fresh"})
    assert done.stdout.splitlines()[-1] == closing
    assert (done.returncode == 0) == (", 0 failed" in closing)


def test_failed_install_is_a_failure(root, tmp_path):
    for name in ("pins.sh", "constraints.txt", "oracle/venv.sh", "oracle/scripts.sh"):
        (tmp_path / "tests" / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(root / "tests" / name, tmp_path / "tests" / name)
    env = {**os.environ, "CI": "", "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(tmp_path),
           "TEST_RESULTS": str(tmp_path / "results.jsonl")}
    done = subprocess.run([root / "tests/run.sh", tmp_path / "tests/oracle/scripts.sh"], env=env,
                          capture_output=True, text=True, check=False)
    assert "No matching distribution" in done.stdout or "ResolutionImpossible" in done.stdout
    assert (done.returncode, done.stdout.splitlines()[-1]) == (1, "0 passed, 1 failed, 0 skipped")
    assert not list(tmp_path.glob("build/venv-oracle/complete-*"))
