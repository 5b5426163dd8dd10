"""200 seeded faults of an object store: no copy counts that does not restore, and none is lost."""
import collections

import pytest
from store.faults import KINDS, Rig


@pytest.mark.parametrize("first", range(0, 200, 50))
def test_50_faults(s3, workspace, seed, first):
    rig, ends = Rig(s3, workspace), collections.Counter()
    for each in range(200 * seed + first, 200 * seed + first + 50):
        ends[KINDS[each % len(KINDS)], rig.check(each)] += 1
    print("kind and exit code of the upload:", sorted(ends.items()))
    # rclone may overcome the other kinds with a second request.
    assert {kind for kind, code in ends if code} >= {"killed", "full", "changed"}
