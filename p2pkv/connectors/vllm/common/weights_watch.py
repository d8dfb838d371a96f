"""Tracks which weights a vLLM engine has, and whether any of its caches holds results of earlier weights.

After an update in place, an engine shares again only once everything derived from the old weights is gone: the KV
caches, and the encoder cache, whose embeddings would enter new KV. Caches outside the engine never count as empty.
A connector that can tell old results from new ones takes over that duty, and then shares again at once.
"""

from __future__ import annotations

import logging
import os
import threading
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.vllm.common.connector_names import CONNECTORS
from p2pkv.types import PRIVATE_PREFIX, UPDATED_PREFIX

logger = logging.getLogger("vllm.p2pkv")


class WeightsWatch:
    """A state machine that tracks which model weights an engine's KV blocks were computed with.

    Args:
        read: callback that returns the checksum of the current weights, or None if no checksum is available. It is
            called on the engine's thread.
        loaded: checksum of the weights at startup.
        notified: whether the caller reports every possible weight change to this object. If false, every cache reset is
            treated as a possible weight change.
        version: callback that returns the label that the engine's user has given to the weights. A new label reveals
            an update that has bypassed the caller.
        external: the result of :func:`external_sources`.
        settle: callback that completes the caller's own checks before each use, and returns False if it cannot do so
            now or on the current thread.
    """

    def __init__(
        self,
        read: Callable[[], str | None],
        loaded: str | None = None,
        *,
        notified: bool = True,
        version: Callable[[], object] = lambda: None,
        external: Sequence[str] = (),
        settle: Callable[[], bool] = lambda: True,
    ) -> None:
        self._read_version, self._version = version, version()
        self.engine_thread = threading.get_ident()
        self._read, self._settle = read, settle
        self._notified = notified
        self._loaded = self._current = loaded
        self._unverified = False
        self._used = False  # whether the engine has cached blocks since the last reset
        self._unknown = False  # whether the weights have changed and cannot be checksummed
        self._mixed = False  # whether the caches hold blocks computed with earlier weights
        self._encoded = False  # whether the encoder has run since its cache was reset
        self._stale_embeddings = False  # whether the encoder cache holds results of earlier weights
        self._external = external
        self._failure: CheckFailed | None = None
        self._private_name = ""
        self._on_emptied: list[Callable[[], None]] = []
        self._on_changed: Callable[[], None] | None = None

    @property
    def loaded_name(self) -> str | None:
        """The identifier that other engines get if they are updated to this engine's initial weights, if known."""
        return None if self._loaded is None else f"{UPDATED_PREFIX}{self._loaded}"

    @property
    def problem(self) -> CheckFailed | None:
        """The reason why the engine currently shares no blocks with other engines, or None if it shares."""
        if self._failure is not None:
            return self._failure
        if self._unknown:
            return CheckFailed(
                "weights_unknown",
                "the weights may have changed, and the workers cannot checksum them. Restart the engine. If only "
                "level-2 sleep or a worker extension caused this, new_weights_on_reset=false in the connector's "
                "options keeps it sharing.",
            )
        if self._mixed or self._stale_embeddings:
            return CheckFailed(
                "weights_mixed",
                "the weights changed while vLLM's caches held KV or encoder outputs of the old weights. Pause with "
                "clear_cache, or call reset_encoder_cache and then reset_prefix_cache with reset_connector=True.",
            )
        return None

    def on_emptied(self, callback: Callable[[], None]) -> None:
        """Register a callback for each reset that empties vLLM's caches."""
        self._on_emptied.append(callback)

    def delegate_stale_results(self, on_changed: Callable[[], None]) -> None:
        """Call ``on_changed`` after each change of the weights, instead of waiting for vLLM's caches to be reset. The
        caller must then share nothing that descends from their contents.
        """
        self._on_changed = on_changed

    def on_encoded(self) -> None:
        """Record that a step fills the encoder cache."""
        self._encoded = True

    def on_encoder_reset(self) -> None:
        """Record that the workers have emptied the encoder cache."""
        self._encoded = self._stale_embeddings = False

    def mark_unverified(self) -> None:
        """Record that the weights may have changed, so that they are verified before their next use."""
        self._unverified = True

    def recheck(self) -> None:
        """Schedule a precautionary checksum of the model weights, to detect changes that were not made through a vLLM
        worker RPC.

        The check is skipped if checksums are unavailable and the caller reports all weight changes explicitly. In that
        case, a failed checksum would needlessly disable KV cache sharing.
        """
        self._unverified |= self._loaded is not None or not self._notified

    def fail(self, failure: CheckFailed) -> None:
        """Stop sharing until the engine restarts, because its KV can no longer be trusted."""
        if self._failure is None:
            self._private_name, self._failure = _new_private_name(), failure

    def reset(self, *, emptied: bool, can_read: bool = True) -> None:
        """Handle a vLLM cache reset by rechecking the weights.

        ``emptied`` is true if the GPU prefix cache was also cleared, so that the engine holds no blocks from earlier
        weights. Without ``can_read``, the checksum waits for their next use.
        """
        self.engine_thread = threading.get_ident()
        if emptied:
            self._used = False
            if self._mixed or self._failure:  # the agent has this engine's wrong blocks under the private name
                self._mixed = False
                self._private_name = _new_private_name()
            for callback in self._on_emptied:
                callback()
        self.recheck()
        if can_read:
            self._verify()  # checksum now, while no request is waiting

    def use(self) -> str | None:
        """Return an identifier of the current weights. Call this before computing, storing or loading KV blocks.

        The identifier is empty for the weights loaded at startup. It is unique to this engine if the weights are
        unknown, or if a cache holds results of other weights. Returns None if the weights must be checksummed first and
        the caller is not on the engine's thread.
        """
        is_settled = self._settle()  # first, because it may add to what the checksum covers
        self._verify()
        if self._unverified or not is_settled:
            return None
        self._used = True
        self._mixed |= self._stale_embeddings
        if self._external and self._current != self._loaded and self._failure is None:
            sources = " and ".join(self._external)
            detail = (
                f"the weights changed, and {sources} may still deliver results of other weights. Restart the engine."
            )
            self.fail(CheckFailed("weights_mixed", detail))
        if self._mixed or self._unknown or self._failure:
            return self._private_name
        return "" if self._current == self._loaded else f"{UPDATED_PREFIX}{self._current}"

    def _verify(self) -> None:
        if (version := self._read_version()) != self._version:
            self._unverified, self._version = True, version
        if not self._unverified or threading.get_ident() != self.engine_thread:
            return
        current = self._read()
        if current is None or current != self._current:
            self._change(current)
        self._unverified = False  # cleared last, so that other threads never use a half-updated state

    def _change(self, current: str | None) -> None:
        self._current = current
        self._unknown = current is None
        if self._on_changed is None:
            self._mixed |= self._used
            self._stale_embeddings |= self._encoded
        else:
            try:
                with checking("weights_mixed"):
                    self._on_changed()
            except CheckFailed as failure:
                self.fail(CheckFailed(failure.check, failure.detail))  # without the traceback's frames
        self._private_name = _new_private_name()
        if self.problem is None and not self._external:
            logger.info("p2pkv: the weights changed; the KV cache is now shared with engines that have the new weights")


def external_sources(vllm_config: Any) -> list[str]:
    """Return the names of the connectors and tiers other than p2pkv from which an engine loads KV or embeddings."""
    names: list[str] = []
    if (transfer := getattr(vllm_config, "kv_transfer_config", None)) is not None:
        names += _other_connectors(transfer.kv_connector, transfer.kv_connector_extra_config)
    if (encoder := getattr(vllm_config, "ec_transfer_config", None)) is not None and encoder.ec_connector:
        names.append(encoder.ec_connector)
    return names


def _other_connectors(name: str, options: Mapping[str, Any]) -> Iterator[str]:
    tiers = [str(tier.get("type")) for tier in options.get("secondary_tiers") or ()]
    if children := options.get("connectors"):
        for child in children:
            yield from _other_connectors(str(child.get("kv_connector")), child.get("kv_connector_extra_config") or {})
    elif name in CONNECTORS or "P2PKVTier" in tiers:
        yield from (f"the tier {tier}" for tier in tiers if tier != "P2PKVTier")
    else:
        yield name


def _new_private_name() -> str:
    return f"{PRIVATE_PREFIX}{os.getpid()}-{uuid.uuid4().hex[:12]}"
