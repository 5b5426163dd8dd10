"""The sites with `via: ssh`: starts, prepares, connects and releases their machines. No torch.

It drives `ssh`, `rsync`, `uv` and `patchelf`. Begin in relay.py and decisions.py. The scripts of
`remote/` run in the machine's own Python, and are sent with each call.

- Each wait calls a `tick`, which raises `Interrupted` when the work is no longer wanted.
- `Unreachable` leads to another try, and `Failed` gives the site up.
- Each step may be repeated, because the process may be killed at any moment.
"""
