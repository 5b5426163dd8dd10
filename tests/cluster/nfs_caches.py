"""What one NFS client remembers of the server's files, by the rules and defaults of Linux."""
import contextlib
import errno
import os
import stat
import time

from cluster.fuse import fail

FILE_CACHE_S, FOLDER_CACHE_S = (3, 60), (30, 60)    # acregmin and acregmax; acdirmin and acdirmax
DIRTY_MAX_BYTES, DIRTY_MAX_S = 8 << 20, 30


class Inode:
    """A file handle, with the caches that belong to it."""

    def __init__(self, number, fd, on_stale):
        self.number, self.fd, self._on_stale = number, fd, on_stale
        self.st = os.fstat(fd)
        self._limits_s = FOLDER_CACHE_S if stat.S_ISDIR(self.st.st_mode) else FILE_CACHE_S
        self._learned_s, self._valid_s = time.monotonic(), self._limits_s[0]
        self.is_stale = False
        self.names = {}             # of a folder; None stands for a name that is missing
        self.rows = None            # of a folder: its listing
        self.knows_access = False   # if not, the next lookup asks, and so learns the attributes
        self.found_as = None        # the folder and the name of the last lookup
        self.paged_version = None   # that of the data in the kernel's page cache
        self._dirty, self._dirty_bytes, self._dirty_end, self.dirty_since_s = [], 0, 0, None

    @property
    def path(self):
        """Leads to the file on the server."""
        return fail(errno.ESTALE) if self.is_stale else f"/proc/self/fd/{self.fd}"

    @property
    def version(self):
        return self.st.st_ctime_ns, self.st.st_size

    @property
    def size(self):
        return max(self.st.st_size, self._dirty_end)

    def learn(self, is_own_change=False):
        """Takes the attributes from an answer of the server. A file without a name is stale."""
        st = os.stat(self.path)
        if not st.st_nlink:
            self.is_stale = True
            self._on_stale(self)
            fail(errno.ESTALE)
        before, self.st, now_s = self.version, st, time.monotonic()
        if is_own_change:
            self.rows = None
        elif self.version != before:
            self.names, self.rows, self.knows_access = {}, None, False
            self._valid_s = self._limits_s[0]
        elif now_s - self._learned_s >= self._valid_s:
            self._valid_s = min(2 * self._valid_s, self._limits_s[1])
        self._learned_s = now_s

    def still_has(self, name, inode):
        """What the server would say of this folder. The caches learn nothing from it."""
        with contextlib.suppress(OSError):
            return os.lstat(name, dir_fd=self.fd).st_ino == inode.st.st_ino
        return False

    def revalidate(self):
        """Asks the server only if the attributes have expired."""
        if self.is_stale or time.monotonic() - self._learned_s >= self._valid_s:
            self.learn()

    def write(self, fd, offset, data):
        """The server gets the data at the next flush."""
        self._dirty.append((fd, offset, data))
        self._dirty_bytes += len(data)
        self._dirty_end = max(self._dirty_end, offset + len(data))
        self.dirty_since_s = self.dirty_since_s or time.monotonic()
        if self._dirty_bytes > DIRTY_MAX_BYTES:
            self.flush()

    def flush(self):
        dirty = self._dirty
        self._dirty, self._dirty_bytes, self._dirty_end, self.dirty_since_s = [], 0, 0, None
        if dirty:
            self.learn()
            for fd, offset, data in dirty:
                if os.pwrite(fd, data, offset) < len(data):
                    fail(errno.ENOSPC)
            self.learn(is_own_change=True)


class Inodes:
    """All that a client has seen. The kernel knows each by its number, and the export by 1."""

    def __init__(self, export):
        self._numbered, self._living = [None], {}
        self._adopt(os.open(export, os.O_PATH))

    def __getitem__(self, number):
        return self._numbered[number]

    def _adopt(self, fd):
        key = os.fstat(fd).st_ino
        if key in self._living:
            os.close(fd)
        else:
            self._living[key] = Inode(len(self._numbered), fd, self._release)
            self._numbered.append(self._living[key])
        return self._living[key]

    def _release(self, inode):
        os.close(self._living.pop(inode.st.st_ino).fd)
        # The kernel walks a path only once more, and must not meet a stale folder then.
        folder, _ = inode.found_as or (None, None)
        if folder and not folder.is_stale and not os.fstat(folder.fd).st_nlink:
            with contextlib.suppress(OSError):
                folder.learn()

    def ask_for(self, folder, name):
        """Looks a name up at the server, and remembers the answer, even if it is None."""
        try:
            inode = self._adopt(os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=folder.fd))
            inode.learn()
        except OSError as error:
            if error.errno == errno.ESTALE and not folder.is_stale:
                return self.ask_for(folder, name)   # replaced just now; a server's lookup is atomic
            if error.errno not in (errno.ENOENT, errno.ESTALE):
                raise
            inode = None
        folder.names[name] = inode
        return inode

    def look_up(self, folder, name):
        """A name stays valid for as long as the cached attributes of its folder do not change."""
        if folder.knows_access:
            folder.revalidate()
        else:
            folder.learn()
            folder.knows_access = True
        if name not in folder.names or (folder.names[name] and folder.names[name].is_stale):
            folder.learn()
            self.ask_for(folder, name)
        return folder.names[name]

    def rows(self, folder):
        """A listing from the server also brings the attributes of each entry (READDIRPLUS)."""
        folder.revalidate()
        if folder.rows is None:
            folder.learn()
            found = {name: self.ask_for(folder, name) for name in os.listdir(folder.path.encode())}
            folder.rows = [(name, inode.st) for name, inode in {
                b".": folder, b"..": folder, **found}.items() if inode]
        return folder.rows
