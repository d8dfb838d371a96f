"""Run a ``p2pkv`` command with its file system calls intercepted: ``python file_calls.py DIRECTORY agent ...``.

* While ``DIRECTORY/audit`` exists, each call on the event loop's thread is appended to it.
* While ``DIRECTORY/hang`` exists, each call for a path that starts with its content blocks, as on a hung mount.
  ``DIRECTORY/blocked`` then gets one byte per call.

Calls from native code are not seen.
"""

import os
import signal
import socket
import ssl
import sys
import threading
import time
import traceback
from pathlib import Path

IN_MEMORY = ("/proc/", "/sys/", "/dev/", "/memfd:")
EVENTS = {"open", "mmap.__new__", "subprocess.Popen", "ctypes.dlopen"} | {
    f"os.{name}"
    for name in ("listdir", "scandir", "mkdir", "rmdir", "remove", "rename", "chmod", "chown", "utime", "truncate")
}
WITHOUT_EVENTS = (
    *("stat", "lstat", "fstat", "statvfs", "fstatvfs", "access", "readlink", "fsync", "fdatasync", "close"),
    *("read", "readv", "pread", "preadv", "write", "writev", "pwrite", "pwritev", "posix_fallocate"),
)
inside = threading.local()


def read(path):
    try:
        return path.read_text()
    except FileNotFoundError:
        return ""


def on_call(name, target):
    if getattr(inside, "call", False):
        return
    inside.call = True
    try:
        path = os.readlink(f"/proc/self/fd/{target}") if isinstance(target, int) else os.path.abspath(target)
        if (path := os.fsdecode(path)).startswith("/") and not path.startswith(IN_MEMORY):
            intercept(name, path)
    except (OSError, TypeError):  # the call itself reports a bad argument
        pass
    finally:
        inside.call = False


def intercept(name, path):
    if threading.current_thread() is threading.main_thread() and AUDIT.exists():
        callers = [f"{each.filename}:{each.lineno}" for each in traceback.extract_stack()[:-3] if each.line]
        with AUDIT.open("a") as file:
            print(name, path, "from", *callers[-3:], file=file)
    if (prefix := read(HANG)) and path.startswith(prefix):
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # no handler runs in such a call
        with BLOCKED.open("a") as file:
            file.write(".")
        while HANG.exists():
            time.sleep(0.05)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def on_event(name, arguments):
    if name in EVENTS:
        on_call(name, arguments[0])
    elif name in ("socket.connect", "socket.bind") and arguments[0].family == socket.AF_UNIX:
        on_call(name, arguments[1])


def wrap(owner, name, position):
    real = getattr(owner, name)

    def wrapper(*arguments, **options):
        if len(arguments) > position:
            on_call(name, arguments[position])
        return real(*arguments, **options)

    setattr(owner, name, wrapper)


if __name__ == "__main__":
    from p2pkv.cli import main, process

    AUDIT, HANG, BLOCKED = (Path(sys.argv[1], name) for name in ("audit", "hang", "blocked"))
    process.STOP_S = 1.0
    sys.addaudithook(on_event)
    for function in WITHOUT_EVENTS:
        wrap(os, function, 0)
    wrap(sys.modules["posix"], "stat", 0)  # for imports, including those that fail
    for function in ("load_cert_chain", "load_verify_locations"):
        wrap(ssl.SSLContext, function, 1)
    main(sys.argv[2:])
