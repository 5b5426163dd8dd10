"""On Linux's own NFS, all ranks read each of 200 saves, and none sees Viaduct's work."""
import pytest
from cluster import nfs
from cluster.test_guest_nfs import passes_in_guest


@pytest.mark.parametrize("version", nfs.VERSIONS)
def test_the_folder_holds(version):
    passes_in_guest(version, "test_folder_on_nfs.py")
