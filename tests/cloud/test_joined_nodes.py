"""A joined site of several nodes is one torchrun job, and outlives the death of a node."""
import harness
from cloud.node_rig import kill_node, start_node
from loop.test_own_launchers import Job, places


def test_two_nodes_train_as_one_site_and_one_comes_back_for_its_seals(workspace, program,
                                                                      monkeypatch):
    if not harness.FULL:    # each spare process imports PyTorch; only node 0 uses its own
        monkeypatch.setenv("VIADUCT_SPARE", "off")
    job = Job.with_edge(workspace, {}, {"nodes": 2, "ranks": 2}, (3,))
    run = job.run()
    job.wait_for(job.takes_joins)
    stale = workspace / "edge/state/gang-edge.store.0"    # of the run's start before a resume
    stale.parent.mkdir(parents=True)
    stale.write_text("1 127.0.0.1 1 \n")
    with monkeypatch.context() as patch:
        patch.setenv("VIADUCT_SPARE", "auto")
        nodes = {0: start_node(job, 0)}
    job.wait_for(lambda: "waiting for node 1" in job.output.read_text())
    assert not harness.events(job.dir, "site joined") and not stale.exists()
    for words, cause in (((2,), "has nodes 0 to 1"), (("one",), "--node takes"),
                         ((1, "worker.args.1=99"), "other overrides")):
        job.ends(start_node(job, *words), code=2)
        assert cause in job.output.read_text()

    nodes[1] = start_node(job, 1)
    first = job.ranks_at(3, 3)
    assert places(first[1:]) == [(0, 2, 0, 1, 0, 2), (1, 2, 0, 1, 1, 2)]
    kill_node(nodes[1])
    nodes[1] = start_node(job, 1)
    job.told("at-3-2", not_by=first[2])
    job.release(3)
    for process in run, *nodes.values():
        job.ends(process)
    job.check_result(3)
    assert len(list(workspace.glob("edge/ckpt/edge/step-*12/state-*"))) == 2
    assert not list(workspace.glob("shm-*/*seal*"))


def test_a_recovery_run_is_refused(workspace, program):
    job = Job.with_edge(workspace, {}, {"nodes": 2, "ranks": 2}, ())
    result = harness.viaduct("validate", job.spec, "export={prune: {sparsity: 0.5}}")
    assert result.returncode == 2 and "cannot take part in a recovery run" in result.stderr
