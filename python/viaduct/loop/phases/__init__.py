"""A script under `viaduct export` or `viaduct plan`."""
