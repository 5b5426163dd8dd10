"""The decisions of a parent, and its channel."""
import contextlib
import itertools
import random
import signal

import pytest

from viaduct.common.messages.mail import WorldLost
from viaduct.common.messages.place import Site
from viaduct.torchrun import channel
from viaduct.torchrun.parent import agreement, verdicts
from viaduct.torchrun.parent.agreement import DONE, MEETS, RESTORES, RUNS, Note, Past, Start
from viaduct.torchrun.parent.requests import Requests

NAMES = "hub", "a", "b"
TRACEBACK = "[rank1]: Traceback (most recent call last):\n[rank1]:   File x\n[rank1]: "


@pytest.mark.parametrize("stale", list(itertools.product([None, MEETS, RESTORES, RUNS], repeat=2)))
def test_sites_agree_on_one_start_whatever_dead_launches_have_left_in_the_open_round(stale):
    mine = {1: Note(2, 11, 2, 1), 2: Note(7, 12, 1, 1, now=Past(1, 9))}
    left = {site: Note(1, site, 1, 1, stage, now=Past(1, 8))
            for site, stage in zip(mine, stale) if stage is not None}
    notes = {**mine, **left}
    for _ in range(3):
        mine = notes = {site: agreement.answer(note, site, notes) for site, note in mine.items()}
        starts = {agreement.start_of(notes, NAMES, site, mine[site].launch) for site in mine}
        if starts != {None}:
            break
    (start,) = starts
    assert (start.sites, start.before) == ((Site("a", 1, 2), Site("b", 2, 1)), Past(1, 9))
    later = {site: note._replace(stage=RUNS, now=Past(2, 50)) for site, note in notes.items()}
    assert agreement.start_of(later, NAMES, 1, 2) == start
    assert agreement.start_of(later, NAMES, 1, 3) is None
    assert agreement.start_of({1: later[1]}, NAMES, 1, 2).number != start.number
    assert agreement.last_copy(later) is None
    assert agreement.last_copy({**later, 2: later[2]._replace(stage=DONE)}) == 0


def test_sites_that_disagree_about_saving_connections_are_refused():
    def start(stage, *lines):
        notes = {site: Note(1, site, 1, 1, stage, lines=n) for site, n in enumerate(lines, 1)}
        return agreement.start_of(notes, NAMES, 1, 1)

    assert start(RESTORES, None, None) and start(RESTORES, 0, 3)
    assert start(MEETS, 0, None) is None        # that may be the note of a dead launch
    for lines, names in ((0, None), "a and b"), ((None, 3), "b and a"):
        with pytest.raises(channel.Refused, match=f"sites {names} disagree"):
            start(RESTORES, *lines)


def test_a_damaged_note_is_a_value_error_or_a_sound_note(seed):
    most = agreement.COUNT_MAX - 1
    note = Note(most, most, 9, 3, DONE, most, Past(*[most] * 4), Past(*[most] * 4))
    data, dice = agreement.encode(note), random.Random(seed)
    assert len(data) == agreement.NOTE_BYTES and agreement.decode(data) == note
    for bad in b"", b"{}", b"[]", b"[" * 512, b"\xff", agreement.encode(note._replace(ranks=0)):
        with pytest.raises(ValueError):
            agreement.decode(bad)
    for _ in range(3000):
        damaged = bytearray(data)
        damaged[dice.randrange(200)] = dice.choice(b'[]{}",-.e09 \0')
        with contextlib.suppress(ValueError):
            read = agreement.decode(bytes(damaged))
            assert all(type(n) is int and n >= 0 for n in (*read[:6], *read.before, *read.now))


@pytest.mark.parametrize(("code", "output", "wait_s"), [
    (1, TRACEBACK + "ValueError: bad", 0),
    (1, TRACEBACK + "WorldLost: caught\n" + TRACEBACK + "ValueError: bad", 0),
    (1, TRACEBACK + "ConnectionResetError: Connection reset by peer", 0),
    (-signal.SIGKILL, "WorldLost", 0),
    (1, f"{TRACEBACK}WorldLost\n{TRACEBACK}subprocess.CalledProcessError", verdicts.VICTIM_WAIT_S),
    (-signal.SIGTERM, "", verdicts.SIGNAL_WAIT_S),
    (1, TRACEBACK + "viaduct.common.messages.mail.WorldLost: rank 0 has ended",
     verdicts.VICTIM_WAIT_S),
    (-signal.SIGABRT, "what(): [gloo/pair.cc] Connection closed by peer", verdicts.VICTIM_WAIT_S)])
def test_only_a_victim_holds_its_death_back(code, output, wait_s):
    assert verdicts.wait_before_blame_s(code, output) == wait_s


@pytest.mark.parametrize(("code", "output", "words"), [
    (1, TRACEBACK + "ValueError: bad\na warning at exit\n", "ValueError: bad"),
    (2, TRACEBACK + "OSError: caught\n" + "step\n" * 50, "code 2; its last line: step"),
    (3, "", "ended with code 3"),
    (1, f"{TRACEBACK}KeyError: 1\n{TRACEBACK}subprocess.CalledProcessError: ...\n", "KeyError: 1"),
    (1, f"{TRACEBACK}subprocess.CalledProcessError: died with <Signals.SIGKILL: 9>.", "(Killed)"),
    (-signal.SIGSEGV, "step", "signal 11 (Segmentation fault)")])
def test_a_cause_is_one_line(code, output, words):
    assert verdicts.cause(code, output).endswith(words)


def test_no_start_from_the_beginning_is_silent():
    for before, copy, folder, args in itertools.product([Past(1, 0), Past(1, 9)], [None, 5],
                                                        [False, True], [False, True]):
        refusal = verdicts.refusal(before, copy, folder, args)
        assert not (refusal and folder and args)
        if copy is None or not args:
            assert "from the beginning" in (refusal or verdicts.repeated(before, copy).text)
    assert not verdicts.refusal(Past(), None, False, False) and not verdicts.repeated(Past(), None)
    assert "from the beginning" in verdicts.repeated(Past(), None, is_resumed=True).text
    assert verdicts.repeated(Past(2, 30, 10, 40_000), 25)[:2] == (5, 10.0)
    assert verdicts.repeated(Past(2, 3, 3, 40_000), 4)[:2] == (0, None)


def test_a_hub_is_no_missing_site():
    sites = Site("a", 1, 2), Site("b", 2, 1)
    assert not verdicts.smaller_world(Start(1, sites, Past()), NAMES, [0, 2, 1])
    assert "without site b: WORLD_SIZE is 2 instead of 3" in verdicts.smaller_world(
        Start(1, sites[:1], Past()), NAMES, [0, 2, 1])


def test_a_request_returns_or_raises_what_its_handler_does(monkeypatch, tmp_path):
    def lose():
        raise WorldLost("gone")
    (tmp_path / ("long" * 40)).mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / ("long" * 40)))
    with contextlib.closing(Requests()) as requests:
        monkeypatch.setenv(channel.VARIABLE, requests.folder)
        requests.handlers.update(half=lambda name: 1 / name, lose=lose)
        assert channel.ask("half", name=2) == 0.5
        with pytest.raises(channel.Refused, match="by zero"):
            channel.ask("half", name=0)
        with pytest.raises(channel.Refused, match="does not serve"):
            channel.ask("other")
        with pytest.raises(WorldLost, match="gone"):
            channel.ask("lose")
    with pytest.raises(WorldLost, match="parent"):
        channel.ask("half", name=2)
