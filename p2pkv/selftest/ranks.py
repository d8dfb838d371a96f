"""The self-test's rank processes, as their parent sees them."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

import msgspec

from p2pkv.demo.processes import Child, ProcessFailed
from p2pkv.selftest.messages import Failure, Message, SelfTestFailed

REPLY_S: Final = 300.0
"""Importing PyTorch and vLLM from a cold network file system, in eight processes at once, can take minutes."""
EXIT_S: Final = 10.0

Reply = TypeVar("Reply", bound=Message)


class _Process(NamedTuple):
    child: Child
    connection: Connection


class Ranks:
    """Processes of the interpreter ``python``, which log to files in ``directory``."""

    def __init__(self, python: str, directory: Path) -> None:
        self._python = python
        self._directory = directory
        self._processes: list[_Process] = []

    def __len__(self) -> int:
        return len(self._processes)

    def start(self, name: str) -> None:
        """Start one more process. Error messages call it ``name``."""
        ours, theirs = Pipe()
        with theirs:
            command = [self._python, "-m", "p2pkv.selftest.rank", str(theirs.fileno())]
            try:
                child = Child(name, command, self._directory / f"rank{len(self)}.log", pass_fds=[theirs.fileno()])
            except OSError as error:
                ours.close()
                hint = "Check P2PKV_VLLM_PYTHON."
                raise SelfTestFailed(f"cannot run {self._python}: {error.strerror}", hint=hint) from error
        self._processes.append(_Process(child, ours))

    def ask(self, command: Message | Callable[[int], Message], kind: type[Reply]) -> list[Reply]:
        """Have all processes execute a command concurrently, and return their replies.

        Args:
            command: the same for all, or a function of the process's number.

        Raises:
            SelfTestFailed: the command failed, or a process died or did not reply in time.
        """
        for number, process in enumerate(self._processes):
            with contextlib.suppress(OSError):  # waiting for the reply reports a dead process
                message = command if isinstance(command, Message) else command(number)
                process.connection.send_bytes(msgspec.msgpack.encode(message))
        deadline = time.monotonic() + REPLY_S
        return [_reply(process, kind, deadline) for process in self._processes]

    def close(self) -> None:
        """Let the processes detach from their agents and exit; kill those that do not."""
        try:
            for process in self._processes:
                process.connection.close()
            deadline = time.monotonic() + EXIT_S
            for process in self._processes:
                with contextlib.suppress(ProcessFailed):
                    process.child.wait(max(0.0, deadline - time.monotonic()))
        finally:
            while self._processes:
                self._processes.pop().child.kill()


def _reply(process: _Process, kind: type[Reply], deadline: float) -> Reply:
    child, connection = process
    try:
        if not connection.poll(max(0.0, deadline - time.monotonic())):
            raise SelfTestFailed(f"{child.name} did not reply within {REPLY_S:.0f} s", hint=_log_of(child))
        reply: Reply | Failure = msgspec.msgpack.decode(connection.recv_bytes(), type=kind | Failure)
    except (EOFError, OSError):
        raise SelfTestFailed(f"{child.name} exited with code {child.wait(EXIT_S)}", hint=_log_of(child)) from None
    if isinstance(reply, Failure):
        raise SelfTestFailed(f"{child.name}: {reply.problem}", hint=reply.hint)
    return reply


def _log_of(child: Child) -> str:
    return f"Its log ends with: {' | '.join(child.tail().splitlines()[-5:]) or '(empty)'}"
