"""Chooses the source of a model's KV sizes: the options, its configuration, or the engine's log."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Final

from p2pkv.errors import InvalidArgument
from p2pkv.plan import architectures
from p2pkv.plan.engine_log import GpuCache
from p2pkv.plan.fleet import Fleet
from p2pkv.plan.kv_sizes import Bytes, KvSizes, Ranks
from p2pkv.plan.model_config import ModelConfig, UnknownArchitecture, UnknownSizes
from p2pkv.plan.quantities import format_size

EXCESS_MIN: Final = 1.1
"""A smaller ratio between the sizes with and without the ranks' copies is not worth a note."""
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


def find(
    model: ModelConfig, drafter: ModelConfig | None, options: SizeOptions, fleet: Fleet, logged: GpuCache | None
) -> ModelSizes:
    """Return the sizes of a model together with its drafter."""
    try:
        sizes = architectures.kv_sizes(model, fleet.ranks_per_token, options.kv_dtype, options.session_tokens)
        if drafter is not None:
            sizes += _drafter_sizes(drafter, options, fleet)
    except UnknownSizes as error:
        if options.token_bytes:
            found = _from_options(model, options)
        elif logged is not None:
            found = _from_log(model, options, fleet, logged, error.message)
        else:
            raise
    else:
        found = ModelSizes(sizes, "the model's configuration")
    found = _override(found, model, options, fleet.ranks_per_token)
    session = found.sizes.session(options.session_tokens)
    return replace(found, notes=(*found.notes, *_note_on_other_connectors(model, session)))


def _note_on_other_connectors(model: ModelConfig, session: Bytes) -> list[str]:
    factor = session.on_gpus / session.stored
    if architectures.has_latent_tokens(model) or factor < EXCESS_MIN:
        return []
    return [
        "Only P2PKVConnector and SGLang's linker store a KV head once for all ranks. "
        f"With another connector, multiply --sessions by {factor:.2g}."
    ]


def _drafter_sizes(drafter: ModelConfig, options: SizeOptions, fleet: Fleet) -> KvSizes:
    try:
        return architectures.kv_sizes(drafter, fleet.ranks_per_token, options.kv_dtype, options.session_tokens)
    except UnknownArchitecture as error:
        raise UnknownArchitecture(error.reason, role="drafter") from error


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
        notes.append("--bytes-per-token must include each rank's copy of a head.")
    return ModelSizes(KvSizes(), "--bytes-per-token", tuple(notes), may_lack_checkpoints=lacks_checkpoints)


def _from_log(model: ModelConfig, options: SizeOptions, fleet: Fleet, logged: GpuCache, reason: str) -> ModelSizes:
    """Return the log's mean size of a token, which for a hybrid model holds only at one length."""
    if options.checkpoint_bytes:
        problem = f"{reason}. The log's figures include the checkpoints, so --bytes-per-checkpoint would count twice"
        raise InvalidArgument(problem, hint="Omit --bytes-per-checkpoint, or also pass --bytes-per-token.")
    token_bytes = logged.measured_token_bytes(fleet)
    seems_hybrid = architectures.seems_hybrid(model)
    is_same_length = logged.is_for_requests_of(options.session_tokens)
    if seems_hybrid and not is_same_length:
        problem = f"{reason}. It seems to be hybrid, so the log's figures hold only for requests of --max-model-len"
        hint = (
            f"Pass the log of vLLM with --max-model-len {options.session_tokens}, "
            "or --bytes-per-token and --bytes-per-checkpoint."
        )
        raise InvalidArgument(problem, hint=hint)
    notes = [f"{reason[0].upper()}{reason[1:]}. The log's figure includes padding and the ranks' copies."]
    if seems_hybrid:
        notes.append(
            "The model seems to be hybrid. The size of a token includes its share of the checkpoint, and what vLLM "
            "reserves for a running request. An idle session can be several times smaller."
        )
    elif not is_same_length:
        notes.append(_NO_CHECKPOINTS)
    if not seems_hybrid:
        notes += _note_on_copies(model, token_bytes, fleet.ranks_per_token)
    sizes = KvSizes(token=Bytes.without_copies(token_bytes))
    return ModelSizes(sizes, "the engine's log", tuple(notes), may_lack_checkpoints=not is_same_length)


def _note_on_copies(model: ModelConfig, logged_bytes: int, ranks: Ranks) -> list[str]:
    """Advise the option that removes the copies, if the log's seems to count heads several times.

    It is only a note, because vLLM serves some models that have a kv_lora_rank with ordinary attention, and the layers
    of an unknown architecture may differ in their heads.
    """
    heads = architectures.kv_heads(model)
    if heads is None:
        return []
    is_latent = architectures.has_latent_tokens(model)
    distinct_bytes = _without_copies(logged_bytes, heads, ranks)
    option_bytes = distinct_bytes if is_latent else logged_bytes
    stored_bytes = _given_token(option_bytes, model, ranks).stored
    if not 0 < stored_bytes * EXCESS_MIN <= logged_bytes:
        return []
    excess = logged_bytes / stored_bytes
    condition = "the engine logs an MLA backend" if is_latent else f"every layer has num_key_value_heads = {heads}"
    return [
        f"If {condition}, this plan is {excess:.3g} times too large: "
        f"a node's ranks share one copy of {format_size(distinct_bytes)} per token. "
        f"Then also pass --bytes-per-token {option_bytes}."
    ]


def _override(found: ModelSizes, model: ModelConfig, options: SizeOptions, ranks: Ranks) -> ModelSizes:
    """Apply the sizes that the user gave. The model says how many ranks have a copy of them."""
    sizes = found.sizes
    source = found.source
    if options.token_bytes:
        sizes = replace(sizes, token=_given_token(options.token_bytes, model, ranks))
        source = "--bytes-per-token"
    if options.checkpoint_bytes:
        sizes = replace(sizes, checkpoint=_given_checkpoint(options.checkpoint_bytes, model, ranks))
    return replace(found, sizes=sizes, source=source)


def _given_token(size_bytes: int, model: ModelConfig, ranks: Ranks) -> Bytes:
    if architectures.has_latent_tokens(model):
        return ranks.hold_latent(size_bytes)
    heads = architectures.kv_heads(model) or ranks.count
    return ranks.hold_heads(_without_copies(size_bytes, heads, ranks), heads)


def _without_copies(bytes_on_all_ranks: int, heads: int, ranks: Ranks) -> int:
    return math.ceil(bytes_on_all_ranks * min(heads, ranks.count) / ranks.count)


def _given_checkpoint(size_bytes: int, model: ModelConfig, ranks: Ranks) -> Bytes:
    if architectures.has_latent_checkpoints(model):
        return ranks.hold_latent(size_bytes)
    return Bytes.without_copies(size_bytes)
