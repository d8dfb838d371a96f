"""An engine's workers, as its scheduler sees them: whether they are all on this host, and which weights they hold now.

vLLM can change weights in place (``reload_weights``, ``update_weights``, level-2 sleep), and tells tiers only that its
caches are reset, which it does for pauses and level-1 sleep too. So :class:`Workers` looks at the calls that the engine
makes to its workers, and after one that may have changed weights it has them add up all their parameters, where they
lie: tens of milliseconds on a GPU, before the next request.

Workers are asked on the engine's thread only: vLLM's channel to them is for one thread. Another one, on which vLLM may
poll its tiers from 0.33 on, has to wait for that while the weights are in doubt.
"""

from __future__ import annotations

import contextlib
import hashlib
import inspect
import logging
import os
import sys
import threading
import uuid
import weakref
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any, Final

import cloudpickle

from p2pkv.connectors.weights import weights_fingerprint
from p2pkv.errors import ConfigError

logger = logging.getLogger("vllm.p2pkv")

HARMLESS: Final = """
    check_health checkpoint_prepare checkpoint_restore compute_weight_checksums discard execute_dummy_batch
    execute_model handle_ft_command has_incomplete_weight_update init_weight_transfer_engine list_loras
    notify_kv_cache_ready pin_lora probe_forward profile remove_lora reset_encoder_cache reset_mm_cache sample_tokens
    save_sharded_state set_kv_cache_reclaimable shutdown shutdown_weight_transfer_engine supports_draft_weight_updates
    synchronize_device take_draft_token_ids update_max_model_len
""".split()  # noqa: SIM905 (names in a paragraph, not one a line)
"""Calls to workers after which they have the weights that they had. Any other, and any function, may change them."""

OWN: Final = "own-"
"""Names of weights that no other engine has begin so."""


def examine(worker: Any, sum_up: bool = True) -> tuple[str, str | None]:
    """Runs in each worker: where it is, and a checksum of its model's parameters.

    The checksum is None if it cannot cover them all, or is not asked for. It never raises: vLLM does not survive that
    with several workers.
    """
    import hashlib
    import os

    def here() -> str:
        with open("/proc/sys/kernel/random/boot_id") as file:
            shared = os.stat("/dev/shm")
            return f"{file.read().strip()}/{shared.st_dev}/{shared.st_ino}"

    def pieces(tensor: Any, limit: int) -> Any:
        """The tensor's bytes, at most ``limit`` at a time, without a copy where they lie in one run."""
        if tensor.is_contiguous():
            yield from tensor.view(-1).split(limit // tensor.element_size())
        elif (row_bytes := tensor[0].numel() * tensor.element_size()) > limit:
            for row in tensor:
                yield from pieces(row, limit)
        else:
            yield from (part.contiguous().view(-1) for part in tensor.split(limit // row_bytes))

    def add_up(tensor: Any) -> Any:
        """Every 8 bytes times an odd number of their own, as one integer on the tensor's device."""
        import torch

        device, tensor = tensor.device, tensor.detach()
        # An accelerator wants much at a time and has little memory left; a processor gets what one thread does alone.
        limit = 256 << 10 if device.type == "cpu" else 8 << 20
        if device not in factors:
            count = torch.arange(limit // 8, dtype=torch.int64, device=device)
            factors[device] = count.mul_(0x3C6EF372FE94F82A).add_(1)
        # In the order of its memory, so that a transposed weight need not be copied.
        tensor = tensor.permute(sorted(range(tensor.ndim), key=tensor.stride, reverse=True))
        total = torch.zeros((), dtype=torch.int64, device=device)
        for number, piece in enumerate(pieces(tensor, limit)):
            data = piece.view(torch.uint8)
            if data.numel() % 8 or data.storage_offset() % 8:
                data = torch.nn.functional.pad(data, (0, -data.numel() % 8)).clone()
            words = data.view(torch.int64)
            total += (words * factors[device][: words.numel()]).sum() * (2 * number + 1)
        return total

    factors: dict[Any, Any] = {}
    try:
        host = here()
    except OSError:
        host = ""
    if not sum_up:
        return host, None
    try:
        import torch
        from vllm.model_executor.model_loader.weight_checksum import _weights

        models = [worker.get_model(), getattr(worker, "get_draft_model", lambda: None)()]
        weights = [pair for model in models if model is not None for pair in _weights(model)]
        if any(tensor.numel() == 0 and "weight" in name.rpartition(".")[2] for name, tensor in weights):
            return host, None  # CPU kernels pack weights into where they cannot be seen
        with torch.inference_mode():
            sums = [(name, str(t.dtype), tuple(t.shape), add_up(t)) for name, t in weights if t.numel()]
            told = [(*about, int(total)) for *about, total in sums]
        return host, hashlib.blake2b(repr(told).encode(), digest_size=16).hexdigest()
    except Exception as error:  # vLLM's or torch's own, of any kind
        logger.info("p2pkv: this worker's weights cannot be added up: %r", error)
        return host, None


# Workers need not be able to import this module, as on another host.
cloudpickle.register_pickle_by_value(sys.modules[__name__])


class WeightsWatch:
    """Which weights an engine's KV blocks were computed with: a state machine that reads a checksum when in doubt.

    Args:
        read: gives the checksum of the weights as they are now; None if it cannot. Called on the engine's thread.
        loaded: what it gives at the start.
        told: whether :meth:`doubt` hears of all that may change them. If not, each reset may mean new ones.
    """

    def __init__(self, read: Callable[[], str | None], loaded: str | None = None, *, told: bool = True) -> None:
        self.engine_thread = threading.get_ident()
        self._read = read
        self._told = told
        self._loaded = self._now = loaded
        self._in_doubt = False
        self._used = False  # since the last reset, so that the engine's caches hold blocks
        self._unknown = False  # the weights have changed, into what cannot be read
        self._mixed = False  # the caches hold blocks of other weights
        self._adapters_replaced = False
        self._own = ""

    def doubt(self) -> None:
        """Something happens that may change the weights."""
        self._in_doubt = True

    def look_again(self) -> None:
        """Nothing is known to have changed them, but where they can be read, that shows what went past vLLM's calls."""
        self._in_doubt |= self._loaded is not None or not self._told

    def replace_adapter(self) -> None:
        """An adapter is replaced by another one of the same name and path, which block hashes do not tell apart."""
        if not self._adapters_replaced:
            logger.warning(
                "p2pkv: a LoRA adapter was replaced by another one of the same name and path. Nothing is shared with "
                "other engines until this one starts again; give each version of an adapter a path of its own."
            )
        self._adapters_replaced = True
        self._own = _own_name()

    def reset(self, *, emptied: bool) -> None:
        """vLLM resets its caches; ``emptied``: the accelerator's, too, so that no block is left."""
        self.engine_thread = threading.get_ident()
        if emptied:
            self._used = False
            if self._mixed:
                self._mixed = False
                self._own = _own_name()
        self.look_again()
        self._settle()  # now that nobody waits, rather than before the next request

    def use(self) -> str | None:
        """The engine computes, stores or loads blocks. Returns the name of its weights: empty for those of its start.

        Weights that cannot be known, or not for every block, get a name that no other engine has. None: they are in
        doubt, and this is not the engine's thread.
        """
        self._settle()
        if self._in_doubt:
            return None
        self._used = True
        if self._mixed or self._unknown or self._adapters_replaced:
            return self._own
        return "" if self._now == self._loaded else f"memory-{self._now}"

    def _settle(self) -> None:
        if not self._in_doubt or threading.get_ident() != self.engine_thread:
            return
        now = self._read()
        if now is None or now != self._now:
            self._change(now)
        self._in_doubt = False  # at last: until then other threads must not use what they find here

    def _change(self, now: str | None) -> None:
        self._now = now
        self._unknown = now is None
        self._mixed |= self._used
        self._own = _own_name()
        if self._mixed:
            logger.warning(
                "p2pkv: the weights have changed while vLLM's caches held blocks of the old ones. Nothing is shared "
                "with other engines until the caches are reset: pause with clear_cache, or call reset_prefix_cache "
                "with reset_connector=True."
            )
        elif self._unknown:
            logger.warning(
                "p2pkv: the weights have changed, and which they are now cannot be read from this engine's workers. "
                "Nothing is shared with other engines until it starts again. If this engine's weights never change, "
                "set new_weights_on_reset=false in the tier's options."
            )
        else:
            logger.info("p2pkv: the weights have changed; the KV cache is shared with engines that have the same ones")


class Workers:
    """The workers of the engine that a tier is being made for. Its executor's calls go through here from then on.

    Args:
        executor: the engine's.
        weights_change: whether the model's weights may change in place. If not, they are never added up.
    """

    def __init__(self, executor: Any, *, weights_change: bool = True) -> None:
        self._executor = weakref.ref(executor)
        self._weights_change = weights_change
        self._adapters: dict[tuple[str, str], str] = {}  # name and path -> what it was; for good, as one may come back
        self.running: Collection[str] = ()  # requests of the last step
        reports = self._ask()
        self.hosts = [host for host, _ in reports]
        self.weights = WeightsWatch(self._checksum, self._checksum_of(reports))
        _precede(executor, "collective_rpc", self._on_call)
        _precede(executor, "execute_model", self._on_step)

    def are_here(self, count: int) -> bool | None:
        """Whether there are ``count`` workers, and all share this process's ``/dev/shm``; None if they did not say."""
        here = examine(None, False)[0]
        if not self.hosts or "" in (here, *self.hosts):
            return None
        return len(self.hosts) == count and set(self.hosts) == {here}

    def _ask(self) -> list[tuple[str, str | None]]:
        executor = self._executor()
        if executor is None or executor.is_sleeping:  # whose memory must not be touched
            return []
        # Past our own look at its calls. No timeout: after one vLLM would take every later answer for the one before.
        try:
            return list(type(executor).collective_rpc(executor, examine, args=(self._weights_change,)))
        except Exception as error:  # vLLM's own, of any kind
            logger.warning("p2pkv: vLLM's workers did not say where they are and which weights they have: %s", error)
            return []

    def _checksum(self) -> str | None:
        return self._checksum_of(self._ask())

    def _checksum_of(self, reports: list[tuple[str, str | None]]) -> str | None:
        parallel = getattr(self._executor(), "parallel_config", None)
        sums = [weights for _, weights in reports]
        if not sums or None in sums or getattr(parallel, "enable_eplb", False):  # which moves experts about by itself
            return None
        return hashlib.blake2b(repr(sums).encode(), digest_size=16).hexdigest()

    def _on_call(
        self, method: Any, timeout: Any = None, args: Any = (), kwargs: Any = None, *_: Any, **__: Any
    ) -> None:
        self.weights.engine_thread = threading.get_ident()
        if method == "wake_up" or (method == "sleep" and (kwargs or {}).get("level", 1) < 2):
            self.weights.look_again()  # level 1 keeps the weights
        elif method == "add_lora":
            if self._is_another(args[0]):
                self.weights.replace_adapter()
        elif self._weights_change and not (
            isinstance(method, str) and (method in HARMLESS or method.startswith("get_"))
        ):
            self.weights.doubt()

    def _is_another(self, adapter: Any) -> bool:
        """Whether an adapter takes the place of another one that the engine had under the same name and path."""
        replaced = bool(adapter.load_inplace)
        with contextlib.suppress(ConfigError, OSError):  # it is on the Hub, or vLLM cannot load it either
            now = weights_fingerprint(Path(adapter.lora_path))
            replaced |= self._adapters.setdefault((adapter.lora_name, adapter.lora_path), now) != now
        return replaced

    def _on_step(self, scheduler_output: Any, *args: Any, **kwargs: Any) -> None:
        self.weights.engine_thread = threading.get_ident()
        self.running = scheduler_output.num_scheduled_tokens
        if self.running:
            self.weights.use()


def _precede(executor: Any, name: str, call: Callable[..., None]) -> None:
    """Have ``call`` see every call of a method of ``executor`` first. Nothing that goes wrong in it reaches vLLM."""
    original = getattr(executor, name)  # a plain function if something else has wrapped it already
    method = weakref.WeakMethod(original) if inspect.ismethod(original) else None
    wrapper = None if method else original

    def preceded(*args: Any, **kwargs: Any) -> Any:
        try:
            call(*args, **kwargs)
        except Exception:
            logger.exception("p2pkv: a look at vLLM's call of %s failed", name)
        inner = method() if method else wrapper
        assert inner is not None  # it is the one that called
        return inner(*args, **kwargs)

    setattr(executor, name, preceded)


def _own_name() -> str:
    return f"{OWN}{os.getpid()}-{uuid.uuid4().hex[:12]}"
