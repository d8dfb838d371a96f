"""The connectors' CUDA code on the stand-in (`make test-cuda`). Outside of it these tests are not collected."""

import pytest

from tests.conformance.conftest import cell, start  # noqa: F401 (fixtures)
from tests.cuda import standin

collect_ignore_glob = [] if standin.ACTIVE else ["test_*.py"]

# By default, pytest shows the operands of a failed assertion only in test files.
pytest.register_assert_rewrite("tests.gpu.copy_suite", "tests.vllm.connector_suite", "tests.vllm.paged_fleet")


@pytest.fixture(autouse=True)
def follows_the_rules_of_cuda():
    """No test runs an engine on GPU 0, so a context there comes from a thread that did not select its device."""
    import torch

    from tests.cuda.gpu_cache import finish_all

    torch.cuda.set_device(3)
    standin.configure()
    standin.configure(time_scale=0)
    standin.reset()
    yield
    standin.configure(time_scale=0)
    finish_all()
    assert not standin.reset()
    assert 0 not in standin.devices_with_a_context(), "a context was created on another engine's GPU"


@pytest.fixture
def pytorch_kernels():
    from tests.cuda.standin import kernels

    with kernels.installed():
        yield


@pytest.fixture
def no_budget(monkeypatch):
    """Skip the query of free GPU memory, which selects the device as a side effect."""
    monkeypatch.setattr("p2pkv.connectors.gpu.registration_budget.RegistrationBudget.refusal", lambda self, length: "")
