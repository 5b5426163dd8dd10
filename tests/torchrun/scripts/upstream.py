"""Runs PyTorch's own tests of collectives and DDP as one rank of a torchrun job.

usage: upstream.py FOLDER [PATTERN]. FOLDER/rankN gets a line of JSON for each test.
Their harness would start ranks of its own, so this program calls the tests itself.
"""
import json
import os
import re
import signal
import sys
import traceback
import unittest
import warnings
from datetime import timedelta

FOLDER, PATTERN = sys.argv[1], "".join(sys.argv[2:])
RANK, SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
LIMIT_S = 150
os.environ.update(BACKEND="gloo", TEMP_DIR=FOLDER)

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402
from torch.testing._internal.distributed import distributed_test as upstream  # noqa: E402


class Tests(upstream.TestDistBackend, upstream.DistributedTest._DistTestBase):
    pass


def too_long(*_):
    raise TimeoutError(f"the test took more than {LIMIT_S} s")


def outcome(name):
    folder = os.environ["TEMP_DIR"] = os.path.join(FOLDER, name)
    for needed in ("barrier", "test_dir"):
        os.makedirs(os.path.join(folder, needed), exist_ok=True)
    upstream.Barrier.barrier_id, upstream.INIT_METHOD = 0, f"file://{folder}/again"
    test = Tests(name)
    test.rank, test.file_name = RANK, os.path.join(folder, "meet")
    limit_s = upstream.CUSTOM_PG_TIMEOUT.get(name, upstream.default_pg_timeout)
    dist.init_process_group("gloo", test.init_method, timedelta(seconds=limit_s), SIZE, RANK)
    torch.manual_seed(1234)
    signal.alarm(LIMIT_S)
    try:
        getattr(Tests, name)(test)
    except (unittest.SkipTest, SystemExit):     # they exit to skip
        return "skipped"
    except Exception:
        return traceback.format_exc()
    finally:
        signal.alarm(0)
    return "passed"


def meet(name):
    meeting.set(f"{name}/{RANK}", "")
    meeting.wait([f"{name}/{rank}" for rank in range(SIZE)])


signal.signal(signal.SIGALRM, too_long)
warnings.simplefilter("default")
meeting = dist.FileStore(os.path.join(FOLDER, "meeting"))
meet("imported")        # or the first test's timeout would count the imports of a slower site
with open(os.path.join(FOLDER, f"rank{RANK}"), "w", buffering=1) as results:
    for name in unittest.defaultTestLoader.getTestCaseNames(Tests):
        if not re.search(PATTERN, name) or hasattr(getattr(Tests, name), "_skipped_reason"):
            continue
        print(json.dumps([name, outcome(name)]), file=results)
        meet(name)
        if dist.is_initialized():
            dist.destroy_process_group()
