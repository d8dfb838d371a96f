"""Shared test configuration: agents' logs in failure reports, Hypothesis settings, leaks, and skipped tests."""

from __future__ import annotations

import contextlib
import gc
import importlib.util
import os
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest

# gRPC reads this when it is imported. Otherwise it restarts its threads in each forked child, and aborts the child if
# they find their descriptors closed before the exec.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

from tests.cluster.agents import Cluster
from tests.cluster.collector import Collector
from tests.leaks import LeakCheck

with contextlib.suppress(ImportError):  # an engine's environment has no Hypothesis
    from hypothesis import HealthCheck, settings

    # Hypothesis's 200 ms deadline is flaky when all cores are busy. TEST_EXPLORE=1 tries new examples.
    settings.register_profile(
        "p2pkv",
        settings.default,
        deadline=None,
        derandomize=not os.environ.get("TEST_EXPLORE"),
        database=None,
        suppress_health_check=[HealthCheck.too_slow],
    )
    settings.load_profile("p2pkv")

STRICT_UNITS = """
bench cli client config demo docs fetch gossip index keeper launch native plan query scheduler scripts store
"""
"""Directories in ``tests/unit`` whose tests must also close the descriptors that are not garbage."""


def pytest_configure(config: pytest.Config) -> None:
    """Check for leaks, except in an engine's environment, whose imports make each garbage collection slow."""
    if importlib.util.find_spec("vllm") is None:
        directories = ("tests/benchmarks/", *(f"tests/unit/{name}/" for name in STRICT_UNITS.split()))
        config.pluginmanager.register(LeakCheck(directories))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--list-skipped", type=Path, help="write the skipped tests to this file; `pytest @FILE` runs them")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Write the ``--list-skipped`` file. A module that was skipped entirely takes one line."""
    if path := config.getoption("--list-skipped"):
        names = {report.nodeid for report in terminalreporter.stats.get("skipped", [])}
        path.write_text("".join(f"{name}\n" for name in sorted(names)))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """``TEST_SHORT=1`` deselects the tests that are marked ``long``."""
    if os.environ.get("TEST_SHORT") == "1":
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("long")])
        items[:] = [item for item in items if not item.get_closest_marker("long")]


def pytest_collection_finish() -> None:
    """Exempt the imported modules and the collected tests from garbage collections, which would each visit them all."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Generator[None, Any, Any]:
    """Add the logs of the agents in ``item.clusters`` to the report of a failure."""
    report = yield
    if report.failed:
        for cluster in getattr(item, "clusters", []):
            report.sections += list(cluster.logs())
    # A lone surrogate in captured output cannot be sent by an xdist worker, which would abort the whole run.
    report.sections = [(title, text.encode(errors="backslashreplace").decode()) for title, text in report.sections]
    return report


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Provide a private cluster, whose agents the test may stop and kill."""
    with Cluster() as made:
        request.node.clusters = [*getattr(request.node, "clusters", []), made]
        yield made


@pytest.fixture
def collector(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Collector]:
    """Yield an OTLP receiver, to which the processes that the test starts export. Its parameter is the protocol."""
    with Collector(getattr(request, "param", "http/protobuf")) as made:
        for name, value in made.variables.items():
            monkeypatch.setenv(name, value)
        yield made
