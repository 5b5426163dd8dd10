"""The runner as `make test` uses it. tests/run_test.sh covers programs that die or hang."""
import json
import os
import subprocess
import sys
import textwrap

import pytest


@pytest.fixture
def run(root, tmp_path):
    """Writes the programs and runs them. Returns the process and the recorded programs."""
    def run(programs, **env):
        for name, text in programs.items():
            shell = "" if name.endswith(".py") else "#!/bin/sh\n"
            (tmp_path / name).write_text(shell + textwrap.dedent(text))
            (tmp_path / name).chmod(0o755)
        results = tmp_path / "results.jsonl"
        results.write_text("")
        env = {**os.environ, "CI": "", "VIADUCT_TEST_SEED": "", "TEST_RESULTS": str(results), **env}
        done = subprocess.run([root / "tests/run.sh", *(f"./{name}" for name in programs)],
                              cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
        records = map(json.loads, results.read_text().splitlines())
        return done, [record for record in records if "tests" in record]
    return run


def verdict(done):
    return done.returncode, done.stdout.splitlines()[-1]


def test_counts_each_pytest_test_once(run):
    done, [record] = run({"test_mixed.py": """
        import pytest
        @pytest.fixture
        def bad_teardown():
            yield
            raise OSError
        @pytest.mark.parametrize("n", [1, 2])
        def test_number(n):
            print("ok 9 - printed by the test")
            assert n == 1, "the message"
        def test_teardown(bad_teardown): pass
        def test_skip(): pytest.skip("no moon")
        @pytest.mark.xfail
        def test_xfail(): assert False
        """})
    assert verdict(done) == (1, "1 passed, 2 failed, 2 skipped")
    assert "the message" in done.stdout
    assert [(test["name"], test["status"], test["reason"]) for test in record["tests"]] == [
        ("test_number[1]", "passed", ""), ("test_number[2]", "failed", ""),
        ("test_teardown", "failed", ""), ("test_skip", "skipped", "no moon"),
        ("test_xfail", "skipped", "xfail")]


@pytest.mark.parametrize("text", ["", "import not_there", "import os\ndef test_a(): os._exit(0)"],
                         ids=["empty", "import error", "early exit"])
def test_pytest_file_that_tests_nothing_fails(run, text):
    done, _ = run({"test_nothing.py": text})
    assert verdict(done) == (1, "0 passed, 1 failed, 0 skipped")


SKIPS = {
    "tap": "echo 'ok 1 - a # SKIP no moon'; echo 1..1",
    "nameless": "echo 'ok 1 # SKIP no moon'; echo 1..1",
    "cmocka": "echo 1..1; echo '# skipped: no moon' >&2; echo 'not ok 1 # SKIP a'",
    "test_skip.py": "import pytest\ndef test_a(): pytest.skip('no moon')",
}


@pytest.mark.parametrize("ci, expected", [("", (0, "0 passed, 0 failed, 4 skipped")),
                                          ("true", (1, "0 passed, 4 failed, 0 skipped"))])
def test_skip_is_visible_and_fails_only_in_ci(run, ci, expected):
    done, records = run(SKIPS, CI=ci)
    assert verdict(done) == expected
    assert [record["tests"][0]["reason"] for record in records] == ["no moon"] * 4
    assert "no moon" in done.stdout


def test_failure_is_not_retried(run, tmp_path):
    done, _ = run({"flaky": "echo >>starts; echo 'not ok 1 - a # SKIP is only text'; echo 1..1"})
    assert verdict(done) == (1, "0 passed, 1 failed, 0 skipped")
    assert (tmp_path / "starts").read_text() == "\n"


def test_records_wall_and_cpu_time(run):
    _, [record] = run({"timed": """
        sleep 0.5; echo 'ok 1 - waits'
        python3 -c 'import time\nwhile time.process_time() < 0.5: pass'; echo 'ok 2 - works'
        sleep 2; echo 1..2"""})
    waits, works = record["tests"]
    assert (waits["name"], works["name"]) == ("waits", "works")
    assert waits["wall_s"] >= 0.5 and record["wall_s"] >= 1 and record["cpu_s"] >= 0.5
    assert waits["cpu_s"] + works["cpu_s"] >= 0.45


def test_seed_is_fixed_unless_a_fresh_one_is_asked_for(run):
    def seed(**env):
        done, [record] = run({"seed": 'echo "ok 1 - $VIADUCT_TEST_SEED"; echo 1..1'}, **env)
        return record["tests"][0]["name"], done.stdout

    assert seed()[0] == "1"
    assert seed(VIADUCT_TEST_SEED="77")[0] == "77"
    fresh, printed = seed(VIADUCT_TEST_SEED="fresh")
    assert int(fresh) > 1 and f"VIADUCT_TEST_SEED={fresh}\n" in printed
    done, records = run({"seed": "true"}, VIADUCT_TEST_SEED="frsh")
    assert done.returncode == 1 and "'frsh'" in done.stderr and not records


def test_comparison_finds_lost_tests(run, root, tmp_path):
    def record(file, *lines):
        run({"names": "".join(f"echo '{line}'\n" for line in lines) + f"echo 1..{len(lines)}"})
        return (tmp_path / "results.jsonl").rename(tmp_path / file)

    def compare(before, after):
        done = subprocess.run([sys.executable, root / "tests/runner/compare.py", "--before", before,
                               "--after", after], capture_output=True, text=True, check=False)
        return done.returncode, done.stdout.splitlines()

    before = record("before", "ok - 1 rank", "ok - 2 rank", "ok - in /tmp/a, 0.5 s", "ok - tool")
    after = record("after", "ok - 2 rank", "ok - in /tmp/b, 12 s", "ok - tool # SKIP no", "ok - x")
    assert compare(before, before) == (0, ["4 same, 0 with other numbers or paths, 0 lost, 0 new"])
    assert compare(before, after) == (1, ["lost: ./names: 1 rank", "lost: ./names: tool",
                                          "1 same, 1 with other numbers or paths, 2 lost, 1 new"])


def test_pool_fills_the_cores_with_the_longest_programs_first(root, monkeypatch):
    monkeypatch.syspath_prepend(root / "tests/runner")
    from costs import Cost
    from pool import Entry, Pool

    costs = {"short": Cost(1, 1), "waits": Cost(0.1, 50), "long": Cost(1.5, 90), "mid": Cost(1, 9)}
    entries = {name: Entry(name, cost) for name, cost in costs.items()}
    pool = Pool([Entry("alone", Cost(0.1, 999), alone=True), *entries.values()], cores=2)

    def begun(*ended):
        for name in ended:
            pool.release(entries[name])
        return [entry.program for entry in iter(pool.take, None)]

    assert begun() == ["long", "waits"]
    assert begun("long") == ["mid"]
    assert begun("mid") == ["short"]
    assert begun("short") == []
    assert begun("waits") == ["alone"]


def test_short_programs_do_not_overtake_a_wide_one(root, monkeypatch):
    monkeypatch.syspath_prepend(root / "tests/runner")
    from costs import Cost
    from pool import Entry, Pool

    pool = Pool([Entry("long", Cost(1, 99)), Entry("wide", Cost(1.5, 50)),
                 Entry("short", Cost(1, 1))], cores=2)
    assert [entry.program for entry in iter(pool.take, None)] == ["long", "wide"]


def test_an_idle_core_gets_one_more_program(root, monkeypatch):
    monkeypatch.syspath_prepend(root / "tests/runner")
    from costs import Cost
    from pool import Entry, Pool

    pool = Pool([Entry("alone", Cost(1, 1), alone=True),
                 *(Entry(f"{s} s", Cost(1, s)) for s in (2, 3, 4, 5))], cores=2)
    assert [entry.program for entry in iter(pool.take, None)] == ["5 s", "4 s"]
    assert [entry.program for entry in iter(pool.take_extra, None)] == ["2 s"]


def test_a_failure_is_visible_while_its_program_runs(run):
    done, _ = run({"slow": """
        echo 'not ok 1 - early'
        until grep -q '"failing": "early"' results.jsonl; do sleep 0.05; done
        echo 'ok 2 - late'; echo 1..2"""}, TEST_TIMEOUT_S="60")
    assert done.stdout.count("FAILING ./slow: early\n") == 1
    assert verdict(done) == (1, "1 passed, 1 failed, 0 skipped")


def test_the_parts_together_run_each_program_once(run):
    programs = {name: 'echo "ok 1 - part [$TEST_PART]"; echo 1..1' for name in "abcde"}
    parts = [run(programs, TEST_PART=f"{number}/3")[1] for number in (1, 2, 3)]
    assert [len(records) for records in parts] == [2, 2, 1]
    records = [record for records in parts for record in records]
    assert sorted(record["program"] for record in records) == [f"./{name}" for name in programs]
    assert {record["tests"][0]["name"] for record in records} == {"part []"}
    assert verdict(run(programs, TEST_PART="9/9")[0]) == (0, "0 passed, 0 failed, 0 skipped")


@pytest.mark.parametrize("part", ["0/2", "3/2", "2", "1/0", "a/b", "1/2/3", "1/99999999"])
def test_a_part_that_does_not_exist_is_refused(run, part):
    done, records = run({"a": "true"}, TEST_PART=part)
    assert done.returncode == 1 and f"'{part}'" in done.stderr and not records


def test_parts_cost_the_same_whatever_the_order_of_the_programs(root, monkeypatch):
    monkeypatch.syspath_prepend(root / "tests/runner")
    from costs import Cost
    from pool import Entry, split

    entries = [Entry("wide", Cost(2, 30)), Entry("waits", Cost(0.2, 100)),
               *(Entry(name, Cost(1, 20)) for name in "ab")]
    for order in (entries, entries[::-1]):
        assert [[entry.program for entry in part] for part in split(order, 2)] == [
            ["wide"], ["a", "b", "waits"]]
