"""Copies and delivers checkpoint.folder, in which the program saves.

docs/design/folder.md has the reasons. A parent uses copies.py, a program attach.py, and the export
files/stored.py. `.importlinter` orders the packages.

- Only `attach.py` imports torch.
- Code that calls `Sites.share` is collective. It branches only on what all sites have shared.
- Viaduct deletes only what the program has deleted or overwritten at another site.
- A file is read only while its size, time and inode are those of its entry.
- A file of the folder never shares its inode with a copy, and is read only inside
  `cached.access()`.
"""
