"""own_job.py, whose matrices count as large, so that they are averaged in the backward pass."""
import runpy
from datetime import timedelta
from pathlib import Path
from unittest import mock

from simgpu import jobs
from viaduct.loop.mesh import buckets, site, transport_check
from viaduct.loop.sync.gradients import early_sums, last_pass

buckets.LARGE_ELEMENTS, site.VOTE_WAIT = 1000, timedelta(minutes=5)
transport_check.MESSAGE_ELEMENTS = 64
with mock.patch.object(early_sums, "is_hit", wraps=last_pass.is_hit) as asked:
    runpy.run_path(str(Path(__file__).with_name("own_job.py")))
if jobs.SITE == "a":
    hits = [last_pass.is_hit(*call.args) for call in asked.call_args_list]
    (jobs.FOLDER / f"hits-{jobs.ME}").write_text("".join(str(int(hit)) for hit in hits))
