"""Tracks whether all workers of a vLLM engine run on this host, and which model weights they hold. Runs in the
scheduler process.

vLLM can change weights in place (``reload_weights``, ``update_weights``, level-2 sleep). An offloading tier is notified
only of cache resets, and a reset does not imply new weights: it also happens for pauses and level-1 sleep.
:class:`EngineWorkers` therefore intercepts the engine's RPCs to its workers. After an RPC that may have changed the
weights, the workers checksum all parameters before the next request. The checksum takes tens of milliseconds on a GPU.
An RPC that runs code other than vLLM's may also change the rest of the model (:mod:`.model_state`).

RPCs are sent only from the engine's thread, because vLLM's channel to the workers is not thread-safe. vLLM 0.33 and
later may poll offloading tiers on a second thread. That thread cannot request a checksum, so it does not use the cache
until the engine's thread has verified the weights.
"""

from __future__ import annotations

import hashlib
import inspect
import logging
import sys
import threading
import traceback
import weakref
from collections.abc import Callable
from typing import Any, Final

import cloudpickle

from p2pkv.connectors.identity.files.model import weight_stamps
from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.vllm.common.loaded_files import source_of
from p2pkv.connectors.vllm.common.model_state import (
    adopt_changes,
    adopted_state,
    checksum,
    is_reloading,
    loaded_buffers,
    models_of,
    parameter_tensors,
    record_other_state,
)
from p2pkv.connectors.vllm.common.weights_watch import WeightsWatch, external_sources

logger = logging.getLogger("vllm.p2pkv")

WEIGHT_PRESERVING_CALLS: Final = """
    add_lora check_health checkpoint_prepare checkpoint_restore compute_weight_checksums discard execute_dummy_batch
    execute_model flush_aux_output handle_ft_command has_incomplete_weight_update init_weight_transfer_engine list_loras
    notify_kv_cache_ready pin_lora probe_forward profile remove_lora reset_encoder_cache reset_mm_cache sample_tokens
    save_sharded_state set_kv_cache_reclaimable shutdown shutdown_weight_transfer_engine supports_draft_weight_updates
    synchronize_device take_draft_token_ids update_max_model_len release_late_interaction_query_cache
""".split()  # noqa: SIM905 (more compact than one name per line)
"""vLLM worker methods that never change the model weights. Any other RPC, except ``get_*`` methods, is assumed to
possibly change them.
"""
WEIGHT_CALLS: Final = (
    "elastic_ep_execute", "finish_weight_update", "reload_weights", "reset_weights", "sleep",
    "start_draft_weight_update", "start_weight_update", "update_weights", "wake_up",
)  # fmt: skip
"""vLLM worker methods that change only the weights, and state that is derived from them."""


def inspect_worker(worker: Any, with_checksum: bool = True) -> tuple[str, str | None]:
    """Return a vLLM worker's host identifier and a checksum of its model parameters. Runs in each worker as an RPC.

    The checksum is None if it was not requested or cannot cover all parameters. This function never raises, because an
    exception would crash a multi-worker vLLM engine.
    """
    import hashlib
    import os

    def host_id() -> str:
        with open("/proc/sys/kernel/random/boot_id") as file:
            shared = os.stat("/dev/shm")
            return f"{file.read().strip()}/{shared.st_dev}/{shared.st_ino}"

    factors: dict[Any, Any] = {}
    try:
        host = host_id()
    except OSError:
        host = ""
    if not with_checksum:
        return host, None
    try:
        import torch

        models = models_of(worker)
        weights = [pair for model in models for pair in parameter_tensors(model)]
        if not weights:
            raise LookupError("the model has no parameters")
        if any(tensor.numel() == 0 and "weight" in name.rpartition(".")[2] for name, tensor in weights):
            return host, None  # CPU kernels repack weights into buffers that are not visible here
        weights += [pair for model in models for pair in loaded_buffers(model)]
        with torch.inference_mode():
            sums = [(name, str(t.dtype), tuple(t.shape), checksum(t, factors)) for name, t in weights if t.numel()]
            entries = [(*about, int(total)) for *about, total in sums]
        described = repr([*entries, *adopted_state(worker)])
        return host, hashlib.blake2b(described.encode(), digest_size=16).hexdigest()
    except Exception as error:  # vLLM and torch may raise any type
        logger.info("p2pkv: cannot checksum this worker's weights: %r", error)
        return host, None


# Pickle by value, because a worker on another host may be unable to import this module.
cloudpickle.register_pickle_by_value(sys.modules[__name__])


class EngineWorkers:
    """The workers of a vLLM engine. Intercepts the executor's calls to them in order to detect weight changes.

    Args:
        executor: the engine's model executor.
        weights_change: matters only if the weights cannot be checksummed. If true, every call that may have changed
            them ends sharing. If false, only an evident update does.

    Raises:
        CheckFailed: vLLM's calls to its workers cannot be intercepted.
    """

    def __init__(self, executor: Any, *, weights_change: bool = True) -> None:
        self._executor = weakref.ref(executor)
        self._weights_change = weights_change
        self._updated = False  # whether any call may have changed the weights
        self._stepped = False
        self._recorded = False  # whether the workers have a current record of their models' other state
        self._foreign_call = ""  # the last call since that record that has run code other than vLLM's
        self._last_call: tuple[Any, ...] = ()
        self._after_call: list[Callable[[Any], None]] = []
        self._before_step: list[Callable[[Any], None]] = []
        self._is_paused: Callable[[], bool] = lambda: False
        self._before_foreign_sleep: Callable[[], None] = lambda: None
        self._has_adopted = False
        engine = _engine_of(executor)
        with checking("executor_hooks"):
            reports = self._query_workers()
            self.hosts = [host for host, _ in reports]
            self._files = None if weights_change else self._weight_files()
            with checking("weight_version"):
                version = self._version_reader(engine)
            external = external_sources(getattr(executor, "vllm_config", None))
            self.weights = WeightsWatch(
                self._checksum,
                self._checksum_of(reports),
                version=version,
                external=external,
                settle=self._compare_state,
            )
            self._hook(executor, "collective_rpc", self._on_call, self._on_return)
            self._hook(executor, "execute_model", self._on_step)
            if engine is not None:
                self._check_hooks(engine)

    def observe(self, *, after_call: Callable[[Any], None], before_step: Callable[[Any], None]) -> None:
        """Add callbacks for the method of each RPC (None if it has failed), and for each ``SchedulerOutput``. If a
        callback raises, sharing ends.
        """
        self._after_call.append(after_call)
        self._before_step.append(before_step)

    def expect_foreign_sleep(self, is_paused: Callable[[], bool], before_call: Callable[[], None]) -> None:
        """Assume that any foreign call to a paused engine may unmap its memory until it resumes, as SkyRL's own sleep
        does. ``before_call`` precedes each such call.
        """
        self._is_paused = is_paused
        self._before_foreign_sleep = before_call

    @property
    def may_be_unmapped(self) -> bool:
        """Whether a foreign call may have put the workers to sleep without vLLM's knowledge."""
        return bool(self._foreign_call) and self._is_paused()

    def _check_hooks(self, engine: Any) -> None:
        """Send harmless calls along the two paths on which weight updates, sleep and adapters reach the workers."""
        engine.model_executor.reset_mm_cache()
        seen = self._last_call[:1] == ("reset_mm_cache",)
        engine.collective_rpc(inspect_worker, kwargs={"with_checksum": False})
        if not seen or self._last_call != (inspect_worker, ["with_checksum"]):
            raise CheckFailed("executor_hooks", "vLLM's calls to its workers bypass the executor's collective_rpc")

    def _version_reader(self, engine: Any) -> Callable[[], object]:
        """Return a function that reads the engine's weight version, after checking that it shows a change."""
        if engine is None:
            return lambda: None
        initial, reference = engine.get_weight_version(), weakref.ref(engine)
        engine.set_weight_version("p2pkv-check")
        shown = engine.get_weight_version()
        engine.set_weight_version(initial)
        if shown == initial:
            raise CheckFailed("weight_version", "get_weight_version does not reflect set_weight_version")

        def read() -> object:
            version = initial if (alive := reference()) is None else alive.get_weight_version()
            self._updated |= version != initial
            return version

        return read

    def all_on_this_host(self, count: int) -> bool | None:
        """Return whether there are ``count`` workers that all share this process's ``/dev/shm``, or None if unknown."""
        host_id = inspect_worker(None, False)[0]
        if not self.hosts or "" in (host_id, *self.hosts):
            return None
        return len(self.hosts) == count and set(self.hosts) == {host_id}

    def call(self, function: Callable[..., Any], *arguments: Any) -> list[Any]:
        """Run a function that does not change the weights in every worker, and return the results."""
        executor: Any = self._executor()
        # Bypass our own hook. No timeout: after one, vLLM would match every later response to the previous call.
        return list(type(executor).collective_rpc(executor, function, args=arguments))

    def call_after_last_step(self, function: Callable[..., Any], *arguments: Any, timeout_s: float) -> list[Any]:
        """Like :meth:`call`, but raise an exception after a timeout. No call may follow that."""
        executor: Any = self._executor()
        return list(type(executor).collective_rpc(executor, function, timeout=timeout_s, args=arguments))

    def _query_workers(self) -> list[tuple[str, str | None]]:
        if not self._is_awake():
            return []
        try:
            return self.call(inspect_worker, True)
        except Exception as error:  # vLLM may raise any type
            logger.warning("p2pkv: cannot query vLLM's workers for their hosts and weight checksums: %s", error)
            return []

    def _checksum(self) -> str | None:
        return self._checksum_of(self._query_workers())

    def _checksum_of(self, reports: list[tuple[str, str | None]]) -> str | None:
        parallel = getattr(self._executor(), "parallel_config", None)
        sums = [weights for _, weights in reports]
        if not sums or None in sums or getattr(parallel, "enable_eplb", False):  # EPLB moves experts at any time
            return None
        if self._updated and getattr(parallel, "data_parallel_size", 1) > 1 and getattr(parallel, "is_moe_model", True):
            return None  # the KV also depends on the experts of other data-parallel ranks, which are not visible here
        return hashlib.blake2b(repr(sums).encode(), digest_size=16).hexdigest()

    def _on_call(
        self, method: Any, timeout: Any = None, args: Any = (), kwargs: Any = None, *_: Any, **__: Any
    ) -> None:
        self.weights.engine_thread = threading.get_ident()
        kwargs = kwargs or {}
        self._last_call = method, list(kwargs)
        if method == "execute_model" and not self._stepped:
            raise CheckFailed("executor_hooks", "vLLM runs steps without calling the executor's execute_model")
        if method is inspect_worker or (isinstance(method, str) and method.startswith("get_")):
            return
        self._watch_state(method)
        if method in WEIGHT_PRESERVING_CALLS:
            return
        keeps_weights = method == "wake_up" or (method == "sleep" and kwargs.get("level", 1) < 2)
        if not keeps_weights and (self._weights_change or self._is_update(method, bool(args or kwargs))):
            self._updated = True
            self.weights.mark_unverified()
        else:
            self.weights.recheck()

    def _watch_state(self, method: Any) -> None:
        """Record the models' other state before a series of foreign calls, and compare it before vLLM changes it."""
        is_own = method in WEIGHT_PRESERVING_CALLS or method in WEIGHT_CALLS
        is_own |= str(getattr(method, "__module__", "")).startswith("vllm.")
        if is_own and method not in ("sleep", "discard"):  # foreign calls may follow while memory cannot be read
            runs_model = method == "execute_dummy_batch"  # a real step compares the state in _on_step
            if runs_model or not self.may_be_unmapped:
                self._compare_state()
            return
        if not self._recorded and self._is_awake():
            self.call(record_other_state)
            self._recorded = True
        if not is_own:
            self._foreign_call = method if isinstance(method, str) else getattr(method, "__name__", "of a function")
            if self.may_be_unmapped:
                self._before_foreign_sleep()

    def _compare_state(self, *, is_step: bool = False) -> bool:
        """Handle the changes of other state by foreign calls. Return False if they are not known yet."""
        if threading.get_ident() != self.weights.engine_thread:
            return not self._foreign_call
        if not (self._recorded or self._foreign_call) or not self._is_awake():  # asleep, it computes and loads nothing
            return True
        # A reload may span several calls. A model with a checksum has no placeholders at any other time.
        # A step cannot wait for its end, because it computes KV with the state as it is.
        may_wait = bool(self._foreign_call) and self.weights.loaded_name is not None and not is_step
        if may_wait and any(self.call(is_reloading)):
            return False
        try:
            changes = self.call(adopt_changes) if self._foreign_call else []
        except Exception as error:  # vLLM may raise any type
            changes = [(f"left the workers unable to answer ({error!r})", False)]
        for change, is_adopted in filter(None, changes):
            self._on_state_changed(change, is_adopted=is_adopted)
        self._recorded = False
        self._foreign_call = ""
        return True

    def _on_state_changed(self, change: str, *, is_adopted: bool) -> None:
        cause = f"the worker call {self._foreign_call}, or one just before it, {change}"
        has_checksums = self.weights.loaded_name is not None
        if not (is_adopted and has_checksums):
            detail = f"{cause}, which cannot be compared with other engines. Restart the engine."
            self.weights.fail(CheckFailed("model_changed", detail))
            return
        self._updated = True
        self.weights.mark_unverified()
        if not self._has_adopted:
            self._has_adopted = True
            logger.warning("p2pkv: %s. This engine now shares only with engines that have the same change.", cause)

    def _is_awake(self) -> bool:
        """Return whether the workers' memory may be accessed."""
        return (executor := self._executor()) is not None and not executor.is_sleeping

    def _on_return(self, method: Any, *_: Any, **__: Any) -> None:
        if method == "reset_encoder_cache":
            self.weights.on_encoder_reset()
        for callback in self._after_call:
            callback(method)

    def _is_update(self, method: Any, has_arguments: bool) -> bool:
        """Return whether a call evidently gives the workers other weights than those that they started with."""
        if method == "reload_weights" and not has_arguments:
            return self._files is None or self._weight_files() != self._files
        name = method if isinstance(method, str) else getattr(method, "__name__", "")
        return "weight" in name and any(verb in name for verb in ("update", "load"))

    def _weight_files(self) -> object:
        config = getattr(self._executor(), "vllm_config", None)
        return {} if config is None else weight_stamps(source_of(config.model_config, config.load_config))

    def _on_step(self, scheduler_output: Any, *args: Any, **kwargs: Any) -> None:
        self.weights.engine_thread, self._stepped = threading.get_ident(), True
        if scheduler_output.num_scheduled_tokens:
            self._compare_state(is_step=True)
            self.weights.use()
            if scheduler_output.scheduled_encoder_inputs:
                self.weights.on_encoded()
        for callback in self._before_step:
            callback(scheduler_output)

    def _hook(
        self, executor: Any, name: str, before: Callable[..., None], after: Callable[..., None] | None = None
    ) -> None:
        """Patch an executor method to invoke callbacks with its arguments. If one raises, the call still proceeds, but
        sharing ends.
        """
        original = getattr(executor, name)  # a plain function if other code has already wrapped it
        method = weakref.WeakMethod(original) if inspect.ismethod(original) else None
        wrapper = None if method else original

        def notify(callback: Callable[..., None], args: Any, kwargs: Any) -> None:
            try:
                callback(*args, **kwargs)
            except CheckFailed as failure:
                self.weights.fail(CheckFailed(failure.check, failure.detail))  # without the traceback's frames
            except Exception as error:  # a changed vLLM may raise any type
                self.weights.fail(CheckFailed("executor_hooks", f"the hook on {name} raised {error!r}"))

        def hooked(*args: Any, **kwargs: Any) -> Any:
            notify(before, args, kwargs)
            inner = method() if method else wrapper
            assert inner is not None  # the executor is alive, since it made this call
            try:
                result = inner(*args, **kwargs)
            except Exception:
                if after is not None:
                    notify(after, (None,), {})  # some workers may have made the call, but none may be asked now
                raise
            if after is not None:
                notify(after, args, kwargs)
            return result

        setattr(executor, name, hooked)


def _engine_of(executor: Any) -> Any | None:
    """Search the call stack for the vLLM ``EngineCore`` that owns an executor. Return None if there is none."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        owner = frame.f_locals.get("self")
        from_vllm = any(cls.__module__.startswith("vllm.") for cls in type(owner).__mro__)
        if from_vllm and getattr(owner, "model_executor", None) is executor:
            return owner
    return None
