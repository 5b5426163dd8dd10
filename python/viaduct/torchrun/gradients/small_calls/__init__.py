"""With local steps, keeps the small calls of each step inside the site.

keeper.py is the entry. To add a version of a framework to `known.py`, read its function, and check
that no result of a gather feeds a branch or the loss. Then add
`origins.source_digest(FUNCTION.__code__)` to its row, and run `tests/long/test_small_calls_runs.py`
with that version.
"""
