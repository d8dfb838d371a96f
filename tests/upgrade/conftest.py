"""Runs each test with the last release, or with every release that has stored what the test opens."""

import pytest

from p2pkv.client import connection
from p2pkv.wire import retention
from tests.e2e.conftest import model, vllm_python  # noqa: F401
from tests.upgrade.releases import RELEASED, build, extract

since_1_0 = pytest.mark.parametrize("source", list(RELEASED)[1:], indirect=True)
"""0.1.0 had no disk tier and no shared storage."""
since_1_1 = pytest.mark.parametrize("source", list(RELEASED)[2:], indirect=True)
"""1.1.0 added retention leases."""
since_1_2 = pytest.mark.parametrize("source", list(RELEASED)[3:], indirect=True)
"""1.2.0 added the keeper."""
since_1_3 = pytest.mark.parametrize("source", list(RELEASED)[4:], indirect=True)
"""1.3.0 added the deletion log."""


@pytest.fixture(scope="module", params=list(RELEASED)[-1:])
def source(request):
    """The release's source tree."""
    return extract(request.param)


@pytest.fixture
def released(source):
    """The directory that the release is installed in."""
    return build(source)


@pytest.fixture
def lenient_client(monkeypatch):
    """Let this version's client attach to any agent since 1.1.0, so that a test can store data through it."""
    monkeypatch.setattr(connection, "STOP_SAVES", retention.FEATURE)
