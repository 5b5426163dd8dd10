"""The kernel's side of FUSE (linux/fuse.h, version 7.31): requests, answers and the mount.

Debian's bindings for Python pass no locks on, and the model of NFS needs them.
"""
import ctypes
import enum
import errno
import os
import select
import struct
from typing import NamedTuple

WRITE_MAX_BYTES = 1 << 20
KEEP_CACHE = 2          # in the answer to an open
GETATTR_FOR_IO = 1      # a read or a write asks, and not stat()
LOCK_END = 2 ** 63 - 1
CLONE_NEWNS = 0x20000

libc = ctypes.CDLL(None, use_errno=True)


class Op(enum.IntEnum):
    LOOKUP, FORGET, GETATTR, SETATTR, READLINK, SYMLINK = range(1, 7)
    MKNOD, MKDIR, UNLINK, RMDIR, RENAME, LINK, OPEN, READ, WRITE, STATFS, RELEASE = range(8, 19)
    FSYNC = 20
    FLUSH, INIT, OPENDIR, READDIR, RELEASEDIR, FSYNCDIR, GETLK, SETLK, SETLKW = range(25, 34)
    ACCESS, CREATE, INTERRUPT = range(34, 37)
    BATCH_FORGET = 42


class Set(enum.IntFlag):
    """The attributes that a SETATTR changes."""
    MODE, UID, GID, SIZE, ATIME, MTIME, HANDLE, ATIME_NOW, MTIME_NOW = (1 << n for n in range(9))


class Can(enum.IntFlag):
    POSIX_LOCKS, BIG_WRITES, FLOCK_LOCKS = 1 << 1, 1 << 5, 1 << 10
    AUTO_INVAL_DATA, MAX_PAGES = 1 << 12, 1 << 22


class Request(NamedTuple):
    op: int
    number: int
    inode: int
    uid: int
    gid: int
    pid: int
    body: bytes

    def fields(self, layout):
        return struct.unpack_from(layout, self.body)

    def names(self, offset=0):
        return self.body[offset:].split(b"\0")[:-1]


def fail(code):
    raise OSError(code, os.strerror(code))


def check(result):
    """For a call of libc."""
    if result < 0:
        fail(ctypes.get_errno())


def _attributes(st, size):
    seconds, nanoseconds = zip(*(divmod(time_ns, 10 ** 9) for time_ns in (
        st.st_atime_ns, st.st_mtime_ns, st.st_ctime_ns)))
    return struct.pack("3Q3q10I", st.st_ino, size, st.st_blocks, *seconds, *nanoseconds,
                       st.st_mode, st.st_nlink, st.st_uid, st.st_gid, 0, 1 << 17, 0)


# These two let the kernel keep nothing, so it asks at each use.
def attributes(st, size):
    return bytes(16) + _attributes(st, size)


def entry(number, st, size):
    return struct.pack("Q32x", number) + _attributes(st, size)


def opened(handle, flags=0):
    return struct.pack("QI4x", handle, flags)


def written(size_bytes):
    return struct.pack("I4x", size_bytes)


def listing(rows, offset, size_bytes):
    """As many of the rows (name, stat) as fit, from that offset on."""
    answer = b""
    for following, (name, st) in enumerate(rows[offset:], offset + 1):
        row = struct.pack("QQII", st.st_ino, following, len(name), st.st_mode >> 12)
        row += name + bytes(-len(name) % 8)
        if len(answer) + len(row) > size_bytes:
            break
        answer += row
    return answer


def space(st):
    return struct.pack("5Q3I28x", st.f_blocks, st.f_bfree, st.f_bavail, st.f_files, st.f_ffree,
                       st.f_bsize, st.f_namemax, st.f_frsize)


def lock(start, end, kind):
    return struct.pack("QQI4x", start, end, kind)


def greeting():
    return struct.pack("4I2H2IH34x", 7, 31, WRITE_MAX_BYTES, sum(Can), 64, 48, WRITE_MAX_BYTES, 1,
                       WRITE_MAX_BYTES // 4096)


class Device:
    def __init__(self, name, pid, mountpoint):
        """Mounts in the namespace of that process. A fork enters it, so that it can still end."""
        self.fd = os.open("/dev/fuse", os.O_RDWR | os.O_NONBLOCK)
        self._buffer = memoryview(bytearray(WRITE_MAX_BYTES + 8192))
        if not (child := os.fork()):
            check(libc.setns(os.open(f"/proc/{pid}/ns/mnt", os.O_RDONLY), CLONE_NEWNS))
            options = b"fd=%d,rootmode=40000,user_id=0,group_id=0,allow_other" % self.fd
            check(libc.mount(name.encode(), os.fsencode(mountpoint), b"fuse", 0, options))
            os._exit(0)
        if os.waitpid(child, 0)[1]:
            raise SystemExit(f"cannot mount {mountpoint}")

    def receive(self, seconds):
        """Returns the next request, or None if none comes in time. Raises EOFError at the end."""
        if not select.select([self.fd], [], [], seconds)[0]:
            return None
        try:
            size = os.readv(self.fd, [self._buffer])
        except BlockingIOError:         # the caller was killed
            return None
        except OSError as error:
            if error.errno in (errno.ENODEV, errno.ECONNABORTED):
                raise EOFError from None
            raise
        return Request(*struct.unpack_from("4xIQQIII", self._buffer), bytes(self._buffer[40:size]))

    def answer(self, request, body=b"", code=0):
        try:
            os.writev(self.fd, [struct.pack("IiQ", 16 + len(body), -code, request.number), body])
        except FileNotFoundError:       # the caller was killed
            pass
