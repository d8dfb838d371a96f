"""Describes the KV pools of one SGLang rank as p2pkv block layouts, and determines which prompt prefixes can be
restored from the cached pages of each pool.
"""

from __future__ import annotations

import functools
import traceback
import uuid
import weakref
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Final, NamedTuple

from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolName, PoolTransfer
from sglang.srt.runtime_context import get_context, get_parallel
from sglang.version import __version__

from p2pkv.connectors.identity.files.background import start_identifying, then
from p2pkv.connectors.identity.files.folder import UnknownFiles
from p2pkv.connectors.identity.files.model import identify
from p2pkv.connectors.identity.files.record import Record
from p2pkv.connectors.identity.files.source import Source
from p2pkv.connectors.identity.format_items import digest, format_items
from p2pkv.connectors.link.adapter_publisher import AdapterPublisher
from p2pkv.connectors.link.agent_metric import AgentMetric
from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.link.notice import SharingNotice
from p2pkv.connectors.link.options import StoreOptions
from p2pkv.connectors.link.store import Completion, LazyKeys, Store, count_leading, key_of
from p2pkv.connectors.sglang.adapters import identify_adapters
from p2pkv.connectors.sglang.arguments import (
    Arguments,
    check_engine,
    current_arguments,
    engine_items,
    key_recipe,
    require_no_hooks,
    slot_record_flags,
)
from p2pkv.connectors.sglang.deletions import TreeDeletions
from p2pkv.connectors.sglang.known_faults import MEDIA_DETAIL, guard_known_faults
from p2pkv.connectors.sglang.loaded_files import launch_record, model_files
from p2pkv.connectors.sglang.prompt_reports import report_prompts
from p2pkv.connectors.sglang.ranks import ParallelRank
from p2pkv.connectors.sglang.weights_watch import watch_weights
from p2pkv.errors import ConfigError
from p2pkv.types import PRIVATE_PREFIX, Layout

ATTACH_METHOD: Final = "attach_hicache_storage_wrapped"
"""Name of the SGLang scheduler method that attaches a storage backend to a running engine. A backend that is attached
through this method cannot tell whether the model weights have been updated since startup.
"""
LAYER_MAJOR: Final = "layer-major"
"""Identifier of the data ordering within a KV block of a plain MHA or MLA pool. The K tensors of all layers come first,
followed by the V tensors of all layers. Each tensor is ordered by token.
"""

_instances: weakref.WeakSet[RankPools] = weakref.WeakSet()


class _Identity(NamedTuple):
    revision: str
    items: dict[str, str]

    def completed(self, layout: Layout) -> Layout:
        """Add the identity to a layout whose ``engine_format`` has no items yet."""
        described = format_items(layout.engine_format, self.items)
        # Routers group pools by the last item.
        return layout.replace(revision=self.revision, engine_format=f"{described}/all={digest(self.items)}")


class RankPools:
    """Connects the KV pools of one SGLang rank to the p2pkv agent. Each pool is registered with its own block layout.

    If the engine cannot be identified, it serves without sharing. So it does until its weights are hashed.

    Raises:
        ConfigError: p2pkv does not support this engine's arguments, or is attached to it too late.
    """

    def __init__(self, options: StoreOptions, place: ParallelRank) -> None:
        check_engine(__version__)
        is_running = any(frame.f_code.co_name == ATTACH_METHOD for frame, _ in traceback.walk_stack(None))
        if is_running and not options.revision:
            hint = 'Set the p2pkv option "revision", or attach p2pkv when SGLang starts.'
            raise ConfigError("cannot identify the weights of a running SGLang: they may have been updated", hint=hint)
        arguments = current_arguments()
        name = f"sglang pp {place.pp_rank} cp {place.cp_rank} tp {place.tp_rank}"
        self.name = name
        self.socket = options.socket
        self._options = options
        self._place = place
        self._first_rank = not (place.pp_rank or place.cp_rank or place.tp_rank)
        self._model = options.model or Source(arguments["model_path"]).model_name
        self._publisher: AdapterPublisher | None = None
        self.layouts: dict[str, Layout] = {}
        metric = AgentMetric("sglang", self._model, options.tenant) if self._first_rank else None
        if metric is not None and not arguments.get("elastic_ep_backend"):  # which changes the number at run time
            metric.publish_rank_count(get_parallel().num_dp_ranks or 1)
        self.notice = SharingNotice(options.socket, name)
        self._media_notice = SharingNotice(options.socket, f"{name} (prompts with media)")
        self.loads = True
        self._is_sharing = True
        self._fixed_role = None if arguments.get("enable_pd_role_switch") else arguments.get("disaggregation_mode", "")
        self._adapters: list[tuple[str, str, str]] = []
        self._identity: _Identity | None = None  # if it is known at startup
        completion: Future[Completion] | None = None
        failure: CheckFailed | UnknownFiles | None = None
        try:
            with checking("engine_unknown"):
                identity, self._adapters = _identify(arguments, options.revision)
                if identity.done():
                    self._identity = identity.result()
                else:
                    completion = then(identity, lambda known: known.completed)
        except (CheckFailed, UnknownFiles) as error:
            self._identity = _Identity(PRIVATE_PREFIX + uuid.uuid4().hex, {})
            failure = error
        # The ranks finish hashing at different times, but must agree on ``loads``. So the store reports the misses.
        self.store = Store(options, name, metric, completion)
        report_prompts(self.store, is_first_rank=self._first_rank)
        if failure is not None:
            self.stop_sharing(failure.check, failure.detail)
        self.deletions = TreeDeletions(options.socket, name, lambda: self.store.layouts)
        try:
            with checking("engine_unknown"):
                self.deletions.install()
        except CheckFailed as error:
            self.stop_sharing(error.check, error.detail)
        record_flags = slot_record_flags(arguments)
        if record_flags and self.loads:
            # This applies to all requests: SGLang's own prefix cache would pass a loaded page on to any later one.
            self.loads = False
            self.notice.disable(
                "token_records",
                f"with {record_flags[0]}, SGLang returns per-token records that loaded blocks lack. "
                "The engine loads no blocks, but still stores them for other replicas.",
            )
        if completion is not None:
            self.notice.postpone_until(completion)
        _instances.add(self)

    @property
    def stores(self) -> bool:
        """Whether to store blocks. A decoder stores none, because it cannot tell which weights computed their KV."""
        role = get_context().config_leaf("disaggregation_mode") if self._fixed_role is None else self._fixed_role
        return self._is_sharing and role != "decode"

    def stop_sharing(self, check: str, detail: str) -> None:
        """Stop loading and storing blocks, and report the failed check."""
        self.loads = False
        self._is_sharing = False
        self.notice.disable(check, detail)
        self.store.withdraw()

    def report_media(self) -> None:
        """Report, once for all ranks, that this SGLang's prompts are shared only up to their first media item."""
        if self._first_rank:
            self._media_notice.disable("known_faults", MEDIA_DETAIL)

    def add(
        self,
        name: str,
        *,
        equal_ranks: int,
        dtype: object,
        page_tokens: int,
        page_bytes: int,
        order: str,
        window_tokens: int = 0,
    ) -> None:
        """Register the block layout of one SGLang KV pool with the agent, in place of the pool's earlier one.

        ``equal_ranks`` is the number of tensor-parallel ranks that hold the same pages of the pool. ``page_tokens`` is
        the number of tokens that a key covers. ``window_tokens`` is the number of tokens at a prefix's end whose pages
        a hit needs, or 0 for all.

        Raises:
            InvalidArgument: the agent rejects the layout.
        """
        at = self._place.shard(equal_ranks)
        layout = Layout(
            engine="sglang",
            engine_format=f"sglang-{__version__}/{at.sizes}",
            rank=(at.pp_rank * at.cp_size + at.cp_rank) * at.tp_size + at.tp_rank,
            world=at.pp_size * at.cp_size * at.tp_size,
            kv_dtype=str(dtype).removeprefix("torch."),
            block_tokens=page_tokens,
            block_bytes=page_bytes,
            order=order,
            group=_group(name),
            model=self._model,
            revision=PRIVATE_PREFIX,
            tenant=self._options.tenant,
            window_tokens=window_tokens,
        )
        if self._identity is not None:
            layout = self._identity.completed(layout)
        if name in self.layouts:
            self.store.forget(self.layouts[name])
        # DeepSeek-V4 has no KV pool. Routers look for the recipe in all pools of an engine.
        if layout.rank == 0 and (name == PoolName.KV or not self.layouts):
            self.store.describe(layout, key_recipe(page_tokens))
        self.layouts[name] = self.store.open(layout)
        if not self.loads:
            self.store.withdraw()
        if layout.rank == 0 and self._publisher is None:
            self._publisher = AdapterPublisher(self._options.socket, layout)
            for adapter in self._adapters:
                self._publisher.publish(*adapter)

    def close(self) -> None:
        """Disconnect from the agent."""
        if self._publisher is not None:
            self._publisher.close()
        self.deletions.close()
        self.notice.close()
        self._media_notice.close()
        self.store.close()

    def present(
        self, name: str, keys: Sequence[str], prefix: Sequence[str] = (), *, more: bool = False, repeated: bool = False
    ) -> list[bool]:
        """Return, for each key, whether any node has cached the corresponding page of the named KV pool.

        For some models, SGLang's main KV pool holds no data. Every key of that pool is then reported as cached, because
        there is nothing to load. ``prefix`` has the prompt's earlier pages, and ``more`` says that a batch may follow.
        ``repeated`` says that the same request has been looked up before.
        """
        if not self.loads or name not in self.layouts:
            return [self.loads and name == PoolName.KV] * len(keys)
        attributed = self._first_rank and not repeated  # the ranks of a replicated pool use the same layout
        return self.store.present(
            self.layouts[name], keys_of(keys), before=LazyKeys(prefix), more=more, attributed=attributed
        )


def _group(name: str) -> int:
    """Return the KV cache group number for an SGLang pool name.

    Standard names are numbered by their position in ``PoolName``. Custom names, which models with several attention
    window sizes use, are hashed.
    """
    known = list(PoolName)
    return known.index(name) if name in known else len(known) + int(digest(name), 16) % (1 << 30)


def keys_of(keys: Sequence[str]) -> list[bytes]:
    """Convert SGLang's page keys to p2pkv block keys. An SGLang key already incorporates the preceding tokens,
    multimodal inputs, LoRA adapter and cache salt.
    """
    return [key_of(key) for key in keys]


def restorable(transfer: PoolTransfer, present: Sequence[bool]) -> set[int]:
    """Return the prefix lengths, in pages, that one KV pool can restore, given which of its pages are cached."""
    if transfer.hit_policy != PoolHitPolicy.TRAILING_PAGES:
        return set(range(1, count_leading(present) + 1))
    window, run, lengths = max(1, len(transfer.keys or ())), 0, set()
    for length, found in enumerate(present, 1):
        run = run + 1 if found else 0
        if run >= min(window, length):
            lengths.add(length)
    return lengths


def _identify(arguments: Arguments, revision: str | None) -> tuple[Future[_Identity], list[tuple[str, str, str]]]:
    """Start to identify the weights and settings of an engine that has loaded them, and identify its adapters.

    Raises:
        CheckFailed, UnknownFiles: they cannot be identified.
    """
    watch_weights(_on_weights_changed)
    require_no_hooks(arguments)
    guard_known_faults(_on_media)
    record = launch_record()
    files = model_files(arguments, is_recorded=record is not None)
    if record is None:
        record = Record.at_process_start()
    settings = engine_items()
    version = arguments["weight_version"]
    identified = start_identifying(files, revision, functools.partial(identify, files, record, revision))
    identity = then(identified, lambda found: _Identity(f"{found.weights}@{version}", settings | found.items))
    return identity, identify_adapters(arguments, record)


def _on_media() -> None:
    for pools in _instances:
        pools.report_media()


def _on_weights_changed(cause: str) -> None:
    for pools in _instances:
        pools.stop_sharing("weights_unknown", f"{cause}. Restart the engine.")
