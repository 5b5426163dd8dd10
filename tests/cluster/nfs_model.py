"""One client of NFS 3, modelled with FUSE: python3 -m cluster.nfs_model EXPORT PID MOUNTPOINT.

It mounts in the namespace of the process PID, closes its stdout, and ends with that namespace.
All clients use the same folder EXPORT as their server.

The model has the caches of Linux's client for version 3. It also has stale handles, delayed writes,
locks, and hidden names for open files that were removed. `test_nfs_operations.py` states the result
of each operation, and passes on the model and on both real versions. If Viaduct relies on another
operation, add it there.

The model differs from Linux's NFS in these ways:

- It has the type `fuse` in `statfs`.
- It grants a lease unless the own node writes. Version 3 grants none, and 4.2 only with a
  delegation.
- It has no delegations, and keeps no file open for a client. Version 4.2 has both, so fewer reads
  are stale.
- It refuses a `flock` that does not fit the descriptor's mode, as only version 4.2 does.
- It gives a new file no inode number that a client still knows. A real server may reuse the number
  at once.
- It answers without delay, and its server never fails.
"""
import contextlib
import dataclasses
import errno
import fcntl
import itertools
import os
import resource
import struct
import sys
import time

from cluster import callers, fuse
from cluster.fuse import Op, Set, fail, libc
from cluster.nfs_caches import DIRTY_MAX_S, Inode, Inodes

FLOCK_LAYOUT = "hhqqi4x"
LOCK_POLL_S = 0.02
WRONG_MODES = (fcntl.F_WRLCK, os.O_RDONLY), (fcntl.F_RDLCK, os.O_WRONLY)    # as in version 4


@dataclasses.dataclass
class OpenFile:
    inode: Inode
    found_as: tuple


@contextlib.contextmanager
def as_root():
    before = libc.setfsuid(0)
    try:
        yield
    finally:
        libc.setfsuid(before)


class Client:
    """Has a method for each request, under its name. A handle is a descriptor on the server."""

    def __init__(self, export):
        self.inodes = Inodes(export)
        self._files, self._listings, self._lockers = {}, {}, {}
        self._count = itertools.count(1)
        self._server = os.open(export, os.O_DIRECTORY)

    @contextlib.contextmanager
    def _changing(self, *folders):
        """The answer to a change has the attributes of its folders from before and after it.

        No other client may come between the two, or its change would pass for an own one.
        """
        fcntl.flock(self._server, fcntl.LOCK_EX)
        try:
            for folder in folders:
                folder.learn()
            yield
            for folder in folders:
                folder.learn(is_own_change=True)
        finally:
            fcntl.flock(self._server, fcntl.LOCK_UN)

    # ---- names ----
    def _entry(self, folder, name, inode):
        if not inode:
            fail(errno.ENOENT)
        inode.found_as = folder, name
        return fuse.entry(inode.number, inode.st, inode.size)

    def _made(self, folder, name):
        return self._entry(folder, name, self.inodes.ask_for(folder, name))

    def lookup(self, folder, request):
        name, = request.names()
        inode = self.inodes.look_up(folder, name)
        if inode and not folder.still_has(name, inode):
            with as_root():
                if callers.makes_anew(request.pid, name):       # only the server may refuse that
                    return self._made(folder, name)
        return self._entry(folder, name, inode)

    def mknod(self, folder, request):
        (mode,), (name,) = request.fields("I"), request.names(16)
        with self._changing(folder):
            os.mknod(name, mode, dir_fd=folder.fd)
        return self._made(folder, name)

    def mkdir(self, folder, request):
        (mode,), (name,) = request.fields("I"), request.names(8)
        with self._changing(folder):
            os.mkdir(name, mode, dir_fd=folder.fd)
        return self._made(folder, name)

    def symlink(self, folder, request):
        name, target = request.names()
        with self._changing(folder):
            os.symlink(target, name, dir_fd=folder.fd)
        return self._made(folder, name)

    def link(self, folder, request):
        inode, (name,) = self.inodes[request.fields("Q")[0]], request.names(8)
        inode.flush()
        inode.learn()
        with self._changing(folder):
            os.link(inode.path, name, dst_dir_fd=folder.fd, follow_symlinks=True)
        return self._made(folder, name)

    def _move(self, folder, name, to, new_name):
        with self._changing(folder, to):
            os.rename(name, new_name, src_dir_fd=folder.fd, dst_dir_fd=to.fd)
        folder.names[name] = None
        moved = self.inodes.ask_for(to, new_name)
        for file in self._files.values():
            if file == OpenFile(moved, (folder, name)):
                file.found_as = to, new_name

    def _hides(self, folder, name):
        """Renames a file that this client has open, instead of its removal ("silly rename")."""
        inode = folder.names.get(name)
        if OpenFile(inode, (folder, name)) not in self._files.values():
            return False
        if name.startswith(b".nfs"):
            fail(errno.EBUSY)
        self._move(folder, name, folder, b".nfs%016x%08x" % (inode.st.st_ino, next(self._count)))
        return True

    @staticmethod
    def _lost_a_name(inode):
        with contextlib.suppress(OSError):
            if inode:
                inode.learn()

    def _remove(self, folder, name, remove):
        inode = folder.names.get(name)
        with self._changing(folder):
            remove(name, dir_fd=folder.fd)
        folder.names[name] = None
        self._lost_a_name(inode)

    def unlink(self, folder, request):
        name, = request.names()
        if not self._hides(folder, name):
            self._remove(folder, name, os.unlink)

    def rmdir(self, folder, request):
        self._remove(folder, *request.names(), os.rmdir)

    def rename(self, folder, request):
        to, (name, new_name) = self.inodes[request.fields("Q")[0]], request.names(8)
        moved, replaced = folder.names.get(name), to.names.get(new_name)
        if moved:
            moved.flush()
        self._hides(to, new_name)
        self._move(folder, name, to, new_name)
        self._lost_a_name(replaced)

    # ---- attributes ----
    def getattr(self, inode, request):
        if not request.fields("I")[0] & fuse.GETATTR_FOR_IO:
            inode.flush()       # the server sets the times
        inode.revalidate()
        return fuse.attributes(inode.st, inode.size)

    def setattr(self, inode, request):
        which, handle, size, *times, mode, uid, gid = request.fields("I4xQQ8xqq8xII4xI4xII")
        inode.flush()
        inode.learn()
        if which & Set.MODE:
            os.chmod(inode.path, mode & 0o7777)
        if which & (Set.UID | Set.GID):
            os.chown(inode.path, uid if which & Set.UID else -1, gid if which & Set.GID else -1)
        if which & Set.SIZE:
            os.truncate(handle if which & Set.HANDLE else inode.path, size)
        elif which & Set.ATIME_NOW and which & Set.MTIME_NOW:
            os.utime(inode.path)
        elif which & (Set.ATIME | Set.MTIME):
            os.utime(inode.path, ns=(
                times[0] * 10 ** 9 + times[2] if which & Set.ATIME else inode.st.st_atime_ns,
                times[1] * 10 ** 9 + times[3] if which & Set.MTIME else inode.st.st_mtime_ns))
        inode.learn(is_own_change=True)
        return fuse.attributes(inode.st, inode.size)

    def access(self, inode, request):
        inode.revalidate()
        if not os.access(inode.path, request.fields("I")[0], effective_ids=True):
            fail(errno.EACCES)

    def readlink(self, inode, request):
        inode.revalidate()
        return os.readlink(b"", dir_fd=inode.fd)

    def statfs(self, inode, request):
        return fuse.space(os.statvfs(inode.path))

    # ---- files ----
    def _opened(self, inode, handle):
        self._files[handle] = OpenFile(inode, inode.found_as)
        paged, inode.paged_version = inode.paged_version, inode.version
        return fuse.opened(handle, fuse.KEEP_CACHE if paged == inode.version else 0)

    def open(self, inode, request):
        """Asks for the attributes of the inode that the name has led to, but not for the name."""
        inode.learn()
        return self._opened(inode, os.open(inode.path, request.fields("I")[0] & os.O_ACCMODE))

    def create(self, folder, request):
        (flags, mode), (name,) = request.fields("II"), request.names(16)
        flags &= os.O_ACCMODE | os.O_EXCL | os.O_TRUNC
        with self._changing(folder):
            handle = os.open(name, flags | os.O_CREAT, mode, dir_fd=folder.fd)
        return self._made(folder, name) + self._opened(folder.names[name], handle)

    def read(self, inode, request):
        handle, offset, size = request.fields("QQI")
        inode.flush()
        inode.learn()
        return os.pread(handle, size, offset)

    def write(self, inode, request):
        handle, offset, size = request.fields("QQI")
        inode.write(handle, offset, request.body[40:40 + size])
        return fuse.written(size)

    def fsync(self, inode, request):
        inode.flush()

    def flush(self, inode, request):
        """Comes at each close(), which also drops the POSIX locks of that process."""
        try:
            inode.flush()
        finally:
            self._unlock(inode, request.fields("16xQ")[0])

    def release(self, inode, request):
        handle, = request.fields("Q")
        file = self._files.pop(handle)
        with contextlib.suppress(OSError):
            inode.flush()
        self._unlock(inode, handle, request.fields("16xQ")[0])
        os.close(handle)
        folder, name = file.found_as
        if name.startswith(b".nfs") and file not in self._files.values():
            self._remove(folder, name, os.unlink)

    def flush_old_writes(self):
        for file in self._files.values():
            since_s = file.inode.dirty_since_s
            if since_s and time.monotonic() - since_s > DIRTY_MAX_S:
                with contextlib.suppress(OSError):
                    file.inode.flush()

    # ---- folders ----
    def opendir(self, folder, request):
        folder.learn()
        return fuse.opened(next(self._count))

    def readdir(self, folder, request):
        handle, offset, size = request.fields("QQI")
        if not offset or handle not in self._listings:
            self._listings[handle] = self.inodes.rows(folder)
        return fuse.listing(self._listings[handle], offset, size)

    def releasedir(self, folder, request):
        self._listings.pop(request.fields("Q")[0], None)

    def fsyncdir(self, folder, request):
        """The server has made each change durable."""

    # ---- locks ----
    def _lock(self, inode, request, command):
        """Each owner has a descriptor on the server. A flock is a lock of all bytes there."""
        handle, owner, start, end, kind, is_flock = request.fields("4QI4xI")
        if is_flock and (kind, fcntl.fcntl(handle, fcntl.F_GETFL) & os.O_ACCMODE) in WRONG_MODES:
            fail(errno.EBADF)
        inode.flush()
        key = inode, handle if is_flock else owner
        if key not in self._lockers:
            with as_root():
                self._lockers[key] = os.open(inode.path, os.O_RDWR)
        length = 0 if end >= fuse.LOCK_END else end - start + 1
        wanted = struct.pack(FLOCK_LAYOUT, kind, os.SEEK_SET, start, length, 0)
        return struct.unpack(FLOCK_LAYOUT, fcntl.fcntl(self._lockers[key], command, wanted))

    def _unlock(self, inode, *owners):
        for owner in owners:
            if (inode, owner) in self._lockers:
                os.close(self._lockers.pop((inode, owner)))

    def getlk(self, inode, request):
        kind, _, start, length, _ = self._lock(inode, request, fcntl.F_OFD_GETLK)
        return fuse.lock(start, start + length - 1 if length else fuse.LOCK_END, kind)

    def setlk(self, inode, request):
        self._lock(inode, request, fcntl.F_OFD_SETLK)
        with contextlib.suppress(OSError):
            inode.learn()       # the holder of a lock sees the newest data

    setlkw = setlk

    def init(self, inode, request):
        return fuse.greeting()


class Mount:
    """Passes requests to a client, with the permissions of their callers."""

    def __init__(self, client, device):
        self._client, self._device, self._blocked = client, device, {}
        self._methods = {op: getattr(client, op.name.lower(), None) for op in Op}

    def _serve(self, request):
        libc.setfsgid(request.gid)
        libc.setfsuid(request.uid)
        try:
            method = self._methods.get(request.op) or fail(errno.ENOSYS)
            self._device.answer(request, method(self._client.inodes[request.inode], request) or b"")
        except OSError as error:
            if request.op == Op.SETLKW and error.errno == errno.EAGAIN:
                self._blocked[request.number] = request
            else:
                self._device.answer(request, code=error.errno)

    def run(self):
        flushed_s = time.monotonic()
        while True:
            if request := self._device.receive(LOCK_POLL_S if self._blocked else 1):
                if request.op == Op.INTERRUPT:
                    if blocked := self._blocked.pop(request.fields("Q")[0], None):
                        self._device.answer(blocked, code=errno.EINTR)
                elif request.op not in (Op.FORGET, Op.BATCH_FORGET):
                    self._serve(request)
            for number in list(self._blocked):
                self._serve(self._blocked.pop(number))
            if time.monotonic() - flushed_s >= 1:
                self._client.flush_old_writes()
                flushed_s = time.monotonic()


def main(export, pid, mountpoint):
    os.umask(0)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    mount = Mount(Client(export), fuse.Device("nfs-model", pid, mountpoint))
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    with contextlib.suppress(EOFError):
        mount.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
