"""The pure decisions about restarts and meetings, and the files and bytes that they rest on."""
import importlib
import random
import sys

import harness
import pytest

sys.path.insert(0, str(harness.ROOT / "python"))
drift, journal, notes, position, recovery = (
    importlib.import_module(f"viaduct.loop.{name}")
    for name in ("sync.sites.drift", "sync.exchange.journal", "sync.notes", "position",
                 "checkpoint.restart_policy"))


def label(step, round_, generation=1, final=False):
    return {"step": step, "round": round_, "generation": generation, "final": final,
            "members": [["a", 1], ["b", 1]]}


def meets(*held, **more):
    return {"kind": "meet", "running": None, "ready": None,
            "holds": [recovery.offer(each) for each in held], **more}


@pytest.mark.parametrize(("kept", "version", "took_part", "wanted"), [
    ((), 12, False, 1),         # nothing is committed since the seal
    ((), 13, True, 1),          # the servers have the one sum that it lacks
    ((), 13, False, None),      # the others went on without this site
    ((), 14, True, None),
    ((12,), 14, True, 1),
    ((12, 14), 16, True, None),
])
def test_a_seal_is_resumed_if_every_sum_since_can_be_had(kept, version, took_part, wanted):
    slots = [label(4, 10), label(5, 12)]
    assert recovery.slot_to_resume(slots, 1, kept, version, took_part) == wanted


def test_seals_of_another_generation_and_the_final_one_are_not_resumed():
    assert recovery.slot_to_resume([label(5, 12), None], 2, (), 12, True) is None
    assert recovery.slot_to_resume([label(4, 11), label(5, 12, final=True)], 1, (), 12, True) == 0


def test_the_committed_seal_is_the_one_before_the_newest_round():
    slots = [label(4, 10), label(5, 12)]
    assert [recovery.committed_slot(slots, 1, version) for version in (10, 12, 13)] == [None, 0, 1]


def test_a_stop_saves_the_committed_step_also_after_a_rollback():
    slots = [label(5, 12), label(4, 10)]
    assert recovery.slot_to_save(slots, 1, 11, 4) == 1
    assert recovery.slot_to_save(slots, 2, 13, 4) == 1
    assert recovery.slot_to_save([slots[0], label(5, 15, 2)], 2, 15, 4) == 0
    assert recovery.slot_to_save(slots, 1, 14, 6) is None


def test_a_stop_saves_the_last_seal_unless_the_script_is_doing_that():
    slots = [label(4, 10), label(5, 12, final=True)]
    assert recovery.slot_to_save(slots, 1, 12, 5) == 1
    assert recovery.slot_to_save(slots, 1, 12, 5, leaves=True) is None
    assert recovery.slot_to_save(slots, 2, 12, 5, leaves=True) == 1


def test_a_meeting_goes_back_over_all_local_steps_of_an_open_round():
    committed, checkpoint, local = label(3, 4), label(4, 7), label(5, 7)
    said = {"a": meets(committed, checkpoint, local), "b": meets(committed)}
    assert recovery.choose(said) == (1, 4, 3)


def test_a_meeting_prefers_what_all_hold_unless_that_is_old():
    s199, s200, s389, s390 = (label(step, step) for step in (199, 200, 389, 390))
    assert recovery.choose({"a": meets(s389, s390), "b": meets(s200, s389)}) == (1, 389, 389)
    assert recovery.choose({"a": meets(s200, s389, s390), "b": meets(s199, s200)}) == (1, 390, 390)
    assert recovery.choose({"a": meets(s390), "b": meets()}) == (1, 390, 390)
    assert recovery.choose({"a": meets(s390), "b": meets(running=[1, 9, 9])}) == (1, 9, 9)
    assert recovery.choose({"a": meets(s390), "b": meets(label(200, 3, 2))}) == (2, 3, 200)
    sees_a = meets(holds=[recovery.offer(s200), recovery.offer(s390, own=False)])
    assert recovery.choose({"a": meets(s200, s390), "b": sees_a}) == (1, 200, 200)
    assert recovery.choose({"a": meets(), "b": meets()}) is None
    assert recovery.choose({"a": meets(label(0, 1)), "b": meets()}) is None


def test_a_meeting_does_not_go_back_to_before_a_site_that_has_lost_its_disk():
    alone, both = {**label(100, 100), "members": [["a", 1]]}, label(200, 200)
    assert recovery.choose({"a": meets(alone, both), "b": meets()}) == (1, 200, 200)
    assert recovery.choose({"a": meets(alone, both), "b": meets(alone)}) == (1, 100, 100)


def test_a_meeting_does_not_go_back_to_a_checkpoint_for_a_torn_seal():
    saved, sealed = label(200, 200), label(390, 390)
    said = {"a": meets(saved, sealed, after=[[1, 389, 389]]), "b": meets(saved)}
    assert recovery.choose(said) == (1, 390, 390)
    said["a"]["after"] = [[1, 200, 200]]
    assert recovery.choose(said) == (1, 200, 200)


def test_a_checkpoint_crosses_only_between_sites_that_have_not_followed():
    state, key = label(5, 12), [1, 12, 5]
    donor, entered = meets(state, ready=key), meets(state, ready=key, base=2)
    assert recovery.agenda({"a": entered, "b": donor, "c": meets()}) == ((1, 12, 5), False, "b")
    assert recovery.agenda({"a": donor, "b": meets(hashes={})}) == ((1, 12, 5), False, None)
    assert recovery.agenda({"a": donor, "b": entered}).over
    assert recovery.agenda({"a": {"kind": "average"}, "b": meets()}) is None


def test_notes_come_back_and_damaged_ones_raise_only_value_errors(seed):
    sent = [notes.Note({"kind": "x", "value": [1.5, None]}, b"abcde"), notes.Note({"kind": "y"})]
    data, choice = notes.encode(sent), random.Random(seed)
    assert len(data) % 4 == 0
    assert notes.decode(data) == sent
    refused = 0
    for _ in range(2000):
        damaged = bytearray(data[:choice.randrange(1, len(data) + 1)])
        damaged[choice.randrange(len(damaged))] = choice.randrange(256)
        try:
            notes.decode(bytes(damaged))
        except ValueError:
            refused += 1
    assert refused > 1000


def test_a_journal_survives_a_restart_but_not_a_generation(tmp_path):
    prefix = str(tmp_path / "journal1")
    journal.Journal(prefix + "0", 1).write(7, {})
    first = journal.Journal(prefix, 1)
    for number in (7, 8):
        first.write(number, {3: memoryview(b"four"), 5: memoryview(bytes([number]) * 8)})
    first.drop_below(8)
    again = journal.Journal(prefix, 1)
    assert (again.rounds, again.read(8)) == ({8}, {3: b"four", 5: b"\x08" * 8})
    assert journal.Journal(prefix, 2).rounds == set()
    assert [path.name for path in tmp_path.iterdir()] == ["journal10-1-7"]


def test_a_journal_reuses_its_large_files(tmp_path):
    kept = journal.Journal(str(tmp_path / "journal0"), 1)
    kept.reuses_files = True
    kept.write(0, {3: memoryview(bytes(2 * journal.REUSED_BYTES))})
    with open(tmp_path / "journal0-1-0", "rb") as first:
        kept.drop_below(1)
        large = {4: memoryview(b"x" * journal.REUSED_BYTES)}
        kept.write(1, {0: memoryview(b"note")})
        kept.write(2, large)
        assert first.read().partition(b"\n")[2] == large[4]
    assert (kept.read(1), kept.read(2)) == ({0: b"note"}, large)
    kept.drop_below(3)
    (spare,) = tmp_path.iterdir()
    spare.unlink()      # a logout
    kept.write(3, large)
    assert kept.read(3) == large
    kept.drop_below(4)
    assert journal.Journal(str(tmp_path / "journal0"), 1).rounds == set()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("restarted", [False, True])
def test_the_sum_that_overlap_will_merge_survives_a_logout(tmp_path, restarted):
    kept, last = journal.Journal(str(tmp_path / "journal0"), 1), journal.MAX_OPEN_FILES
    for number in range(last + 1):
        kept.write(number, {3: memoryview(bytes([number]))})
    if restarted:
        kept = journal.Journal(str(tmp_path / "journal0"), 1)
    assert kept.read(last) == {3: bytes([last])}
    for path in tmp_path.iterdir():
        path.unlink()
    assert kept.read(0) == kept.read(0) == {3: b"\0"}
    kept.drop_below(last + 1)
    assert kept.rounds == set()


def test_a_restart_skips_finished_loops_and_recalls_what_was_gathered():
    first = position.Position()
    first.note(["before"])
    first.enter(position.EPOCHS, 2)
    first.end(2)
    first.enter(position.EPOCHS, 5)
    for epoch in (0, 1):
        first.begin(epoch)
        first.note([epoch])
        first.begin_body()
        first.note(["in a step"])
    again = position.Position()
    again.goal = first.describe(final=False)
    assert again.recall() == ["before"]
    assert [again.enter(position.EPOCHS, count) for count in (2, 5)] == [None, 1]
    again.begin(1)
    assert again.recall() == [1]
    with pytest.raises(RuntimeError, match="more often"):
        again.recall()


@pytest.mark.parametrize(("count", "wanted"), [(5, 5), (8, 3)])
def test_an_early_stop_holds_unless_the_script_asks_for_more_epochs(count, wanted):
    first, again = position.Position(), position.Position()
    first.enter(position.EPOCHS, 5)
    first.begin(2)
    again.goal = first.describe(final=True)
    assert again.enter(position.EPOCHS, count) == wanted


def test_weights_are_compared_at_the_start_and_then_rarely():
    compared, due = -1, []
    for step in range(250):
        if drift.is_due(step, compared):
            due.append(compared := step)
    assert due == [0, 1, 100, 200]


def test_what_an_earlier_leader_trained_again_replaces_no_later_steps():
    first = 17 * recovery.LEADER_SPAN
    a = [label(99, 99), label(100, 100)]

    def alone(step, generation=2):
        return [{**label(n, 200 + n, generation), "members": [["b", 1]]} for n in (step - 1, step)]

    def choose(at_a, at_b, back=0):
        return recovery.choose({"a": meets(*at_a, inherits=[1, first]),
                                "b": meets(*at_b, inherits=[back + 1, first])})

    assert choose(a, alone(60)) == choose(a, alone(60, generation=1)) == (1, 100, 100)
    # b has got the state, and only a has sealed since
    assert choose([a[1], label(100, 4, first + 1)], [a[1], *alone(60)]) == (1, 100, 100)
    for back, key in enumerate([(1, 100, 100), (2, 260, 60)]):      # b has got it, and a has left
        assert recovery.choose({"b": meets(a[1], *alone(60), inherits=[back + 1, first])}) == key
    assert choose(a, alone(101)) == (2, 301, 101)
    assert choose(a, alone(60), back=1) == (2, 260, 60)
    for generation in (9 * recovery.LEADER_SPAN + 1, first + 1):        # of later leaders
        assert choose(a, alone(60, generation)) == (generation, 260, 60)
    assert recovery.choose({"a": meets(*a), "b": meets(*alone(60))}) == (2, 260, 60)
