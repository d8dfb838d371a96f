"""Collects everything that decides a vLLM engine's KV values: its settings, its files, and what its workers run on.

Only a worker knows its GPU and the attention backends that vLLM has selected, and one on another host has read that
host's files. The functions that take a worker run in it as RPCs. They must not raise, which would stop the engine.
"""

from __future__ import annotations

import logging
import os
import re
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, Final, NamedTuple

from vllm import __version__ as vllm_version
from vllm.platforms import current_platform

from p2pkv.connectors.identity.architecture import gpu_architecture
from p2pkv.connectors.identity.files.background import start_identifying, then
from p2pkv.connectors.identity.files.folder import UnknownFiles
from p2pkv.connectors.identity.files.model import FilesIdentity, ModelFiles, identify
from p2pkv.connectors.identity.files.record import file_view
from p2pkv.connectors.identity.format_items import digest
from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.vllm.common.config_fields import kv_affecting_settings
from p2pkv.connectors.vllm.common.environment import kv_affecting_variables
from p2pkv.connectors.vllm.common.loaded_files import model_files, record_of

logger = logging.getLogger("vllm.p2pkv")

Call = Callable[..., list[Any]]
"""Runs a function with some arguments in every worker, and returns the results by rank."""
POLL_INTERVAL_S: Final = 2.0
"""Minimum time in seconds between the calls that ask other hosts for their hashes. Each waits for the current step."""


class EngineIdentity(NamedTuple):
    """The identifier of an engine's weights, and everything else that must be equal, by name."""

    weights: str
    items: dict[str, str]


class WorkerFacts(NamedTuple):
    """What one worker knows about itself. ``backends`` has the name of each layer's attention backend."""

    view: str
    pid: int
    gpu: str
    backends: dict[str, str]
    variables: dict[str, str]
    secondary: list[tuple[str, str | None]]


class Identification:
    """The identification of an engine that has loaded its model. With a large model, it ends while the engine serves.

    Args:
        call: reaches the workers. If None, this process is taken for the only worker.
        revision: the operator's name for the weights.

    Attributes:
        result: the identity, or a ``CheckFailed`` if the files do not identify what the engine loaded.

    Raises:
        CheckFailed: a worker cannot describe itself.
    """

    def __init__(self, config: Any, call: Call | None, revision: str | None) -> None:
        with checking("worker_facts"):
            workers: list[WorkerFacts] = _results(call(describe_worker)) if call else [_facts(config, None)]
        self._call = call
        self._revision = revision
        self._views = [each.view for each in workers]
        self._files = model_files(config, dict.fromkeys(each for worker in workers for each in worker.secondary))
        self._items = _worker_items(workers) | _patch_release() | kv_affecting_settings(config)
        self._readers = {each.view: each.pid for each in workers if each.view != file_view()}
        self._by_view: dict[str, FilesIdentity] = {}
        self._next_poll_at = 0.0
        self._own = _start(config, self._files, revision)
        self.result: Future[EngineIdentity] = Future() if self._readers else then(self._own, self._combined)
        self.poll()

    def poll(self) -> None:
        """Collect the hashes of other hosts, if they are due. Call this only on the engine's thread."""
        if not self._readers or self.result.done() or time.monotonic() < self._next_poll_at:
            return
        has_started = self._next_poll_at > 0
        if has_started and not self._own.done():
            return
        try:
            self._ask_readers()
            if self._own.done() and self._by_view.keys() == self._readers.keys():
                self.result.set_result(self._combined(self._own.result()))
        except CheckFailed as failure:
            self.result.set_exception(failure)
        self._next_poll_at = time.monotonic() + POLL_INTERVAL_S

    def _ask_readers(self) -> None:
        assert self._call is not None
        with checking("worker_facts"):
            found = _results(self._call(identify_files, self._files, self._revision, self._readers))
        for view, identity in zip(self._views, found, strict=True):
            if identity is not None:
                self._by_view[view] = identity

    def _combined(self, own: FilesIdentity) -> EngineIdentity:
        items = dict(self._items)
        by_rank = [self._by_view.get(view, own) for view in self._views]
        ranks = [rank for rank, each in enumerate(by_rank) if each != own]
        if ranks:
            logger.warning("p2pkv: the model's files on the hosts of ranks %s differ from those on this host", ranks)
            items["worker_files"] = digest(by_rank)
        return EngineIdentity(own.weights, items | own.items)


def describe_worker(worker: Any) -> WorkerFacts | CheckFailed:
    """Return a worker's facts."""
    try:
        with checking("worker_facts"):
            facts = _facts(getattr(worker, "vllm_config", None), getattr(worker, "get_model", lambda: None)())
    except CheckFailed as failure:
        return failure
    if not facts.backends and type(worker).__module__.startswith("vllm."):
        return CheckFailed("worker_facts", "a vLLM worker does not show which attention backends it has selected")
    return facts


def identify_files(
    worker: Any, files: ModelFiles, revision: str | None, readers: dict[str, int]
) -> FilesIdentity | CheckFailed | None:
    """Start or continue to identify the files on a worker's host. Return None if that is still in progress, or if
    ``readers`` names another process for its view.
    """
    if readers.get(file_view()) != os.getpid():
        return None
    try:
        with checking("worker_facts"):
            if not hasattr(worker, "p2pkv_files"):
                worker.p2pkv_files = _start(worker.vllm_config, files, revision)
            identity: Future[FilesIdentity] = worker.p2pkv_files
            return identity.result() if identity.done() else None
    except CheckFailed as failure:
        return CheckFailed(failure.check, f"on {os.uname().nodename}: {failure.detail}")


def _architecture() -> str:
    """Return the architecture of this process's GPU, or "" on a CPU. This may initialize CUDA."""
    if current_platform.is_cpu():
        return ""
    if own := gpu_architecture():
        return own
    capability = current_platform.get_device_capability()
    return f"sm{capability.major}{capability.minor}" if capability else str(current_platform.get_device_name())


def _facts(config: Any, model: Any) -> WorkerFacts:
    layers = {} if config is None else config.compilation_config.static_forward_context
    backends = {name: _name(it.get_attn_backend()) for name, it in layers.items() if hasattr(it, "get_attn_backend")}
    secondary = [(str(each.model_or_path), each.revision) for each in getattr(model, "secondary_weights", ())]
    may_have_state = not layers or any(hasattr(layer, "get_state_shape") for layer in layers.values())
    variables = kv_affecting_variables(may_have_state=may_have_state)
    return WorkerFacts(file_view(), os.getpid(), _architecture(), backends, variables, secondary)


def _name(backend: Any) -> str:
    try:
        return str(backend.get_name())
    except (NotImplementedError, AttributeError):
        return str(getattr(backend, "__name__", backend))


def _worker_items(workers: Sequence[WorkerFacts]) -> dict[str, str]:
    """Return the items for the workers' facts. Their number matters only if they differ, so that engines with different
    tensor-parallel sizes can share.
    """
    layers = {pair for each in workers for pair in each.backends.items()}
    attention = "+".join(sorted({backend for _, backend in layers}))
    if len(layers) > len(dict(layers)):
        attention = digest([each.backends for each in workers])
    items = {"gpu": _agreed([each.gpu for each in workers]), "attention": attention}
    for name in sorted({name for each in workers for name in each.variables}):
        items[name] = _agreed([each.variables.get(name, "") for each in workers])
    return items


def _agreed(by_rank: list[str]) -> str:
    return by_rank[0] if len(set(by_rank)) == 1 else "mixed-" + digest(by_rank)


def _patch_release() -> dict[str, str]:
    """Return an item for what follows vLLM's minor version, since a patch may correct KV values."""
    patch = re.sub(r"^\d+\.\d+\.?|\+(cpu|cu\d+|rocm\d+|xpu)$", "", vllm_version)
    return {} if patch in ("", "0") else {"patch": patch}


def _start(config: Any, files: ModelFiles, revision: str | None) -> Future[FilesIdentity]:
    record = record_of(config)

    def identify_checked() -> FilesIdentity:
        with checking("files_unknown"):
            try:
                return identify(files, record, revision)
            except UnknownFiles as error:
                raise CheckFailed(error.check, error.detail) from error

    return start_identifying(files, revision, identify_checked)


def _results(results: list[Any]) -> list[Any]:
    for each in results:
        if isinstance(each, CheckFailed):
            raise each
    return results
