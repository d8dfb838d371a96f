"""A second connector for a ``MultiConnector``, whose loads fail as each request's ``OtherLoad`` says."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorMetadata,
    KVConnectorTransferResults,
    SupportsHMA,
)

from tests.vllm.engine import BLOCK_TOKENS
from tests.vllm.schedules.scenario import OtherLoad

CONFIG = {"kv_connector": "OtherConnector", "kv_connector_module_path": __name__, "kv_role": "kv_both"}


class Load(NamedTuple):
    """The load of a request's tokens from ``start`` to ``end``, which are garbage from ``valid_end`` on."""

    name: str
    tokens: list[int]
    tables: tuple[list[int], ...]
    start: int
    valid_end: int
    end: int
    hit: OtherLoad


@dataclass
class _Loads(KVConnectorMetadata):
    loads: list[Load] = field(default_factory=list)


class OtherConnector(KVConnectorBase_V1, SupportsHMA):
    """A connector that reports one hit for each request with an ``other_load`` attribute."""

    requires_kv_delivery = False
    write: Callable[[Load], None]
    """Writes a load into the pages. The worker sets it."""

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        self._starts: dict[str, int] = {}
        self._new, self._results, self._invalid = _Loads(), KVConnectorTransferResults(), set()

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int, bool]:
        hit = getattr(request, "other_load", None)
        if hit is None:
            return 0, False
        self._starts[request.request_id] = num_computed_tokens
        blocks = min(hit.blocks, (request.num_tokens - 1 - num_computed_tokens) // BLOCK_TOKENS)
        return blocks * BLOCK_TOKENS, bool(blocks) and not hit.synchronous

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        hit: OtherLoad = request.other_load
        request.other_load = None
        if num_external_tokens:
            name, start = request.request_id, self._starts[request.request_id]
            end = start + num_external_tokens
            valid_end = min(end, start + hit.valid * BLOCK_TOKENS)
            tokens = list(request.all_token_ids)
            self._new.loads.append(Load(name, tokens, blocks.get_block_ids(), start, valid_end, end, hit))

    def build_connector_meta(self, scheduler_output: Any) -> _Loads:
        new, self._new = self._new, _Loads()
        return new

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        return False, None

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        for load in self._get_connector_metadata().loads:
            self.write(load)
            if not load.hit.synchronous:
                self._results.finished_recving.add(load.name)
            if load.hit.by_block:
                self._invalid.update(load.tables[0][load.valid_end // BLOCK_TOKENS : load.end // BLOCK_TOKENS])
            elif load.valid_end < load.end:
                self._results.failed_recving.add(load.name)

    def get_transfer_results(self, finished_req_ids: set[str]) -> KVConnectorTransferResults:
        results, self._results = self._results, KVConnectorTransferResults()
        return results

    def get_block_ids_with_load_errors(self) -> set[int]:
        invalid, self._invalid = self._invalid, set()
        return invalid

    def wait_for_layer_load(self, layer_name: str) -> None: ...
    def save_kv_layer(self, *arguments: Any, **named: Any) -> None: ...
    def wait_for_save(self) -> None: ...
