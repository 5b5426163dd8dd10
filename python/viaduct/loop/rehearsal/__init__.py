"""The command `viaduct rehearse` for an own loop. The side of its ranks is in ../checks."""
