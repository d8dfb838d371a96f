"""Makes vLLM's block hashes identify a block's KV across engines and restarts. Runs on the scheduler thread.

vLLM's hashes contain names valid only in one engine: an adapter's name and path, and the ``uuid`` that a client
gives to an image. This module masks a request's hashes (see :mod:`p2pkv.index.adapter_keys`) before vLLM first uses
them, so vLLM's prefix cache, its KV events and the connector all see the same keys.

* The blocks of an adapter get a mask that is derived from the adapter's content.
* Blocks whose inputs cannot be identified get a private mask. vLLM caches them, but the connector does not share them.
* All other hashes stay as vLLM computes them.
"""

from __future__ import annotations

import sys
import uuid
from collections.abc import Callable
from typing import Any, Final

from vllm import SamplingParams
from vllm.config import VllmConfig
from vllm.logger import init_logger
from vllm.v1.request import Request

from p2pkv.connectors.link.adapter_publisher import AdapterPublisher
from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.vllm.common.adapters import Adapters, AdapterUse
from p2pkv.connectors.vllm.common.media_hashes import MEDIA_DIGEST, verifies_uuids
from p2pkv.connectors.vllm.common.workers import EngineWorkers
from p2pkv.index.adapter_keys import TAG, mask_of, masked
from p2pkv.types import Layout

logger = init_logger("vllm.p2pkv")

PRIVATE_TAG: Final = b"\xf3own"


class _MaskingHasher:
    """A replacement for a request's block hasher that masks its results.

    Args:
        masks: returns the request's mask (or None), and the index and mask of its first block with unidentified media.
        use: is kept alive for as long as the request.
    """

    def __init__(
        self, request: Any, masks: Callable[[Any], tuple[bytes | None, int, bytes]], use: AdapterUse | None = None
    ) -> None:
        self._hasher, self._masks, self._use = request._block_hasher, masks, use
        self._plain: list[bytes] = list(request.block_hashes)
        request.block_hashes[:] = self._masked(request, 0)
        request._block_hasher = self

    def __call__(self, request: Any) -> list[bytes]:
        visible = request.block_hashes
        del self._plain[len(visible) :]  # vLLM drops hashes when it truncates a prompt
        request.block_hashes = self._plain  # the chain continues from vLLM's own last hash
        try:
            new = self._hasher(request)
        finally:
            request.block_hashes = visible
        self._plain += new
        return self._masked(request, len(visible)) if new else []

    def _masked(self, request: Any, first: int) -> list[bytes]:
        mask, private_from, private = self._masks(request)
        split = max(first, private_from)
        return _apply(mask, self._plain[first:split]) + _apply(private, self._plain[split:])


def _apply(mask: bytes | None, hashes: list[bytes]) -> list[bytes]:
    if mask is None or not hashes:
        return hashes
    size = len(hashes[0])
    packed = masked(b"".join(hashes), size, mask)
    return [packed[at : at + size] for at in range(0, len(packed), size)]


class BlockIdentity:
    """Adds to each request's block hashes what vLLM leaves out, and decides which blocks may be shared.

    Args:
        workers: the engine's workers. If None, no adapter can be identified.
        layout: any of the engine's layouts.
        socket: the path of the agent's socket, or None for the default.

    Raises:
        CheckFailed: vLLM hashes requests or loads adapters in an unknown way.
    """

    def __init__(
        self, config: VllmConfig | None, workers: EngineWorkers | None, layout: Layout, socket: str | None
    ) -> None:
        _check_masking()
        self._layout = layout
        self._secret = uuid.uuid4().hex
        self._publisher = AdapterPublisher(socket, layout)
        self._adapters: Adapters | None = None
        self._adapts_encoder = False
        self._verifies_uuids = config is None or verifies_uuids(config)
        if config is not None and config.lora_config is not None and workers is not None:
            with checking("adapter_loads"):
                self._adapts_encoder = config.lora_config.enable_tower_connector_lora
                self._adapters = Adapters(workers, config.lora_config.max_cpu_loras)

    def on_new_request(self, request: Any) -> None:
        """Mask the block hashes of vLLM's ``Request``, including future ones. Call this before the hashes are used."""
        if not (request.lora_request or request.mm_features or request.resumable):  # a stream may add media later
            return
        use = self._adapters.on_new_request(request) if request.lora_request and self._adapters else None
        mask = self._adapter_mask(request.lora_request, use) if request.lora_request else None
        private = self._private_mask(mask or b"")
        # vLLM's encoder cache also knows an adapter only by name and path, so it may hold an older version's outputs.
        stale = bool(
            use and self._adapts_encoder and self._adapters and not self._adapters.has_one_version(use.adapter)
        )
        _MaskingHasher(request, lambda it: (mask, self._first_unidentified(it, every_item=stale), private), use)

    def make_private(self, request: Any) -> None:
        """Give a request private block hashes, so that the blocks that it has yet to cache are never shared."""
        mask = self._private_mask(uuid.uuid4().bytes)
        _MaskingHasher(request, lambda _: (mask, sys.maxsize, mask))

    def shares(self, block_hash: bytes) -> bool:
        """Return whether a block may be stored, published or loaded now. Any thread may call this."""
        tag = block_hash[TAG]
        return tag != PRIVATE_TAG and (self._adapters is None or tag not in self._adapters.retired)

    def shares_each(self, block_hashes: list[bytes]) -> list[bool]:
        """Return :meth:`shares` for each of many blocks."""
        retired = () if self._adapters is None else self._adapters.retired
        return [(tag := each[TAG]) != PRIVATE_TAG and tag not in retired for each in block_hashes]

    def close(self) -> None:
        """Stop publishing the adapters' content digests."""
        self._publisher.close()

    def _adapter_mask(self, adapter: Any, use: AdapterUse | None) -> bytes:
        if use is not None and use.content and self.shares(use.mask):
            self._publisher.publish(adapter.lora_name, adapter.lora_path, use.content)
            return use.mask
        if use is None or not use.content:
            logger.warning_once(
                "p2pkv: blocks of the LoRA adapter %r are not shared, because its content is unknown: it was not "
                "loaded from files, or they differ between workers or have changed since. Load it again.",
                adapter.lora_name,
            )
        return self._private_mask(use.mask if use else b"")

    def _private_mask(self, version: bytes) -> bytes:
        mask = bytearray(mask_of(self._secret, version.hex()))
        mask[TAG] = PRIVATE_TAG
        return bytes(mask)

    def _first_unidentified(self, request: Any, *, every_item: bool) -> int:
        """Return the index of the first block hash that covers a media item of unknown content."""
        for item in request.mm_features or ():  # sorted by position
            if every_item:
                cause = "if an adapter of the encoder has had several versions under one name and path"
            elif not self._verifies_uuids:
                cause = (
                    "because p2pkv cannot tell a client's uuid from a digest with the Rust front end, with "
                    "--ec-transfer-config, or if VLLM_PLUGINS lacks p2pkv"
                )
            elif not MEDIA_DIGEST.fullmatch(item.identifier):
                cause = "with a uuid, which may mean other content elsewhere. Omit it, or use the content's SHA-256."
            else:
                continue
            logger.warning_once("p2pkv: prompts are shared only up to their first media item %s", cause)
            start: int = max(0, item.mm_position.offset - self._layout.hash_lookahead_tokens)
            return start // (self._layout.hash_block_tokens or self._layout.block_tokens)
        return sys.maxsize


def _check_masking() -> None:
    """Check that both the present and the future block hashes of a request can be masked."""
    plain, mask = [mask_of(str(number)) for number in range(3)], mask_of("check")
    with checking("block_hashes"):
        request = Request(
            "p2pkv-check", [0, 1], SamplingParams(), None,
            block_hasher=lambda it: plain[len(it.block_hashes) : it.num_tokens],
        )  # fmt: skip
        _ = request.lora_request, request.mm_features, request.resumable, request.is_finished()
        _MaskingHasher(request, lambda _: (mask, sys.maxsize, mask))
        request.append_output_token_ids(2)
        if list(request.block_hashes) != _apply(mask, plain):
            raise CheckFailed("block_hashes", "vLLM does not use the block hasher that p2pkv gives to a request")
