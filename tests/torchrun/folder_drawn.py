"""Draws what ranks do in their folder, and what each of them would see on one shared disk.

Each site owns some subfolders, and hands them on with a call. So calls order all accesses to a
subfolder, while the sites work side by side in different ones.
"""
import hashlib
import os
import random
import shutil
from pathlib import Path

TOPS = ["one", "two", "three", "four"]
NAMES = ["a.pt", "b.pt", "c", "d", "rows.jsonl", "train.log", "config.json"]
SIZES = [0, 5, 5, 5, 3000, 300_000, 300_000, 1_200_000]


def content(seed, size_bytes):
    return random.Random(seed).randbytes(size_bytes)


def perform(root, action, opened=open, size_of=os.path.getsize):
    """Returns what the action shows."""
    verb, path, *more = action
    path = Path(root, path)
    if verb in ("wb", "ab", "r+b"):
        with opened(path, verb) as file:
            file.write(content(*more) if more[1:] else b"line %d\n" % more[0])
    elif verb == "read":
        with opened(path, "rb") as file:
            return hashlib.sha256(file.read()).hexdigest()
    elif verb == "list":
        return [[str(each.relative_to(root)), os.readlink(each) if each.is_symlink()
                 else each.is_dir() or [size_of(each), each.stat().st_mode & 0o777]]
                for each in below(path)]
    elif verb in ("rename", "link"):
        getattr(os, verb)(path, Path(root, *more))
    else:
        {"mkdir": os.makedirs, "rmtree": shutil.rmtree, "unlink": os.unlink, "chmod": os.chmod,
         "touch": os.utime, "symlink": Path.symlink_to}[verb](path, *more)
    return None


def below(top):
    return sorted(Path(folder, name) for folder, *lists in os.walk(top)
                  for names in lists for name in names)


def _action(rng, root, tops):
    top = rng.choice(tops)
    if not (root / top).exists():
        return ["mkdir", top]
    paths = below(root / top)
    folders = [each for each in paths if each.is_dir() and not each.is_symlink()]
    files = [each for each in paths if each.is_file() and not each.is_symlink()]

    def one(choices):
        return str(rng.choice(choices).relative_to(root))
    new = f"{one([root / top, *folders])}/{rng.choice(NAMES)}"
    data = rng.randrange(50), rng.choice(SIZES)
    choices = [["list", top], ["mkdir", new], ["symlink", new, rng.choice(NAMES)],
               *[["wb", new, *data]] * 3, *[["ab", new, rng.randrange(3)]] * 2]
    if files:
        choices += [*[["read", one(files)]] * 4, ["wb", one(files), *data], ["touch", one(files)],
                    ["r+b", one(files), *data], ["ab", one(files), rng.randrange(3)],
                    ["link", one(files), new], ["chmod", one(files), rng.choice([0o600, 0o755])]]
    if paths:
        choices += [*[["rename", one(paths), new]] * 3, ["unlink", one(paths)],
                    ["rename", one(paths), one(paths)]]
    if folders:
        choices += [["rmtree", one([root / top, *folders])], ["rename", one(folders), new]]
    return rng.choice(choices)


def draw(rng, root, count, length):
    """Gives ("do", who, action, result) and ("call", sender, receiver). It works in `root`."""
    owners = {top: rng.randrange(count) for top in TOPS}
    for _ in range(length):
        who = rng.choice(list(owners.values()))
        tops = [top for top in TOPS if owners[top] == who]
        if rng.random() < 0.25:
            top = rng.choice(tops)
            owners[top] = rng.choice([each for each in range(count) if each != who])
            yield "call", who, owners[top]
            yield "do", owners[top], ["list", top], perform(root, ["list", top])
            continue
        action = _action(rng, root, tops)
        try:
            yield "do", who, action, perform(root, action)
        except OSError:     # such as a file in place of a folder; it has changed nothing
            pass
