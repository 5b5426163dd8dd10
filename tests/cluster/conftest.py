import pytest
from cluster import rig


@pytest.fixture(autouse=True, scope="session")
def _machine_can():
    if reason := rig.why_not():
        pytest.skip(reason)


@pytest.fixture
def cluster(program):
    """A new test cluster, with the NFS that CLUSTER_NFS names."""
    with rig.Cluster() as started:
        yield started
