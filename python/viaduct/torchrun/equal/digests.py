"""Keyed digests of a site's files, piece by piece."""
from __future__ import annotations

import functools
import hashlib
import os
import stat

WHOLE_BYTES = 1 << 20       # piece 0 covers a file of this size, and samples a larger one
SAMPLES, SAMPLE_BYTES = 64, 1 << 14
PIECE_BYTES = 1 << 24       # of each further piece
# A checkout on Windows gives these other ends of lines.
TEXT = (".py", ".sh", ".yaml", ".yml", ".json", ".toml", ".ini", ".cfg", ".gin", ".jsonnet",
        ".jinja")


def last_piece(size_bytes: int) -> int:
    return -(-size_bytes // PIECE_BYTES) if size_bytes > WHOLE_BYTES else 0


class Digests:
    def __init__(self, key: bytes) -> None:
        self._keyed = hashlib.sha256(key)   # processors have instructions for it
        # Each other site asks for the same pieces, and this site reads them too.
        self._remembered = functools.lru_cache(1 << 16)(self._of_large_file)

    def of_bytes(self, data: bytes) -> str:
        digest = self._keyed.copy()
        digest.update(data)
        return digest.hexdigest()[:20]      # nobody can extend a digest of which a part is missing

    def of_text(self, text: str) -> str:
        return self.of_bytes(os.fsencode(text))

    def _of_large_file(self, path: str, piece: int, size_bytes: int, *_stamp: int) -> str:
        if piece:
            end, block_bytes = min(piece * PIECE_BYTES, size_bytes), WHOLE_BYTES
            offsets = list(range((piece - 1) * PIECE_BYTES, end, block_bytes))
        else:
            block_bytes = SAMPLE_BYTES
            offsets = [i * (size_bytes - block_bytes) // (SAMPLES - 1) for i in range(SAMPLES)]
        digest = hashlib.sha256(b"%d" % size_bytes)
        with open(path, "rb", buffering=0) as file:
            # These pages must not push the program's own out of the cache.
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_NOREUSE)
            for offset in offsets:
                digest.update(os.pread(file.fileno(), block_bytes, offset))
        return self.of_bytes(digest.digest())

    def of_file(self, path: str, piece: int) -> tuple[str, int]:
        """Returns the digest and the file's size. Only a readable, regular file has a digest."""
        try:
            status = os.stat(path)      # an open would disturb a pipe or a device
            if not stat.S_ISREG(status.st_mode):
                return "", 0
            if status.st_size > WHOLE_BYTES:
                return self._remembered(path, piece, status.st_size, status.st_ino,
                                        status.st_ctime_ns), status.st_size
            descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
            try:
                data = os.read(descriptor, status.st_size + 1)
            finally:
                os.close(descriptor)
        except OSError:
            return "", 0
        return self.of_bytes(b"\n".join(data.splitlines()) if path.endswith(TEXT)
                             else data), status.st_size
