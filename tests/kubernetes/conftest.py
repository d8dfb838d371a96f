"""Fixtures for a real cluster. ``make test-kubernetes`` names it in TEST_KUBECONFIG; KUBECONFIG is never used."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.kubernetes.engines import Engines
from tests.kubernetes.kube import Kube, name_of
from tests.kubernetes.nodes import Nodes
from tests.kubernetes.release import Release

NAMESPACES = {"llm": "privileged", "team": "restricted", "p2pkv-inspectors": "privileged"}
"""The namespaces that the tests create and delete, with their Pod Security levels."""
VOLUME = "persistentvolume/p2pkv-agent-team"


@pytest.fixture(scope="session")
def kube() -> Iterator[Kube]:
    if not (named := os.environ.get("TEST_KUBECONFIG")):
        pytest.skip("NO CLUSTER: run `make test-kubernetes`")
    kube = Kube(Path(named).resolve(strict=True), os.environ.get("TEST_REGISTRY") or "localhost")
    kube.kubectl("config", "current-context")  # without one, kubectl would try a default address
    taken = [name for name in map(name_of, kube.get("namespaces")["items"]) if name in NAMESPACES]
    taken += map(name_of, kube.get("daemonsets", "-A", "-l", "app.kubernetes.io/name=p2pkv")["items"])
    if taken:
        pytest.exit(f"these tests need a disposable cluster, but this one already has: {', '.join(taken)}", 1)
    for name, level in NAMESPACES.items():
        metadata = {"name": name, "labels": {"pod-security.kubernetes.io/enforce": level}}
        kube.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})
    yield kube
    kube.kubectl("delete", *(f"namespace/{name}" for name in NAMESPACES), VOLUME, "--ignore-not-found")


@pytest.fixture(scope="session")
def nodes(kube: Kube) -> Nodes:
    return Nodes(kube.within("p2pkv-inspectors"))


@pytest.fixture(scope="module")
def release(kube: Kube, nodes: Nodes) -> Iterator[Release]:
    """Provide a release that is not installed yet, and uninstall it after the module."""
    made = Release(kube)
    yield made
    made.uninstall()


@pytest.fixture(scope="module")
def engines(kube: Kube) -> Iterator[Engines]:
    with contextlib.closing(Engines(kube)) as made:
        yield made


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Function) -> Generator[None, Any, Any]:
    """Add the pods' states and logs to the report of a failure."""
    report = yield
    if report.failed and (kube := (item.funcargs or {}).get("kube")):
        report.sections += [(f"namespace {name}", kube.within(name).describe()) for name in NAMESPACES]
    return report
