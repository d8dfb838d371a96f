"""Adapts the engines of ``tests/vllm`` to the conformance kit."""

import uuid
import zlib

from vllm.v1.kv_offload.base import LookupResult, make_offload_key

from p2pkv.connectors.link.store import count_leading
from p2pkv.testing import BLOCK_TOKENS
from tests.conformance.replicas.common import hashes
from tests.conformance.replicas.tensors import MODELS, bytes_of, fill, tensor_of
from tests.vllm.engine import Engine, make_config, make_model
from tests.vllm.paged_engine import PagedEngine, connector


def _model(setup):
    return make_model(MODELS / setup.revision, setup.model, seed=zlib.crc32((setup.model + setup.revision).encode()))


def _options(setup):
    deadlines = dict.fromkeys(("lookup_deadline_ms", "load_deadline_ms"), setup.deadline_ms)
    return {"socket": setup.socket, "cost_aware": False} | deadlines


class Tier(Engine):
    def __init__(self, setup):
        extra = {"block_size": BLOCK_TOKENS}
        super().__init__(make_config(_model(setup), tier=_options(setup), extra=extra, dtype=setup.dtype))

    def prefill(self, prompt):
        keys = [make_offload_key(each, 0) for each in hashes(prompt)]
        request = self.request(uuid.uuid4().hex, keys)
        request._offload_key_positions.update({key: BLOCK_TOKENS * n for n, key in enumerate(keys, 1)})
        hits = count_leading(found is LookupResult.HIT for found in self.settled(request, keys))
        loaded = [self.memory[slot].tobytes() for slot in self.manager.prepare_load(keys[:hits], request).chunk_ids]
        self.manager.complete_load(keys[:hits], request)
        new = [at for at, found in enumerate(self.settled(request, keys)) if found is LookupResult.MISS]
        if new:
            self.store(request, [keys[at] for at in new], [tensor_of(prompt.blocks[at]).numpy() for at in new])
        self.finish(request)
        self.idle()
        return loaded


class Pages(PagedEngine):
    def __init__(self, setup):
        super().__init__(_model(setup), connector(**_options(setup)), dtype=setup.dtype)

    def prefill(self, prompt):
        loaded, kv = [], self.model_executor.kv.ranks

        def forward(request, new, pages):
            hits = (request.num_tokens - new) // BLOCK_TOKENS
            loaded.extend(bytes_of(kv[:, :, page]) for page in pages[0][:hits])
            for page, block in zip(pages[0][hits:], prompt.blocks[hits:], strict=False):
                fill(block, kv[:, :, page])
            return [2]

        self.model_executor._forward = forward
        self.computes(prompt.tokens)
        return loaded
