"""A GPU site and a CPU site begin equal, and merge what follows their weights."""
from loop import own_runs
from loop import test_faulty_sites as faulty
from loop import test_merges as merges


def test_master_weights_and_averages(workspace, forked):
    spec = merges.spec_of(workspace, "gpu", ranks=(2, 1), overlap=2)
    assert not merges.notices(own_runs.completed(spec)).keys() & {
        "merge_undone", "changed_outside_optimizer", "state_not_merged", "gpu_fallback"}
    ranks = merges.results(workspace)
    assert [each["on_cpu"] for each in ranks] == [False, False, True]
    merges.assert_begun_equal(ranks)
    merges.assert_merged(ranks)
    merges.assert_averages_are_the_mean(ranks)


@faulty.full
def test_a_dropped_round_and_a_rollback_after_a_kill(workspace, forked):
    report = faulty.train(workspace, "gpu", "nan:ab:5", "nan:b:21", "kill:a:6",
                          between=faulty.LOCAL, train=faulty.ROLLBACK)
    assert report["ledger"] == faulty.ledger(2, (2 * 8 + 4) * faulty.BATCH)
    faulty.result(workspace)
