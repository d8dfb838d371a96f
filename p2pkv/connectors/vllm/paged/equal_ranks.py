"""Proves for each layer which tensor-parallel ranks hold the same KV head, so that the head is stored once.

The model's modules say which ranks should be equal. A trial request must then leave the same KV in their pages.
Neither suffices alone: a model may compute otherwise than its attributes suggest, and pages may be equal by chance. A
layer without both keeps each rank's copy, which is always right.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any

from vllm.config import VllmConfig

from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.pages.contents import PageContents, hold_same_heads
from p2pkv.connectors.vllm.common.loaded_files import source_of
from p2pkv.connectors.vllm.paged import rpc
from p2pkv.connectors.vllm.paged.internals import EngineCore
from p2pkv.connectors.vllm.paged.support import parallelism_of
from p2pkv.connectors.vllm.paged.trial_request import run_trial_request


class EqualRanks:
    """The proof for one engine. The constructor asks the workers' models, and :meth:`prove` checks their pages."""

    def __init__(self, config: VllmConfig, core: EngineCore) -> None:
        self._config = config
        self._core = core
        self._parallelism = parallelism_of(config)
        self.problems: list[str] = []
        """The reasons why ranks that may be equal keep their copies. Complete after :meth:`prove`."""
        self._derived: dict[str, int] = {}
        try:
            with checking("equal_ranks"):
                self._derived = self._derive()
        except CheckFailed as failure:
            self.problems.append(f"the workers cannot count their model's KV heads: {failure.detail}")

    @property
    def needs_trial(self) -> bool:
        """Whether :meth:`prove` runs a request, for which vLLM's scheduler must be fully constructed."""
        return bool(self._derived)

    def prove(self) -> dict[str, int]:
        """Return the number of distinct heads of each layer that has equal ranks."""
        proven: dict[str, int] = {}
        try:
            with checking("equal_ranks"):
                proven = self._confirm() if self.needs_trial else {}
        except CheckFailed as failure:
            self.problems.append(f"the ranks' pages cannot be compared: {failure.detail}")
        return proven

    def _derive(self) -> dict[str, int]:
        """Return the number of heads of each layer whose ranks should be equal, if a trial request can confirm that."""
        if self._has_context_parallel_copies():
            self.problems.append("prefill context-parallel ranks are not compared with each other")
        may_have_equal_ranks = self._has_equal_ranks(1)
        if not may_have_equal_ranks:
            return {}
        counts = {layer: heads for own in self._call(rpc.count_heads).values() for layer, heads in own.items()}
        unknown = [layer for layer, heads in counts.items() if heads is None]
        if unknown and self._has_equal_ranks(self._config.model_config.get_total_num_kv_heads()):
            self.problems.append(f"the model does not state the KV heads of {_named(unknown)}")
        derived = {layer: heads for layer, heads in counts.items() if heads and self._has_equal_ranks(heads)}
        obstacle = _trial_obstacle(self._config)
        if derived and obstacle:
            self.problems.append(obstacle)
            return {}
        return derived

    def _has_context_parallel_copies(self) -> bool:
        """Return whether, under prefill context parallelism, more ranks hold a head than divide its tokens."""
        tp, pcp, dcp = self._parallelism
        if pcp == 1:
            return False
        model = self._config.model_config
        heads: int = 1 if model.use_mla else model.get_total_num_kv_heads()
        return pcp * max(1, tp // heads) > dcp

    def _has_equal_ranks(self, heads: int) -> bool:
        if self._parallelism.tp % heads:
            return False
        ranks = range(self._parallelism.stage_ranks)
        return len({self._parallelism.slice_of(rank, heads) for rank in ranks}) < len(ranks)

    def _confirm(self) -> dict[str, int]:
        core = self._core
        pages = run_trial_request(core.scheduler, core.executor, lambda own: self._call(rpc.clear_pages, own))
        contents = self._call(rpc.read_pages, pages)
        unconfirmed = [layer for layer in self._derived if not self._are_equal(layer, contents)]
        if unconfirmed:
            self.problems.append(f"a trial request did not leave equal KV on the ranks of {_named(unconfirmed)}")
        return {layer: heads for layer, heads in self._derived.items() if layer not in unconfirmed}

    def _are_equal(self, layer: str, contents: Mapping[int, Mapping[str, PageContents | None]]) -> bool:
        """Return whether all ranks that should hold the same slice of a layer have written the same KV."""
        pages_by_slice: defaultdict[tuple[int, int], list[PageContents | None]] = defaultdict(list)
        for rank, own in contents.items():
            if layer in own:  # the ranks of other pipeline stages lack it
                pages_by_slice[self._parallelism.slice_of(rank, self._derived[layer])].append(own[layer])
        return all(map(hold_same_heads, pages_by_slice.values()))

    def _call(self, function: Callable[..., Any], *arguments: Any) -> dict[int, Any]:
        """Run a function of :mod:`.rpc` in every worker, and return the results by rank."""
        by_rank = {}
        for answer, failure in self._core.executor.collective_rpc(rpc.checked, args=(function, *arguments)):
            if failure is not None:
                raise CheckFailed("equal_ranks", str(failure))
            rank, result = answer
            by_rank[rank] = result
        if len(by_rank) != self._config.parallel_config.world_size:
            raise CheckFailed("equal_ranks", "the scheduler cannot reach all workers")
        return by_rank


def _trial_obstacle(config: VllmConfig) -> str:
    """Return why a trial request cannot run in an engine or would prove nothing, or ""."""
    if config.parallel_config.data_parallel_size > 1:
        return "data-parallel ranks step together, so one of them cannot run a trial request"
    if config.model_config.runner_type != "generate":
        return "a trial request needs a model that generates text"
    if source_of(config.model_config, config.load_config).load_format == "dummy":
        return "dummy weights are equal on all ranks, and prove nothing about those that replace them"
    return ""


def _named(layers: list[str]) -> str:
    return layers[0] if len(layers) == 1 else f"{layers[0]} and {len(layers) - 1} more layers"
