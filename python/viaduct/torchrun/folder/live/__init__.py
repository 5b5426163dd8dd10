"""Keeps the folders of the sites equal while the program runs.

Sites that see the same folder form one disk. Its keeper runs in the parent of its first rank. Begin
to read in `keeper.py`.

- An event is only a hint. What counts is the difference between the disk and the mirror.
- The keeper looks before it applies, so it never replaces a change that it has not published.
- The keeper never waits for a large content while it holds its lock.
"""
