"""Start the self-test's rank processes and send commands to them."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Callable
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

import msgspec

from p2pkv.launch.child import Child, ProcessFailed
from p2pkv.selftest.messages import ENVIRONMENT_HINT, Failure, Message, SelfTestFailed

REPLY_S: Final = 300.0
"""Timeout in seconds for a reply from a self-test rank process. The timeout is long because eight processes can take
minutes to import PyTorch from a cold network mount.
"""
EXIT_S: Final = 10.0

Reply = TypeVar("Reply", bound=Message)


class _Process(NamedTuple):
    child: Child
    connection: Connection


class Ranks:
    """The self-test's rank processes, which run under the interpreter ``python`` and log to ``directory``."""

    def __init__(self, python: str, directory: Path) -> None:
        self._python = python
        self._directory = directory
        self._processes: list[_Process] = []

    def __len__(self) -> int:
        return len(self._processes)

    def start(self, name: str) -> None:
        """Start another rank process. ``name`` identifies it in error messages."""
        parent_end, child_end = Pipe()
        with child_end:
            command = [self._python, "-m", "p2pkv.selftest.rank", str(child_end.fileno())]
            try:
                child = Child(name, command, self._directory / f"rank{len(self)}.log", pass_fds=[child_end.fileno()])
            except OSError as error:
                parent_end.close()
                hint = "Check P2PKV_VLLM_PYTHON."
                raise SelfTestFailed(f"cannot run {self._python}: {error.strerror}", hint=hint) from error
        self._processes.append(_Process(child, parent_end))

    def ask(self, command: Message | Callable[[int], Message], kind: type[Reply]) -> list[Reply]:
        """Send a command to all rank processes, which execute it concurrently, and return their replies.

        Args:
            command: either a message to send to every process, or a function that takes a process index and returns the
                message for that process.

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
        """Shut down the rank processes. Each process is given time to detach from its agents and exit, and is killed if
        it does not.
        """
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
        code = child.wait(EXIT_S)
        if missing := re.search(r"No module named '[\w.]+'(?=\W*\Z)", child.tail()):
            raise SelfTestFailed(f"{child.name} cannot start: {missing[0]}", hint=ENVIRONMENT_HINT) from None
        raise SelfTestFailed(f"{child.name} exited with code {code}", hint=_log_of(child)) from None
    if isinstance(reply, Failure):
        raise SelfTestFailed(f"{child.name}: {reply.problem}", hint=reply.hint)
    return reply


def _log_of(child: Child) -> str:
    return f"Its log ends with: {' | '.join(child.tail().splitlines()[-5:]) or '(empty)'}"
