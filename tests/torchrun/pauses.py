"""Runs in which site b joins site a over a link that pauses.

As a program, this file is a tunnel on loopback: pauses.py PORT TARGET_PORT.
"""
import asyncio
import contextlib
import signal
import subprocess
import sys


class Tunnel:
    """hold(): it takes bytes and connections, and passes nothing on. cut(): it has died."""

    def __init__(self, port, target_port):
        self._command = [sys.executable, __file__, str(port), str(target_port)]
        self._process = None
        self.spec = {"coordinator": {"door": "a"}, "sites": [
            {"name": "a", "ranks": 1, "threads": 1, "door": f"127.0.0.1:{target_port}",
             "door_address": f"127.0.0.1:{port}"},
            {"name": "b", "ranks": 1, "threads": 1, "via": "join", "token": "reusable"}]}

    def __enter__(self):
        self.mend()
        return self

    def __exit__(self, *_):
        self.cut()

    def hold(self):
        self._process.send_signal(signal.SIGSTOP)

    def cut(self):
        self._process.kill()
        self._process.wait()

    def cut_near_legs(self):
        """The dialling ends lose their connections, and the accepting ends never learn of it."""
        self._process.send_signal(signal.SIGUSR1)

    def mend(self):
        if self._process and self._process.poll() is None:
            self._process.send_signal(signal.SIGCONT)
            return
        self._process = subprocess.Popen(self._command, stdout=subprocess.PIPE)
        with self._process.stdout as listens:
            assert listens.readline()


async def _carry(reader, writer, kept_open):
    with contextlib.suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
    if writer not in kept_open:
        writer.close()


async def _serve(port, target_port):
    legs, kept_open = {}, set()

    def cut_near_legs():
        kept_open.update(legs.values())
        for near in legs:
            near.transport.abort()

    async def pass_on(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", target_port)
            legs[writer] = far_writer
            await asyncio.gather(_carry(reader, far_writer, kept_open),
                                 _carry(far_reader, writer, kept_open))

    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, cut_near_legs)
    server = await asyncio.start_server(pass_on, "127.0.0.1", port)
    print("listens", flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(_serve(int(sys.argv[1]), int(sys.argv[2])))
