"""Runs each test with every released version."""

import pytest

from tests.e2e.conftest import model, vllm_python  # noqa: F401
from tests.upgrade.releases import RELEASED, build, extract

since_1_0 = pytest.mark.parametrize("source", list(RELEASED)[1:], indirect=True)
"""0.1.0 had no disk tier, no shared storage and no page connector, and shares no blocks with later agents."""
since_1_1 = pytest.mark.parametrize("source", list(RELEASED)[2:], indirect=True)
"""1.1.0 added the pool and retention leases."""
since_1_2 = pytest.mark.parametrize("source", list(RELEASED)[3:], indirect=True)
"""1.2.0 added the keeper and cell-wide eviction."""
since_1_3 = pytest.mark.parametrize("source", list(RELEASED)[4:], indirect=True)
"""1.3.0 added the deletion log."""
before_1_2 = pytest.mark.parametrize("source", ["1.0.0", "1.1.0"], indirect=True)
before_1_4 = pytest.mark.parametrize("source", ["1.0.0", "1.1.0", "1.2.0", "1.3.0"], indirect=True)
only_1_2 = pytest.mark.parametrize("source", ["1.2.0"], indirect=True)
only_1_0 = pytest.mark.parametrize("source", ["1.0.0"], indirect=True)


@pytest.fixture(scope="module", params=RELEASED)
def source(request):
    """The release's source tree."""
    return extract(request.param)


@pytest.fixture
def released(source):
    """The directory that the release is installed in."""
    return build(source)
