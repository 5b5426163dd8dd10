"""Ranks that hold one model together, on one host or several: how they meet, what a host shares.

The agent says in the environment which host of its site this is, and at which address the others
reach it. All hosts of a site see its run directory.
"""
from __future__ import annotations

import array
import fcntl
import os
import socket
import struct
import time
from datetime import timedelta
from pathlib import Path
from typing import Any, Iterator, List, Optional, Tuple

import torch

MEET_S = 14 * 86400.0   # for the other ranks of a group; coordinator.start_seconds ends it sooner
ELEMENTS = 1 << 26  # that cross to other hosts at once
SIOCGIFCONF, IFREQ_BYTES = 0x8912, 40


def index() -> str:
    """Which host of its site this is; empty: the only one."""
    return os.environ.get("VIADUCT_HOST_INDEX", "")


def address() -> str:
    """Where the model's other ranks reach this one."""
    told = os.environ.get("VIADUCT_HOST_ADDRESS") if index() else ""
    return told or "127.0.0.1"


def _interfaces() -> Iterator[Tuple[str, str]]:
    """Name and address of each network interface."""
    room = array.array("B", bytes(256 * IFREQ_BYTES))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as s:
        asked = struct.pack("iP", len(room), room.buffer_info()[0])
        used = struct.unpack("iP", fcntl.ioctl(s, SIOCGIFCONF, asked))[0]
    for at in range(0, used, IFREQ_BYTES):
        name = room[at:at + 16].tobytes().split(b"\0")[0].decode()
        yield name.split(":")[0], socket.inet_ntoa(room[at + 20:at + 24].tobytes())
    six = Path("/proc/net/if_inet6")
    for line in six.read_text().splitlines() if six.exists() else ():
        words = line.split()
        yield words[5], socket.inet_ntop(socket.AF_INET6, bytes.fromhex(words[0]))


def interface(of: str) -> Optional[str]:
    """The interface that has this address; None: no one here, as behind address translation."""
    own = {found[4][0] for found in socket.getaddrinfo(of, None, type=socket.SOCK_STREAM)}
    return next((name for name, has in _interfaces() if has in own), None)


def choose_interface() -> None:
    """gloo and NCCL would guess which of this host's addresses the others can reach."""
    name = interface(address())
    if name:
        os.environ.setdefault("GLOO_SOCKET_IFNAME", name)
    if name and index():
        os.environ.setdefault("NCCL_SOCKET_IFNAME", f"={name}")


def meet(rank: int, together: int) -> Any:
    """The group's store: its first rank listens, and writes where into the run directory."""
    from torch.distributed import HashStore, TCPStore
    if together == 1:
        return HashStore()
    wait = timedelta(seconds=MEET_S)
    place = Path(os.environ["VIADUCT_RUN"]) / "state" / "mesh-{}-{}-{}".format(
        os.environ["VIADUCT_SITE"], os.environ["VIADUCT_INCARNATION"], rank // together)
    if rank % together == 0:
        store = TCPStore(address(), 0, together, True, wait, wait_for_workers=False)
        written = place.with_suffix(".new")
        written.write_text(f"{address()} {store.port}")
        written.replace(place)
        return store
    until = time.monotonic() + MEET_S
    # A network file system may remember for a minute that a file is not there, but lists anew.
    while place.name not in os.listdir(place.parent):
        if time.monotonic() > until:
            raise TimeoutError(f"viaduct.mesh: rank {rank - rank % together} of this site, which "
                               f"holds the model with this one, is not ready after {MEET_S:.0f} s")
        time.sleep(0.05)
    host, port = place.read_text().split()
    return TCPStore(host, int(port), together, False, wait, wait_for_workers=False)


class Shared:
    """fp32 elements that the ranks of one model fill together: each writes some, and after whole()
    all have all. One piece of memory on each host, which lasts as long as somebody uses it."""

    def __init__(self, elements: int, device: str) -> None:
        """All ranks of the model at once, after mesh(). device: the type of the mesh."""
        import torch.distributed as dist
        # not all_gather_object, which needs NumPy
        hosts = torch.zeros(dist.get_world_size(), dtype=torch.int64, device=device)
        hosts[dist.get_rank()] = own = int(index() or 0)
        dist.all_reduce(hosts)
        self._hosts: List[int] = hosts.tolist()
        first = self._hosts.index(own) == dist.get_rank()
        run = Path(os.environ["VIADUCT_RUN"])
        # The run clears away what bears its name, should this process die here.
        folder = Path(os.environ.get("VIADUCT_SHM_DIR") or "/dev/shm")
        path = folder / "viaduct-{}-{}-first-{}-{}-h{}".format(
            (run / "state" / "job").read_text().split()[0], os.environ["VIADUCT_SITE"],
            os.environ["VIADUCT_INCARNATION"],
            int(os.environ["VIADUCT_RANK"]) // len(self._hosts), own)
        if first:
            path.touch(mode=0o600)
        dist.barrier()
        self.flat = torch.from_file(str(path), shared=True, size=max(elements, 1),
                                    dtype=torch.float32)
        dist.barrier()
        if first:
            path.unlink()

    def whole(self) -> None:
        """All have written. What nobody on a host has written has only zero bits there."""
        import torch.distributed as dist
        dist.barrier()
        firsts = sorted({self._hosts.index(host) for host in self._hosts})
        if len(firsts) > 1:
            between = dist.new_group(firsts, backend="gloo")
            if dist.get_rank() in firsts:
                for piece in self.flat.view(torch.int32).split(ELEMENTS):
                    dist.all_reduce(piece, group=between)
            dist.barrier()
