"""Takes from a process and its children the right to change files, by Linux's Landlock."""
from __future__ import annotations

import ctypes
import os
import struct

_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446      # on all our architectures
_PR_SET_NO_NEW_PRIVS, _ASK_VERSION, _PATH_BENEATH = 38, 1, 1
_WRITE_FILE, _REMOVE_OR_MAKE, _TRUNCATE = 1 << 1, 0x1FF0, 1 << 14


def forbid_writes() -> bool:
    """Forbids this process to change files, except open ones. Returns False if the kernel cannot.

    Call it before the first thread.
    """
    libc = ctypes.CDLL(None)

    def call(*arguments: int | bytes | None) -> int:
        return int(libc.syscall(*(ctypes.c_long(each) if isinstance(each, int) else each
                                  for each in arguments)))

    version = call(_CREATE_RULESET, None, 0, _ASK_VERSION)
    rights = _WRITE_FILE | _REMOVE_OR_MAKE | (_TRUNCATE if version >= 3 else 0)
    rules = call(_CREATE_RULESET, struct.pack("=Q", rights), 8, 0)
    if rules < 0:
        return False
    null = os.open(os.devnull, os.O_PATH)
    try:
        return not (call(_ADD_RULE, rules, _PATH_BENEATH, struct.pack("=Qi", _WRITE_FILE, null), 0)
                    or libc.prctl(_PR_SET_NO_NEW_PRIVS, *map(ctypes.c_long, (1, 0, 0, 0)))
                    or call(_RESTRICT_SELF, rules, 0))
    finally:
        os.close(null)
        os.close(rules)
