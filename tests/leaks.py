"""A pytest plugin that fails the test that leaks a file descriptor.

After a test that leaves new descriptors open, it collects garbage, so that a ``ResourceWarning`` fails that test and
not a later one. Files and sockets that are still open after that are leaks too. Other tests pay for two listings of
the descriptors.
"""

from __future__ import annotations

import contextlib
import gc
import os
import sys
import time
from collections.abc import Generator
from typing import Any, Final, NamedTuple

import pytest

CLOSE_TIMEOUT_S: Final = 20.0
"""Time that background threads have to close their descriptors."""
POLL_INTERVAL_S: Final = 0.02
PER_PROCESS: Final = ("pipe:", "anon_inode:", "/memfd:p2pkv-files-")
"""Kinds of descriptors that uvloop, the fork server and the watch of model files open on first use, and never close."""


class Descriptor(NamedTuple):
    number: int
    target: str


def open_descriptors() -> set[Descriptor]:
    found = set()
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):  # closed since the listing
            found.add(Descriptor(int(name), os.readlink(f"/proc/self/fd/{name}")))
    return found


def collect_garbage() -> list[str]:
    """Collect garbage, and return the errors of its finalizers. The warning filters make ``ResourceWarning`` one."""
    errors: list[str] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "unraisablehook", lambda raised: errors.append(repr(raised.exc_value)))
        gc.collect()
    return errors


class LeakCheck:
    """The plugin. It looks for descriptors that stay open only in ``strict_directories``, and not in ``long`` tests."""

    def __init__(self, strict_directories: tuple[str, ...], close_timeout_s: float = CLOSE_TIMEOUT_S) -> None:
        self._strict_directories = strict_directories
        self._close_timeout_s = close_timeout_s
        self._known: set[Descriptor] = set()
        self._has_failed = False
        self._shared_fixtures: set[pytest.FixtureDef[Any]] = set()
        self._deferred: dict[Descriptor, str] = {}  # the tests that opened what a shared fixture may still close

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self) -> Generator[None, object, object]:
        self._known = open_descriptors()
        self._has_failed = False
        with pytest.MonkeyPatch.context() as patch:
            # An agent that starts in this process would exempt the test's objects from every collection.
            patch.setattr(gc, "freeze", lambda: None)
            patch.setattr(gc, "unfreeze", lambda: None)
            return (yield)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._has_failed |= report.failed

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[Any]) -> Generator[None, object, object]:
        if fixturedef.scope in ("class", "module"):
            self._shared_fixtures.add(fixturedef)
        if fixturedef.scope not in ("package", "session"):
            return (yield)
        before = open_descriptors()
        try:
            return (yield)
        finally:
            self._known |= open_descriptors() - before

    def pytest_fixture_post_finalizer(self, fixturedef: pytest.FixtureDef[Any]) -> None:
        self._shared_fixtures.discard(fixturedef)

    # Outermost, so that the log capture has released its records, which may refer to the test's objects.
    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_teardown(self, item: pytest.Function) -> Generator[None, None, None]:
        yield
        opened = open_descriptors() - self._known
        due = {}
        if not self._shared_fixtures:
            due = self._deferred
            self._deferred = {}
        if self._has_failed or not (opened or due):
            return
        item.funcargs.clear()  # pytest would keep the fixtures' values until after the report
        leaks = collect_garbage()
        if self._is_strict(item):
            owners = {each: item.nodeid for each in opened if not each.target.startswith(PER_PROCESS)}
            uses_shared_fixture = any(each.argname in item.fixturenames for each in self._shared_fixtures)
            if uses_shared_fixture:
                self._deferred |= owners
            else:
                due |= owners
        leaks += self._wait_until_closed(due)
        if leaks:
            pytest.fail("\n".join(["descriptors were leaked:", *leaks]), pytrace=False)

    def _is_strict(self, item: pytest.Item) -> bool:
        return item.nodeid.startswith(self._strict_directories) and not item.get_closest_marker("long")

    def _wait_until_closed(self, owners: dict[Descriptor, str]) -> list[str]:
        """Wait for the descriptors to be closed, and describe those that were leaked."""
        leaks = []
        deadline = time.monotonic() + self._close_timeout_s
        while left := owners.keys() & open_descriptors():
            if time.monotonic() >= deadline:
                leaks += [f"{each.target} (descriptor {each.number}) of {owners[each]}" for each in sorted(left)]
                break
            time.sleep(POLL_INTERVAL_S)
            leaks += collect_garbage()
        return leaks
