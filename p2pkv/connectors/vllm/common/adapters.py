"""Tracks which version of a LoRA adapter each request of a vLLM engine is computed with. Runs on the scheduler thread.

A request's block hashes are fixed when it arrives, from the content that the workers hold or are about to load. That
expectation is verified before each step. The workers are asked only if the step loads an adapter, or after a call that
may have changed their adapters.

If an adapter is replaced under a request, the request's blocks mix two versions, and enter vLLM's caches under the
hashes of the first. That version is then *retired*: this engine neither stores nor loads it until its caches are reset.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.connectors.vllm.common.loaded_adapters import content_in, directory_of, label_loads, load_and_list
from p2pkv.connectors.vllm.common.workers import EngineWorkers
from p2pkv.index.adapter_keys import TAG, mask_of

logger = logging.getLogger("vllm.p2pkv")

VERSIONS_MAX: Final = 1 << 16
"""Maximum number of adapter versions in each table. Far fewer fit in vLLM's caches, so the oldest can be forgotten."""
STEP_CALLS: Final = ("execute_model", "sample_tokens", "take_draft_token_ids")


@dataclass
class AdapterUse:
    """One request's use of an adapter. The request owns this object."""

    request: weakref.ref[Any]
    adapter: Any
    """vLLM's ``LoRARequest``."""
    content: str
    """The content that the request is expected to be computed with, or "" if that is unknown."""
    mask: bytes
    directory: str
    """The directory that the content was read from, or "" if only the workers were consulted."""
    reload: bool
    """Whether the request has asked for ``load_inplace``, and that is still to be done."""


class Adapters:
    """The LoRA adapters in an engine's workers, and the requests that use them.

    Args:
        capacity: the number of adapters that a worker holds before it evicts one.

    Raises:
        CheckFailed: the workers load adapters in an unknown way.
    """

    def __init__(self, workers: EngineWorkers, capacity: int) -> None:
        if problem := next(filter(None, workers.call(label_loads)), ""):
            raise CheckFailed("adapter_loads", f"cannot observe how vLLM's workers load LoRA adapters: {problem}")
        self._workers, self._capacity = workers, capacity
        self._loaded: dict[int, str] = {}
        self._outdated = True  # whether the workers may hold other adapters than _loaded
        self._evicts = False  # whether the engine has more adapters than a worker holds
        self._uses: weakref.WeakValueDictionary[str, AdapterUse] = weakref.WeakValueDictionary()  # by request ID
        self._latest: weakref.WeakValueDictionary[str, AdapterUse] = weakref.WeakValueDictionary()  # by path
        self._contents: dict[tuple[str, str], str] = {}  # by name and path; "" once there have been two
        self.retired: dict[bytes, None] = {}
        """The tags of the retired versions, oldest first. Any thread may test for membership."""
        workers.observe(after_call=self._after_call, before_step=self._before_step)
        workers.weights.on_emptied(self._on_emptied)

    def on_new_request(self, request: Any) -> AdapterUse:
        """Determine a new request's adapter version. The caller must keep the result for as long as the request."""
        adapter = request.lora_request
        if self._outdated:
            self._synchronize()
        loaded, directory, inplace = self._loaded.get(adapter.lora_int_id), "", adapter.load_inplace
        if loaded is None or inplace:
            self._evicts |= loaded is None and len(self._loaded) >= self._capacity
            earlier = self._latest.get(adapter.lora_path)  # concurrent requests ask the Hub only once
            directory = earlier.directory if earlier and _is_live(earlier) else directory_of(adapter)
            content = content_in(directory, adapter)
        elif self._evicts and content_in(adapter.lora_path, adapter) not in ("", loaded):
            content = ""  # it depends on whether the adapter is evicted before the request runs
        else:
            content = loaded
        if inplace and content:  # vLLM would read the files again in every step, unobserved
            adapter = request.lora_request = msgspec.structs.replace(adapter, load_inplace=False)
        named = adapter.lora_name, adapter.lora_path
        _remember(self._contents, named, content if self._contents.get(named, content) == content else "")
        use = AdapterUse(weakref.ref(request), adapter, content, mask_of(*named, content), directory, inplace)
        self._uses[request.request_id] = use
        if directory:
            self._latest[adapter.lora_path] = use
        return use

    def has_one_version(self, adapter: Any) -> bool:
        """Return whether all requests with this adapter's name and path have used the same, known content."""
        return bool(self._contents.get((adapter.lora_name, adapter.lora_path)))

    def _after_call(self, method: Any) -> None:
        if method not in STEP_CALLS:
            self._outdated = True
            if method == "add_lora":  # at once, so that no waiting request loads blocks of a replaced version
                self._synchronize()

    def _before_step(self, planned: Any) -> None:
        if any(new.lora_request and new.req_id not in self._uses for new in planned.scheduled_new_reqs):
            raise CheckFailed("request_hook", "vLLM scheduled a request without calling on_new_request")
        uses = [use for name in planned.num_scheduled_tokens if (use := self._uses.get(name))]
        needed = {use.adapter.lora_int_id: use.adapter for use in uses}
        for use in uses:
            number, reload, use.reload = use.adapter.lora_int_id, use.reload, False
            if reload and (self._outdated or use.content != self._loaded.get(number)):
                needed[number], self._outdated = msgspec.structs.replace(use.adapter, load_inplace=True), True
        if needed and (self._outdated or needed.keys() - self._loaded.keys()):
            self._synchronize(needed.values())
        for use in uses:
            if use.adapter.load_inplace:  # the step itself reads the files
                self._loaded[use.adapter.lora_int_id] = ""
        self._retire(use for use in uses if use.content != self._loaded.get(use.adapter.lora_int_id))

    def _synchronize(self, load: Iterable[Any] = ()) -> None:
        first, *others = self._workers.call(load_and_list, list(load))
        loaded = {
            number: content if all(other[number] == content for other in others) else ""
            for number, content in first.items()
            if all(number in other for other in others)
        }
        self._evicts |= len(loaded) >= self._capacity and bool(self._loaded.keys() - loaded.keys())
        self._loaded, self._outdated = loaded, False
        self._retire(
            use
            for use in self._uses.values()
            if not use.reload and use.content != loaded.get(use.adapter.lora_int_id, use.content) and _is_live(use)
        )

    def _retire(self, uses: Iterable[AdapterUse]) -> None:
        for use in uses:
            if not use.content:
                continue
            use.content = ""
            if use.mask[TAG] not in self.retired:
                _remember(self.retired, use.mask[TAG], None)
                logger.warning(
                    "p2pkv: the LoRA adapter %r changed while requests were using it, or differs between workers. "
                    "This engine does not share the version that they began with until its caches are reset.",
                    use.adapter.lora_name,
                )

    def _on_emptied(self) -> None:
        in_use = {use.mask[TAG] for use in self._uses.values() if _is_live(use)}  # a pause may keep its requests
        self.retired = {tag: None for tag in self.retired if tag in in_use}


def _is_live(use: AdapterUse) -> bool:
    request = use.request()
    return request is not None and not request.is_finished()


def _remember(table: dict[Any, Any], key: object, value: object) -> None:
    table.pop(key, None)
    table[key] = value
    if len(table) > VERSIONS_MAX:
        del table[next(iter(table))]
