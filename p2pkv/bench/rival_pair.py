"""A rival's two processes, as the benchmark sees them: a holder on one host and a reader on the other."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Mapping
from types import TracebackType
from typing import NamedTuple

from p2pkv.bench.child import Child
from p2pkv.bench.hosts import Host, Hosts
from p2pkv.bench.rival_child import Shape, first_line, seconds_of


class Rival(NamedTuple):
    """``name``: of its file, ``rival_NAME.py``. ``package``: what that imports. ``transport``: beside which of ours it
    is measured. ``needs``: a hint where it does not run.

    ``engine``: it runs in vLLM's environment. ``spins``: it keeps a processor busy while it waits, which would be
    measured in everything else: it is stopped between gets.
    """

    name: str
    package: str
    transport: str
    needs: str
    env: Mapping[str, str] = {}
    engine: bool = False
    spins: bool = False

    @property
    def python(self) -> str:
        """What runs its processes."""
        return (self.engine and os.environ.get("P2PKV_VLLM_PYTHON")) or sys.executable

    def child(self, *arguments: str, host: Host | None = None) -> Child:
        """One of its processes."""
        return Child(
            f"rival_{self.name}", *arguments, env=self.env, prefix=host.prefix if host else (), python=self.python
        )


class Pair:
    """A holder with a ring of blocks and a reader without any, started, connected, and through the ring once."""

    def __init__(self, rival: Rival, shape: Shape, hosts: Hosts) -> None:
        self._rival = rival
        self.children: list[Child] = []
        try:
            holder = self._start(hosts.owner, "holder", *shape.arguments())
            self._start(hosts.reader, "reader", *shape.arguments(), holder)
            self._signal(signal.SIGSTOP)
        except BaseException:
            self.__exit__(None, None, None)
            raise

    def _start(self, host: Host, role: str, *arguments: str) -> str:
        self.children.append(self._rival.child(role, host.address, *arguments, host=host))
        return first_line(self._rival.name, self.children[-1], self._rival.needs)

    def _signal(self, number: int) -> None:
        for child in self.children if self._rival.spins else ():
            child.signal(number)

    def read(self, blocks: int) -> float | None:
        """Get the next blocks of the ring; seconds from the call to its result, or None where one did not come.

        Raises:
            IntegrityError: other bytes came. Unavailable, DeadlineExceeded: a process of the rival is gone, or stuck.
        """
        self._signal(signal.SIGCONT)
        try:
            return seconds_of(self._rival.name, self.children[-1].ask(str(blocks)))
        finally:
            self._signal(signal.SIGSTOP)

    def __enter__(self) -> Pair:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._signal(signal.SIGCONT)
        for child in reversed(self.children):
            child.__exit__(kind, error, at)
