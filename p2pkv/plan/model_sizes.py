"""Chooses the source of a model's KV sizes: the options, its configuration, or the engine's log."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from p2pkv.errors import InvalidArgument
from p2pkv.plan import architectures
from p2pkv.plan.engine_log import GpuCache
from p2pkv.plan.fleet import Fleet
from p2pkv.plan.kv_sizes import Bytes, KvSizes
from p2pkv.plan.model_config import ModelConfig, UnknownSizes

_NO_CHECKPOINTS: Final = "The plan has no checkpoints. With sliding windows or recurrent layers, fewer sessions fit."


@dataclass(frozen=True, kw_only=True)
class SizeOptions:
    """What the user says about the sizes. Zero bytes mean that the option is absent."""

    kv_dtype: str
    token_bytes: int
    checkpoint_bytes: int
    session_tokens: int


@dataclass(frozen=True)
class ModelSizes:
    """A model's sizes, and where they come from."""

    sizes: KvSizes
    source: str
    notes: tuple[str, ...] = ()
    may_lack_checkpoints: bool = False


def find(configs: Sequence[ModelConfig], options: SizeOptions, fleet: Fleet, logged: GpuCache | None) -> ModelSizes:
    """Return the sizes of a model, whose configuration is the first, together with its drafter."""
    model = configs[0]
    try:
        parts = [architectures.kv_sizes(config, fleet.ranks_per_token, options.kv_dtype) for config in configs]
    except UnknownSizes as error:
        if options.token_bytes:
            found = _from_options(model, options)
        elif logged is not None:
            found = _from_log(model, options, fleet, logged, error.message)
        else:
            raise
    else:
        found = ModelSizes(sum(parts, KvSizes()), "the model's configuration")
    return _override(found, model, options)


def _from_options(model: ModelConfig, options: SizeOptions) -> ModelSizes:
    """Return empty sizes for the options to override, with what the options leave open."""
    lacks_checkpoints = not options.checkpoint_bytes
    if lacks_checkpoints and architectures.seems_hybrid(model):
        hint = "Also pass --bytes-per-checkpoint: the sliding windows and recurrent states of one session."
        raise InvalidArgument("the model seems to be hybrid, so a token's size is not enough", hint=hint)
    notes = []
    if lacks_checkpoints:
        notes.append(_NO_CHECKPOINTS)
    if not architectures.has_latent_tokens(model):
        notes.append("--bytes-per-token must include the copies of heads that several ranks store.")
    return ModelSizes(KvSizes(), "--bytes-per-token", tuple(notes), may_lack_checkpoints=lacks_checkpoints)


def _from_log(model: ModelConfig, options: SizeOptions, fleet: Fleet, logged: GpuCache, reason: str) -> ModelSizes:
    """Return the log's mean size of a token, which for a hybrid model holds only at one length."""
    sizes = KvSizes(token=Bytes(split=logged.measured_token_bytes(fleet)))
    is_same_length = logged.is_for_requests_of(options.session_tokens)
    if architectures.seems_hybrid(model) and not is_same_length:
        problem = f"{reason}. It seems to be hybrid, so the log's figures hold only for requests of --max-model-len"
        hint = (
            f"Pass the log of vLLM with --max-model-len {options.session_tokens}, "
            "or --bytes-per-token and --bytes-per-checkpoint."
        )
        raise InvalidArgument(problem, hint=hint)
    notes = [f"{reason[0].upper()}{reason[1:]}. The log's figure includes padding and the ranks' copies."]
    may_lack_checkpoints = not is_same_length and not options.checkpoint_bytes
    if may_lack_checkpoints:
        notes.append(_NO_CHECKPOINTS)
    return ModelSizes(sizes, "the engine's log", tuple(notes), may_lack_checkpoints)


def _override(found: ModelSizes, model: ModelConfig, options: SizeOptions) -> ModelSizes:
    """Apply the sizes that the user gave. The model says whether each rank has a copy of them."""
    sizes = found.sizes
    source = found.source
    if options.token_bytes:
        token = _given(options.token_bytes, is_latent=architectures.has_latent_tokens(model))
        sizes = replace(sizes, token=token)
        source = "--bytes-per-token"
    if options.checkpoint_bytes:
        checkpoint = _given(options.checkpoint_bytes, is_latent=architectures.has_latent_checkpoints(model))
        sizes = replace(sizes, checkpoint=checkpoint)
    return replace(found, sizes=sizes, source=source)


def _given(size_bytes: int, *, is_latent: bool) -> Bytes:
    return Bytes(latent=size_bytes) if is_latent else Bytes(split=size_bytes)
