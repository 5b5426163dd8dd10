"""`python3 -m viaduct.torchrun.folder CKPT FOLDER`: writes a copy's files into a new folder."""
import sys
from pathlib import Path

from ...errors import ViaductError
from .files import modes
from .files.stored import Copy

if len(sys.argv) != 3:
    sys.exit("usage: python3 -m viaduct.torchrun.folder RUN/ckpt/SITE/step-N FOLDER")
try:
    copy = Copy(sys.argv[1])
    Path(sys.argv[2]).mkdir(modes.of_root(copy.entries), parents=True)
    copy.unpack(Path(sys.argv[2]))
except (ViaductError, OSError) as why:
    sys.exit(f"viaduct: {why}")
