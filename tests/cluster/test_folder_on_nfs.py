"""checkpoint.folder on NFS: no rank reads an old save, and none can see Viaduct's work."""
import collections
import os

import harness
import pytest
from cluster.job import PROGRAMS, Job

SAVES = 200 if harness.FULL or os.environ.get("CLUSTER_GUEST") else 16


def lines(printed, word):
    return [line.split()[1:] for line in printed.splitlines() if line.startswith(f"{word} ")]


def test_each_rank_reads_each_save_after_a_collective(cluster):
    job = Job(cluster, (PROGRAMS / "rereads.py").read_text(), SAVES)
    printed = job.start().finish()
    assert sorted(lines(printed, "READS")) == [[str(rank), str(SAVES)] for rank in range(5)]
    assert not harness.events(job.run_dir, "restart"), job.story()
    # Viaduct does not see a barrier inside a site, so only NFS itself orders those saves.
    wrong = lines(printed, "WRONG")
    assert not [each for each in wrong if each[0] == "world"]
    if wrong:
        assert collections.Counter(each[1] for each in wrong) <= collections.Counter(
            each[1] for each in lines(job.reference(), "WRONG") if each[0] == "site"), wrong


@pytest.mark.parametrize("cloud_first", [False, pytest.param(True, marks=pytest.mark.full)])
def test_a_program_packs_and_deletes_a_save_while_viaduct_reads_it(cluster, cloud_first):
    job = Job(cluster, (PROGRAMS / "tidies.py").read_text(), node_ranks=1, cloud_first=cloud_first)
    printed = job.start().finish()
    assert len(lines(printed, "TIDY")) == 3 and not harness.events(job.run_dir, "restart")
    assert [os.listdir(folder / "out") for folder in (job.folder, job.cloud_folder)] == [[], []]
