"""Lends a container the libraries that libviaduct needs and the image lacks. Runs in the parent."""
from __future__ import annotations

import ctypes
import os
import shutil
import threading

from .. import channel

_RTLD_DI_LINKMAP = 2


class _LinkMap(ctypes.Structure):
    _fields_ = [("address", ctypes.c_void_p), ("path", ctypes.c_char_p)]


def copy_of(name: str, folder: str) -> str:
    """Copies a library of this process into the folder. Returns the new path, or nothing."""
    try:
        loaded = ctypes.CDLL(name, os.RTLD_NOLOAD)
    except OSError:
        return ""
    found = ctypes.POINTER(_LinkMap)()
    if ctypes.CDLL(None).dlinfo(ctypes.c_void_p(loaded._handle), _RTLD_DI_LINKMAP,
                                ctypes.byref(found)):
        return ""
    copy = os.path.join(folder, os.path.basename(name))
    if not os.path.exists(copy):
        draft = f"{copy}.{threading.get_ident()}"       # another process may ask meanwhile
        with channel.naming_tmpdir():
            shutil.copyfile(os.fsdecode(found.contents.path), draft)
        os.replace(draft, copy)
    return copy
