"""Starts and drives the two processes that benchmark a third-party KV cache system. The holder process stores blocks on
one host, and the reader process reads them from a second host.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Mapping
from types import TracebackType
from typing import NamedTuple

from p2pkv.launch.child import Child
from p2pkv_benchmarks.baselines.child import BaselineWorkload, first_line, parse_reply
from p2pkv_benchmarks.harness.child import start_module
from p2pkv_benchmarks.harness.hosts import Host, Hosts


class Baseline(NamedTuple):
    """A third-party KV cache system that ``p2pkv bench fetch`` can measure for comparison.

    Attributes:
        name: the module in this package that implements the baseline's processes.
        package: the third-party package that the module imports.
        transport: the p2pkv transport that the baseline is compared with.
        hint: the suggested fix to show if the baseline cannot run.
        env: extra environment variables for the baseline's processes.
        engine: whether the baseline runs in vLLM's Python environment.
        busy_waits: whether the baseline busy-waits. If so, it is paused between reads so that it does not slow the
            other systems.
    """

    name: str
    package: str
    transport: str
    hint: str
    env: Mapping[str, str] = {}
    engine: bool = False
    busy_waits: bool = False

    @property
    def python(self) -> str:
        """The Python interpreter that runs the baseline's processes."""
        return (self.engine and os.environ.get("P2PKV_VLLM_PYTHON")) or sys.executable

    def child(self, *arguments: str, host: Host | None = None) -> Child:
        """Start one of the baseline's processes."""
        return start_module(
            f"baselines.{self.name}", *arguments, env=self.env, prefix=host.prefix if host else (), python=self.python
        )


class BaselinePair:
    """The two processes that benchmark a third-party KV cache system: a holder that stores blocks, and a reader that
    reads them. On construction, the reader connects and reads every block once as a warm-up.
    """

    def __init__(self, baseline: Baseline, shape: BaselineWorkload, hosts: Hosts) -> None:
        self._baseline = baseline
        self.children: list[Child] = []
        try:
            holder = self._start(hosts.owner, "holder", *shape.arguments())
            self._start(hosts.reader, "reader", *shape.arguments(), holder)
            self._signal(signal.SIGSTOP)
        except BaseException:
            self.__exit__(None, None, None)
            raise

    def _start(self, host: Host, role: str, *arguments: str) -> str:
        self.children.append(self._baseline.child(role, host.address, *arguments, host=host))
        return first_line(self._baseline.name, self.children[-1], self._baseline.hint)

    def _signal(self, number: int) -> None:
        for child in self.children if self._baseline.busy_waits else ():
            child.signal(number)

    def read(self, blocks: int) -> float | None:
        """Get the next ``blocks`` blocks. Return the duration in seconds, or None if a block did not arrive.

        Raises:
            IntegrityError: the reader received corrupt data.
            ProcessFailed: the reader process exited or is unresponsive.
        """
        self._signal(signal.SIGCONT)
        try:
            return parse_reply(self._baseline.name, self.children[-1].ask(str(blocks)))
        finally:
            self._signal(signal.SIGSTOP)

    def __enter__(self) -> BaselinePair:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._signal(signal.SIGCONT)
        for child in reversed(self.children):
            child.stop()
