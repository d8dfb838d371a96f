"""A ``P2PKVConnector`` that loads one wrong block per request, while the file named by ``E2E_FAULT`` exists."""

import os

from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.connectors.vllm import P2PKVConnector

_load = PageWorker.load


def _load_wrong_block(self, layout, keys, pages, *arguments, **options):
    loaded = _load(self, layout, keys, pages, *arguments, **options)
    if loaded and len(keys) > 3 and os.path.exists(os.environ["E2E_FAULT"]):
        assert _load(self, layout, [keys[1]], [pages[len(pages) // 2]], *arguments, **options)
    return loaded


PageWorker.load = _load_wrong_block


class FaultyConnector(P2PKVConnector):
    """The name under which vLLM imports this module."""
