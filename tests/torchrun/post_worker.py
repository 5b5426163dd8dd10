"""A rank for test_post.py: writes Link.servers() into FOLDER/SITE.json, and keeps the run open."""
import os
import sys
from pathlib import Path

# With these, the import would prepare torch.
hidden = {name: os.environ.pop(name) for name in ("VIADUCT_LOOP", "VIADUCT_RUN")}
from viaduct.common.native.link import Link  # noqa: E402

os.environ.update(hidden)
link = Link([("note", 1, True)], range(1))
link.wait(0)
draft = Path(sys.argv[1], os.environ["VIADUCT_SITE"])
draft.write_text(link.servers())
draft.rename(draft.with_suffix(".json"))
link.wait(1)
