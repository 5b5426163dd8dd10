"""A revocation in an own loop that waits forever for its sites, and after a takeover."""
import shutil

import harness
import pytest
from takeover_runs import Lost


@pytest.mark.usefixtures("forked")
def test_nobody_waits_for_a_revoked_site_even_after_a_takeover(workspace, monkeypatch):
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    job = Lost(workspace, holds=(4, 8))
    run = job.run()
    token = shutil.copy(job.dir / "state/tokens/cluster.token", workspace)
    cluster, cloud = job.join("cluster"), job.join("cloud")
    job.at(4, "cluster")
    job.at(4, "cloud")
    login = harness.viaduct("grant", job.dir, "--user", "admin", "--role", "owner").stdout.strip()
    admin = workspace / "admin"
    assert harness.viaduct("login", "--token", login, "--dir", admin).returncode == 0
    assert harness.viaduct("revoke", admin, "--site", "cluster").returncode == 0
    assert cluster.wait(harness.TIMEOUT_S) == 5
    job.release(4)
    job.at(8, "cloud")
    assert harness.viaduct("join", "--token", token, "--dir", workspace / "cluster").returncode == 5
    assert harness.viaduct("drain", admin, "--site", "cluster", "--give-up").returncode == 0

    job.lose_hub(run)
    hub = job.take_over("cloud")
    job.wait_for(lambda: job.follows("cloud"))
    assert not (job.dir / "state/tokens/cluster.token").exists()
    assert "revoked" in harness.viaduct("access", job.dir).stdout
    job.release(8)
    for process in (hub, cloud):
        job.ends(process)
    job.check_result()
