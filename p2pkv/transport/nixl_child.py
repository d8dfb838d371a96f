"""The NIXL process: ``python -m p2pkv.transport.nixl_child``, started by :mod:`.nixl_process`.

It maps the arena that it inherits, registers it with NIXL once, and moves bytes when its agent says so. It sleeps while
nothing is in flight and no peer reads from here; else it progresses NIXL in a loop, with naps that grow while nothing
happens. It never unmaps or deregisters the arena, never imports torch, and never outlives its agent: the kernel kills
it with its parent, and it exits when the socket closes that is its standard input.

Crashing is allowed here: what it takes along is connections and transfers in flight, never a block.
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import importlib
import logging
import mmap
import os
import resource
import select
import signal
import socket
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from importlib.metadata import version
from types import ModuleType
from typing import Any, Final

import msgspec

from p2pkv import _native
from p2pkv.transport import nixl_wire as wire
from p2pkv.transport.rails import load_verbs
from p2pkv.wire.frame import FrameDecoder

PACKAGES: Final = ("nixl_cu13", "nixl_cu12")
"""NIXL's builds, in the order that its meta package tries them. That package is not used because it may import
torch."""
INSTALL_HINT: Final = "Install it (make nixl, or pip install --no-deps nixl-cu12 numpy), or set transport.kind to tcp"

SETTLE_S: Final = 0.25
"""NIXL forgets the parts of a transfer at its first error, so they may still land. UCX flushes a failed endpoint within
a few progress calls; nothing was ever seen to land later than this."""

SPIN_S: Final = 200e-6
NAP_MAX_S: Final = 1e-3
"""While peers read from here: a tenth of a core at most, instead of all of it."""
STALLED_NAP_MAX_S: Final = 20e-3
"""While only transfers of our own are in flight, of which nothing comes."""
IDLE_S: Final = 0.1
"""UCX has housekeeping to do, and a peer may connect whose SERVE did not reach us."""

WORK_S: Final = 10e-6
"""NIXL does not tell whether progress did anything. An empty call takes 1 us, or 5 with cold caches."""

PROBE_BYTES: Final = 8
RECEIVE_BYTES: Final = 1 << 14
PR_SET_PDEATHSIG: Final = 1
PR_SET_TIMERSLACK: Final = 29


class Transfer:
    """A posted READ."""

    __slots__ = ("handle", "peer", "request_id", "settled_at")

    def __init__(self, request_id: int, peer: str, handle: Any) -> None:
        self.request_id = request_id
        self.peer = peer
        self.handle = handle
        self.settled_at: float | None = None  # set once it has failed


class Worker:
    """Does what the agent says. Never waits for a peer.

    A transfer that has not ended is never released: that would free the handle, not stop the bytes. A peer is
    disconnected only when nothing from it is in flight.

    Args:
        nixl: a ``nixl_agent``, used by one thread.
        scratch: address of registered memory for the first bytes from a new peer.
        say: sends an answer.
    """

    def __init__(self, nixl: Any, scratch: int, say: Callable[[msgspec.Struct, int], None]) -> None:
        self._nixl = nixl
        self._scratch = scratch
        self._say = say
        self._peers: set[str] = set()
        self._leaving: set[str] = set()  # those of them to be disconnected
        self._transfers: list[Transfer] = []
        self._serve_until = 0.0
        self._worked_at = 0.0

    def handle(self, message: msgspec.Struct, request_id: int, now: float) -> None:
        """Begin what the agent asks for."""
        match message:
            case wire.Read():
                self._read(request_id, message.peer, message.local, message.remote, now)
            case wire.Connect():
                self._connect(request_id, message, now)
            case wire.Disconnect():
                self._leaving |= self._peers & {message.name}
                self._let_go()
            case wire.Serve():
                self._serve_until = message.until
                self._worked_at = now
            case wire.Ping():
                self._say(wire.Ended(), request_id)
            case _:
                raise ValueError(f"{type(message).__name__} is no message of an agent")

    def step(self, now: float) -> None:
        """Progress everything once, and tell what has ended."""
        began = time.monotonic()
        self._nixl.get_new_notifs()
        took_s = time.monotonic() - began
        if took_s > WORK_S:
            self._worked_at = now + took_s
        for transfer in list(self._transfers):
            self._look_at(transfer, self._nixl.check_xfer_state, now)
        if self._leaving:
            self._let_go()

    def wait_s(self, now: float) -> float:
        """How long the agent may be listened to before the next :meth:`step`."""
        serving = now < self._serve_until
        if not serving and not self._transfers:
            return IDLE_S
        quiet_s = now - self._worked_at
        return 0.0 if quiet_s < SPIN_S else min(quiet_s / 8, NAP_MAX_S if serving else STALLED_NAP_MAX_S)

    def _connect(self, request_id: int, peer: wire.Connect, now: float) -> None:
        """The first read carries UCX's handshake, for which both sides must progress."""
        try:
            if peer.name in self._leaving:
                raise ValueError("something from its earlier connection is still in flight")
            name = self._nixl.add_remote_agent(peer.metadata).decode("utf-8", "replace")
            if name != peer.name:
                if name not in self._peers:
                    self._disconnect(name)
                raise ValueError(f"its metadata is that of {name!r}")
        except Exception as error:  # NIXL's have no common base
            return self._refuse(request_id, error)
        self._peers.add(name)
        return self._read(request_id, name, [(self._scratch, PROBE_BYTES, 0)], [(peer.address, PROBE_BYTES, 0)], now)

    def _let_go(self) -> None:
        """Disconnect the peers that are to be, and from which nothing is in flight."""
        for name in self._leaving - {transfer.peer for transfer in self._transfers}:
            self._leaving.discard(name)
            self._peers.discard(name)
            self._disconnect(name)

    def _disconnect(self, name: str) -> None:
        try:
            self._nixl.remove_remote_agent(name)
        except Exception as error:  # it has dropped the peer by itself: there is nothing left to free
            logging.debug("cannot disconnect %s: %s", name, error)

    def _read(self, request_id: int, peer: str, local: wire.Descriptors, remote: wire.Descriptors, now: float) -> None:
        nixl = self._nixl
        try:  # which checks that all of it is registered memory
            handle = nixl.initialize_xfer(
                "READ", nixl.get_xfer_descs(local, "DRAM"), nixl.get_xfer_descs(remote, "DRAM"), peer
            )
        except Exception as error:
            return self._refuse(request_id, error)
        transfer = Transfer(request_id, peer, handle)
        self._transfers.append(transfer)
        self._worked_at = now
        return self._look_at(transfer, nixl.transfer, now)

    def _refuse(self, request_id: int, error: Exception) -> None:
        self._say(wire.Failed(describe(error)), request_id)
        self._say(wire.Ended(), request_id)

    def _look_at(self, transfer: Transfer, ask: Callable[[Any], str], now: float) -> None:
        """``ask``: NIXL's call that posts the transfer, or tells its state."""
        if transfer.settled_at is None:
            try:
                state = ask(transfer.handle)
                if state == "PROC":
                    return
                if state != "DONE":
                    raise RuntimeError("NIXL gives no reason")
            except Exception as error:
                transfer.settled_at = now + SETTLE_S
                self._say(wire.Failed(describe(error)), transfer.request_id)
                return
        elif now < transfer.settled_at:
            return
        self._transfers.remove(transfer)
        self._worked_at = now
        self._say(wire.Ended(), transfer.request_id)
        try:
            self._nixl.release_xfer_handle(transfer.handle)
        except Exception as error:
            logging.warning("a transfer that has ended cannot be released: %s", error)


def describe(error: Exception) -> str:
    """For the agent's log."""
    return f"{type(error).__name__}: {error}"[:1_000]


def _compatible_builds() -> Sequence[str]:
    """Return the builds that this process may import.

    Only one build can be loaded, and an engine that imports NIXL itself takes the one for torch's CUDA version.
    """
    if loaded := [package for package in PACKAGES if sys.modules.get(package) is not None]:
        return loaded
    cuda = getattr(getattr(sys.modules.get("torch"), "version", None), "cuda", None)
    return [f"nixl_cu{cuda.partition('.')[0]}"] if cuda else PACKAGES


def load_nixl() -> ModuleType:
    """Import the NIXL build that suits this process.

    Raises:
        ImportError: it is not installed, or cannot be loaded.
    """
    load_verbs()
    reasons = []
    for package in _compatible_builds():
        try:
            return importlib.import_module(package)
        except ImportError as error:
            reasons.append(f"{package}: {error}")
    raise ImportError("; ".join(reasons))


def start(options: argparse.Namespace, say: Callable[[msgspec.Struct, int], None]) -> Worker:
    """Create the NIXL agent and register the arena; the agent hears of success."""
    module = load_nixl()
    logging.getLogger("nixl").setLevel(logging.WARNING)
    if (there := os.fstat(options.arena_fd).st_size) < options.arena_bytes:
        raise ValueError(f"the arena has {there} bytes, not {options.arena_bytes}")
    arena = _native.Mapping(options.arena_fd, options.arena_bytes, True)
    scratch = mmap.mmap(-1, mmap.PAGESIZE)
    scratch_base = ctypes.addressof(ctypes.c_char.from_buffer(scratch))
    nixl = module.nixl_agent(options.name, module.nixl_agent_config(enable_prog_thread=False, backends=[]))
    nixl.create_backend("UCX", {"ucx_error_handling_mode": "peer"})
    regions = [(arena.address, options.arena_bytes, 0, ""), (scratch_base, mmap.PAGESIZE, 0, "")]
    registered = nixl.register_memory(regions, "DRAM")
    globals()["_kept"] = arena, scratch, registered  # for as long as the process lives: peers have the address
    package = module.__name__.replace("_", "-")
    say(wire.Ready(nixl.get_agent_metadata(), arena.address, f"{package} {version(package)}"), 0)
    return Worker(nixl, scratch_base, say)


def run(worker: Worker, agent: socket.socket) -> None:
    """Work until the agent goes away."""
    decoder = FrameDecoder()
    while True:
        if select.select([agent], [], [], worker.wait_s(time.monotonic()))[0]:
            data = agent.recv(RECEIVE_BYTES)
            if not data:
                return
            for frame in decoder.feed(data):
                worker.handle(wire.CODEC.decode(frame), frame.request_id, time.monotonic())
        worker.step(time.monotonic())


def bind_to_parent(parent_pid: int) -> None:
    """Die with the agent, even if it is killed between two of our instructions."""
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    libc.prctl(PR_SET_TIMERSLACK, 1, 0, 0, 0)  # naps of 20 us, not of 20 + 50
    if os.getppid() != parent_pid:
        os._exit(os.EX_OK)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # of a terminal: the agent decides
    _, hard = resource.getrlimit(resource.RLIMIT_CORE)
    resource.setrlimit(resource.RLIMIT_CORE, (0, hard))  # a core would contain the arena


def main() -> None:
    """Parse the command line of :class:`~.nixl_process.NixlProcess`, start, run.

    The process ends without running destructors: UCX's may wait for peers."""
    parser = argparse.ArgumentParser(prog="nixl_child")
    parser.add_argument("--arena-fd", type=int, required=True)
    parser.add_argument("--arena-bytes", type=int, required=True)
    parser.add_argument("--name", required=True)
    parser.add_argument("--parent-pid", type=int, required=True)
    options = parser.parse_args()
    bind_to_parent(options.parent_pid)
    agent = socket.socket(fileno=sys.stdin.fileno())

    def say(message: msgspec.Struct, request_id: int) -> None:
        agent.sendall(wire.CODEC.encode(message, request_id))

    try:
        worker = start(options, say)
    except Exception as error:
        say(wire.Fatal(describe(error), INSTALL_HINT if isinstance(error, ImportError) else "Run p2pkv doctor"), 0)
        os._exit(os.EX_UNAVAILABLE)
    gc.collect()
    gc.freeze()
    try:
        run(worker, agent)
    except ConnectionError:  # the agent is gone
        pass
    except BaseException:
        traceback.print_exc()
        os._exit(os.EX_SOFTWARE)
    os._exit(os.EX_OK)


if __name__ == "__main__":
    main()
