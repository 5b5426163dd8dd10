"""Stands in for a script that runs in a fork of fork_server.py, and ends as that script does.

usage: preloaded.py SOCKET [-u] SCRIPT|-m MODULE|-c CODE [ARGUMENT]...
"""
# Thousands of these start in a run. The public modules take four times as long to import.
import _signal as signal
import _socket as socket
import marshal
import os
import sys


def ask(path, **request):
    """Sends a request with the standard streams. The answer on the link is an exit code."""
    link = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    link.connect(path)
    streams = b"".join(number.to_bytes(4, sys.byteorder) for number in range(3))
    link.sendmsg([marshal.dumps(request)], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, streams)])
    return link


def pass_on(link, number):
    try:
        link.send(bytes([number]))
    except OSError:     # the script has just ended
        return


def stand_in(path, *words, group=None):
    """With a `group`, the script joins that process group, and gets its signals from there."""
    link = ask(path, words=list(words), folder=os.getcwd(), environment=dict(os.environ),
               group=group, stand_in=os.getpid())
    caught = ()
    if group or os.environ.get("TEST_PASS_SIGNALS"):    # the last one is viaduct.ending.END_SIGNAL
        caught = signal.SIGTERM, signal.SIGINT, signal.SIGRTMIN + 6
    for each in caught:
        signal.signal(each, signal.SIG_IGN if group else lambda number, _: pass_on(link, number))
    try:
        code = int(link.recv(16))
    except ConnectionResetError:    # a signal came too late to be read; the code is still there
        code = int(link.recv(16))
    if -code in caught:
        signal.signal(-code, signal.SIG_DFL)
    if code < 0:
        os.kill(os.getpid(), -code)
    os._exit(code)


if __name__ == "__main__":
    stand_in(*sys.argv[1:])
