"""Makes a tree of small files."""


def write(folder, files):
    """files: texts by path, or paths that are their own texts."""
    for name in files:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(files[name] if isinstance(files, dict) else name)
