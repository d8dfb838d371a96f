"""Pages of every size, alignment and spacing arrive in both directions. The CUDA stand-in runs these tests too."""

import mmap
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from p2pkv.wire.pages import PagePart

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.skipif(not torch.cuda.is_available(), reason="NO GPU")

HOST_BYTES = (48 << 20) + 8192
"""Three chunks of a registration, and a part of a fourth."""
SHAPES = {  # layers, bytes of a page in each, ranks that share a block, bytes between blocks
    "small pages": (18, 2048, 1, 0),
    "a rank's share": (40, 8192, 4, 0),
    "a rank's share of spaced blocks": (12, 512, 2, 4096),
    "one layer of all blocks": (1, 2048, 32, 0),
    "unaligned": (9, 4099, 2, 1),
    "aligned to words": (3, 4100, 1, 4),
    "large pages": (4, 1 << 20, 2, 4096),
    "larger than a batch": (1, 20 << 20, 1, 4096),
}


class Pages:
    """Random pages on a GPU and random blocks in host memory, with the contents that both must have."""

    def __init__(self, device, layers, page_bytes, ranks, gap_bytes, seed=0):
        from p2pkv.connectors.gpu.device import PageCopy

        rng = np.random.default_rng(seed)
        self.device = device
        self.host = np.frombuffer(mmap.mmap(-1, HOST_BYTES), np.uint8)
        self.host[:] = np.frombuffer(rng.bytes(HOST_BYTES), np.uint8)
        slot_bytes = layers * ranks * page_bytes + gap_bytes
        count = HOST_BYTES // slot_bytes
        self.expected = np.frombuffer(rng.bytes(layers * count * page_bytes), np.uint8).reshape(layers, count, -1)
        self.tensor = torch.from_numpy(self.expected.copy()).cuda(device.index)
        # Most slots are used, so that some are evenly spaced and others are not.
        self.slots = rng.permutation(count)[: count - count // 16]
        self.pages = rng.permutation(count)[: len(self.slots)]
        blocks = self.host[: count * slot_bytes].reshape(count, -1)[:, : slot_bytes - gap_bytes]
        self.shares = blocks.reshape(count, layers, ranks, page_bytes)[:, :, -1]
        parts = [
            PagePart((ranks * number + ranks - 1) * page_bytes, page_bytes, layer.data_ptr(), page_bytes)
            for number, layer in enumerate(self.tensor)
        ]
        self.load = PageCopy.load(parts, self.pages, self.host.ctypes.data, self.slots * slot_bytes)

    def check_both_directions(self):
        """Load the pages, clear their blocks, and save them again. All other bytes must stay as they are."""
        original = self.host.copy()
        expected = self.expected.copy()
        expected[:, self.pages] = self.shares[self.slots].swapaxes(0, 1)
        self.device.copy(self.load)
        self.shares[self.slots] = 0
        assert np.array_equal(self.tensor.cpu().numpy(), expected)
        self.device.copy(self.load._replace(is_load=False))
        assert np.array_equal(self.host, original)


@pytest.fixture
def device():
    from p2pkv.connectors.gpu.cuda import Cuda

    return Cuda(torch.cuda.current_device())


@pytest.fixture
def register(device, monkeypatch):
    """Register the host memory of some pages, but only up to ``limit_bytes``."""
    registrations = []

    def register(pages, limit_bytes=HOST_BYTES):
        total_bytes = device.budget.registered_bytes + limit_bytes

        def refusal(length):
            return "a test's limit" if device.budget.registered_bytes + length > total_bytes else ""

        monkeypatch.setattr(device.budget, "refusal", refusal)
        registrations.append(device.pin(pages.host.ctypes.data, HOST_BYTES, owner=pages.host))
        assert registrations[-1].wait(60) == (limit_bytes == HOST_BYTES)

    yield register
    for registration in registrations:
        registration.release()


@pytest.mark.parametrize("limit_bytes", [HOST_BYTES, 16 << 20], ids=["registered", "in part"])
@pytest.mark.parametrize("shape", SHAPES)
def test_pages_arrive_in_both_directions(device, register, shape, limit_bytes):
    pages = Pages(device, *SHAPES[shape])
    register(pages, limit_bytes)
    pages.check_both_directions()
    assert set(device.take_slow_copies()) == (set() if limit_bytes == HOST_BYTES else {"unregistered"})


def test_concurrent_copies_share_the_buffers(device, register):
    copies = [Pages(device, *SHAPES["small pages"], seed=seed) for seed in range(3)]
    for pages in copies:
        register(pages)
    with ThreadPoolExecutor(len(copies), initializer=device.enter) as threads:
        list(threads.map(Pages.check_both_directions, copies))


def test_pages_arrive_without_the_kernel(device, register, monkeypatch):
    from p2pkv.connectors.gpu import copiers, cuda

    without_kernel = copiers.Copiers(device.index)
    monkeypatch.setattr(cuda, "copiers_of", lambda _: without_kernel)
    pages = Pages(device, *SHAPES["a rank's share"])
    register(pages, 16 << 20)
    pages.check_both_directions()
    assert device.take_slow_copies()["no_gather_kernel"] == 2
