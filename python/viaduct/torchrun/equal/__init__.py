"""Finds differences between the sites of an unchanged program, and names them.

A parent uses `inputs.py`, and a program `attach.py`. An own loop starts `watcher.py` as a process,
in place of a parent.

- Nothing here makes a collective, and no step waits for a GPU. Only the first step, the run's end
  and a listing wait for the other sites.
- No file in `checkpoint.folder` is opened.
- No content leaves a site, and no digest without the key of this start.
"""
