"""What all tests share: agents that a failed test ran have the last word, and a busy machine is no fault."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Generator, Iterator
from typing import Any

import pytest

from tests.cluster.agents import Cluster

with contextlib.suppress(ImportError):  # an engine's environment has no Hypothesis
    from hypothesis import HealthCheck, settings

    # Its 200 ms for an example are over now and then where every core is busy. TEST_EXPLORE=1 tries new examples.
    settings.register_profile(
        "p2pkv",
        settings.default,
        deadline=None,
        derandomize=not os.environ.get("TEST_EXPLORE"),
        database=None,
        suppress_health_check=[HealthCheck.too_slow],
    )
    settings.load_profile("p2pkv")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """``TEST_SHORT=1`` skips the tests that are marked ``long``."""
    if os.environ.get("TEST_SHORT") == "1":
        for item in items:
            if item.get_closest_marker("long"):
                item.add_marker(pytest.mark.skip(reason="LONG: .ci/run --long runs it"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Generator[None, Any, Any]:
    """Add the logs of the agents in ``item.clusters`` to the report of a failure."""
    report = yield
    if report.failed:
        for cluster in getattr(item, "clusters", []):
            report.sections += list(cluster.logs())
    return report


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A cluster of this test's own: it may stop and kill agents."""
    with Cluster() as made:
        request.node.clusters = [*getattr(request.node, "clusters", []), made]
        yield made
