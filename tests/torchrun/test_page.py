"""An open report.html follows the run, and leads with its state. In Chromium, without torch."""
import json
import os
import re
import signal
import time

import browser
import harness
import page
import pytest
from torchrun.test_life import Living

SECRET = "zq81zq82zq83zq84"
LOGS = """from viaduct.torchrun.sight import pipe
pipe.write({{"loss": {loss}, "lr": 0.001 * {loss}, "viaduct.steps": 20}})
print("key", os.environ["MY_TOKEN"], "</script><b>", "loss {loss}")"""
WAITS = """from viaduct.torchrun.step_times import link_clock
with link_clock.waiting(): time.sleep(0.5)"""
STATE = """(() => { const text = (name) => document.querySelector(name)?.innerText || '';
  return !document.documentElement?.dataset.readyMs ? null : { pill: text('.pill'),
    lead: text('#lead').replace(/\\s+/g, ' '), output: text('.output'), all: text('#page'),
    notices: text('[aria-label=Notices]'), open: document.querySelectorAll('details[open]').length,
    titles: [...document.querySelectorAll('h3')].map((x) => x.textContent), y: scrollY }; })()"""


@pytest.fixture(scope="module")
def chromium():
    with browser.Browser(browser.find()) as opened:
        yield opened


def shows(chromium, part, pattern):
    """Waits until that part of the open page matches, and returns all parts."""
    seen = {}

    def has_words():
        try:
            seen.update(chromium.value(STATE) or {})
        except RuntimeError:        # it is between two versions
            return False
        return re.search(pattern, str(seen.get(part, "")))
    harness.wait_for(has_words, every=0.2, story=lambda: str(seen))
    return seen


def test_an_open_page_follows_the_run(workspace, chromium):
    world = Living(workspace, [7, 13], worker={"env": {"MY_TOKEN": SECRET}})
    world.order(2, 0, WAITS)
    world.order(6, 0, LOGS.format(loss=2.5))
    world.order(12, 0, LOGS.format(loss=1.5))
    run, path = world.start(), world.dir / "report.html"
    ranks = world.at(7, 0)
    world.wait_for(path.exists)
    chromium.open(path, height=500)
    seen = shows(chromium, "lead", (
        r"Loss 2.500 as of step [67] Progress 35 % step 7 of 20 Time left .* "
        r"Newest copy .* old step 5, at a, b Idle a [1-9]\d* % b 0 %"))
    assert "key [MY_TOKEN]****** </script><b> loss 2.5" in seen["output"]
    assert "Learning rate" in seen["titles"] and not seen["notices"]
    assert SECRET not in path.read_text()

    chromium.value("[...document.querySelectorAll('button, summary')].filter("
                   "(x) => /^(b.0|As numbers)$/.test(x.textContent)).forEach((x) => x.click());"
                   "scrollTo(0, 40)")
    opened = chromium.value(STATE)["open"]
    os.kill(ranks[1][0], signal.SIGKILL)
    world.at(7, 1)
    world.wait_for(lambda: "running  step 7/" in harness.viaduct("status", world.dir).stdout)
    world.release(7)
    seen = shows(chromium, "lead", "Loss 1.500 .* step 13 of 20 Time left .* until about")
    assert seen["notices"] == "1 notice that no longer holds" and "1 restart" in seen["all"]
    assert seen["open"] == opened and "start 1: rank 1" in seen["output"]
    assert seen["y"] == 40

    world.release(13)
    assert [each.get("resolved") for each in world.ends(run)["notices"]] == [True]
    seen = shows(chromium, "pill", "Completed")
    assert "100 % step 20 of 20" in seen["lead"] and not chromium.complaints
    assert not re.search("(?i)ledger|shard", seen["all"] + chromium.value(
        "document.getElementById('page').innerHTML") + world.terminal().rpartition("world: ")[2])
    assert re.search(r"Steps that count(.|\n)*\na\s.* %\nb\s.* %", seen["all"])
    colours = chromium.value("[...document.querySelectorAll('.bar i')].map("
                             "(x) => getComputedStyle(x).backgroundColor)")
    assert "Waiting for b" in seen["all"] and len({*colours[:3]}) == 3
    assert not chromium.value(page.EMPTY)
    for dark, width in (False, 1200), (True, 390):
        chromium.open(path, dark=dark, width=width)
        assert not chromium.value(page.CONTRAST) and chromium.value(page.WIDER) <= 0


@pytest.mark.full
def test_the_time_left_goes_by_the_steps_since_the_restart(workspace):
    pause = f'[ $TORCHELASTIC_RESTART_COUNT = 0 ] || sleep 10; touch {workspace}/began$RANK; "$@"'
    world = Living(workspace, [7, 8, 13], script=pause)
    world.order(2, 0, LOGS.format(loss=2.5).rpartition("\n")[0])
    run = world.start()
    ranks = world.at(7, 0)
    world.copied(5)
    os.kill(ranks[1][0], signal.SIGKILL)
    world.at(7, 1)

    def shown(step):
        found = re.search(rf'"step":{step},"steps":20,[^<]*?"eta_seconds":([\d.e-]+)',
                          (world.dir / "report.html").read_text())
        return found and [float(found[1])]
    world.release(7)
    world.wait_for(lambda: "step 8/" in harness.viaduct("status", world.dir).stdout)
    world.release(8)
    (left_s,) = world.wait_for(lambda: shown(13))
    # On any machine: at least five steps were timed, all since the program has begun again.
    assert 0 <= left_s <= 7 / 5 * (time.time() - (workspace / "began0").stat().st_mtime)
    world.release(13)
    world.ends(run)


def test_the_page_of_a_killed_run_says_so_and_outlasts_its_file(tmp_path, chromium):
    (tmp_path / "state").mkdir()
    (tmp_path / "state/job").write_text("0123456789abcdef\n")
    report = tmp_path / "report.json"

    def write(status):
        report.write_text(json.dumps({
            "name": "old", "status": status, "steps": 3, "planned_steps": 9,
            "samples_counted": False, "world": {"sites": [{"name": "a", "ranks": 1}], "ranks": 1}}))
        os.utime(report, (time.time() - 3600,) * 2)
        assert harness.viaduct("report", tmp_path).returncode == 0
    write("running")
    chromium.open(tmp_path / "report.html")
    assert "No news from the run" in shows(chromium, "pill", "No news")["lead"]
    (tmp_path / "report.html").unlink()
    harness.wait_for(lambda: chromium.value("!!document.querySelector('iframe')"))
    write("stopped")
    assert "No news" not in shows(chromium, "pill", "Stopped")["all"]


def test_stopping_and_new_notices_come_first(workspace, chromium):
    world = Living(workspace, [])
    report = world.completed()
    report["notices"] = [{"kind": kind, "step": step, "site": None, "text": f"<{kind}>"}
                         for step, kind in enumerate(["sharded", "weights_differ", "overhead"])]
    report["notices"][1]["effect"] = "accepted"
    (world.dir / "report.json").write_text(json.dumps(report))
    harness.viaduct("report", world.dir)
    chromium.open(world.dir / "report.html", height=500)
    assert re.findall(r"<(\w+)>", shows(chromium, "notices", "Accepted by the spec. <")[
        "notices"]) == ["weights_differ", "overhead", "sharded"]
