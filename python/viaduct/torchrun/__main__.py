"""`python3 -m viaduct.torchrun PROGRAM ARGS...`: what an agent starts for each rank."""
import os
import sys

from .parent.life import main

if len(sys.argv) < 2 or "VIADUCT_LOOP" not in os.environ:
    sys.exit("viaduct: `viaduct run` starts this module for a spec with `parallel: torchrun`")
if "VIADUCT_REHEARSAL_LEG" in os.environ:
    from .rehearsal.views import enter_as_parent

    sys.argv[1:] = enter_as_parent(sys.argv[1:])
main(sys.argv[1:])
