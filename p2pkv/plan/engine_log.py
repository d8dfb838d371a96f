"""Reads the size of the GPUs' KV cache from vLLM's startup log, or from one figure of it."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from typing import BinaryIO, Final

from p2pkv.errors import InvalidArgument
from p2pkv.plan.fleet import Fleet
from p2pkv.plan.kv_sizes import KvSizes
from p2pkv.plan.layers import VALUE_BYTES
from p2pkv.plan.quantities import format_size, read_count, read_size

LOG_BYTES_MAX: Final = 64 << 20
"""Only this much of a log's beginning is read."""
TOLERANCE: Final = 1.25
"""MTP layers, padding and unequal ranks explain a smaller ratio between a log's figures and the plan's."""
TOKENS_MIN: Final = 1000
"""A smaller number is more likely to be GiB, or vLLM's --gpu-memory-utilization."""
GPU_BYTES_MAX: Final = 1 << 40
"""No GPU has more memory. A larger figure is that of several GPUs, or a number of bytes that was read as tokens."""
CONCURRENCY_PRECISION: Final = 0.01
NESTING_MAX: Final = 8
_MEMORY: Final = re.compile(r"Available KV cache memory: ([\d.]+ GiB)")
_TOKENS: Final = re.compile(r"KV cache size: ([\d,]+) tokens")
_CONCURRENCY: Final = re.compile(r"Maximum concurrency for ([\d,]+) tokens per request: (\d{1,9}\.\d+)x")
_CONFIG: Final = re.compile(r"with config: (model=.*)")
_SETTING: Final = re.compile(r"\b(\w{1,64})='?([^,'\s]+)")
_ARGUMENTS: Final = re.compile(r"non-default args: \{(.*)")
_ARGUMENT: Final = re.compile(r"'(\w{1,64})': '?([^,'\s{}]+)")
_NESTED: Final = re.compile(r"\{[^{}]*\}")
_FIGURE_HINT: Final = "Give each GPU's KV cache memory, such as 55.16GiB, or the engine's tokens, such as 401,648."
_LINES: Final = '"Available KV cache memory" and "GPU KV cache size"'


@dataclass(frozen=True)
class GpuCache:
    """An engine's KV cache, as the bytes on each GPU, the tokens on all, or both. Zero means unknown.

    If the model has checkpoints, ``tokens`` fit only in requests of ``request_tokens`` each. ``confirms_tp``
    says whether the log states the same tensor-parallel size as the options.
    """

    bytes_per_gpu: int = 0
    tokens: int = 0
    request_tokens: int = 0
    confirms_tp: bool = False

    def engine_bytes(self, sizes: KvSizes, fleet: Fleet) -> int:
        """Return the bytes on all of the engine's GPUs. Refuse a size that no GPU has."""
        gpus = fleet.tp * fleet.pp
        total_bytes = self.bytes_per_gpu * gpus or self._bytes_of_tokens(sizes)
        if total_bytes > GPU_BYTES_MAX * gpus:
            figure = "this size" if self.bytes_per_gpu else f"{self.tokens:,} tokens"
            problem = f"with {figure}, each GPU's KV cache would have {format_size(total_bytes / gpus)}"
            raise InvalidArgument(problem, hint=_FIGURE_HINT)
        return total_bytes

    def _bytes_of_tokens(self, sizes: KvSizes) -> int:
        if not self.tokens:
            return 0
        token_bytes = self._expected_token_bytes(sizes)
        if token_bytes is None:
            problem = "a count of tokens does not give the size of a hybrid model's KV cache"
            hint = "Pass vLLM's whole startup log, or each GPU's KV cache memory as in --gpu-cache 50GiB."
            raise InvalidArgument(problem, hint=hint)
        return round(self.tokens * token_bytes)

    def measured_token_bytes(self, fleet: Fleet) -> int:
        """Return what a token takes on an engine's GPUs, including padding and the copies on several ranks."""
        if not self.bytes_per_gpu or not self.tokens:
            raise InvalidArgument(f"to give a token's size, the log must have both {_LINES}")
        return max(1, round(self.bytes_per_gpu * fleet.tp * fleet.pp / self.tokens))

    def compare(self, sizes: KvSizes, fleet: Fleet) -> list[str]:
        """Refuse figures that contradict the sizes, and return notes on those that may."""
        expected = self._expected_token_bytes(sizes)
        if not self.bytes_per_gpu or not self.tokens or expected is None:
            return []
        measured = self.measured_token_bytes(fleet)
        if _is_close(measured, expected):
            return []
        figures = f"{format_size(measured)} per token on an engine's GPUs, not {format_size(expected)}"
        # vLLM reserves more than one checkpoint for a running request, and may keep windows whole.
        may_be_reserved = sizes.has_checkpoints and measured > expected
        if may_be_reserved:
            return [
                f"The log implies {figures}. Check --kv-cache-dtype and --tp. If they are right, the GPUs hold less."
            ]
        hint = (
            "Give the engine's model, --kv-cache-dtype, --tp, --pp and --drafter, or use --gpu-cache without the log."
        )
        raise InvalidArgument(f"the log contradicts the options: it implies {figures}", hint=hint)

    def _expected_token_bytes(self, sizes: KvSizes) -> float | None:
        """Return the bytes for each of ``tokens``, with its share of a checkpoint, or None if that is unknown."""
        if not sizes.has_checkpoints:
            return sizes.token.on_gpus
        if not self.request_tokens:
            return None
        request = sizes.session(self.request_tokens)
        return request.on_gpus / self.request_tokens

    def is_for_requests_of(self, tokens: int) -> bool:
        """Return whether vLLM counted the tokens for requests of about this length."""
        return _is_close(self.request_tokens, tokens)


def _is_close(first: float, second: float) -> bool:
    return max(first, second) <= min(first, second) * TOLERANCE


def read_log(log: BinaryIO, fleet: Fleet, kv_dtype: str) -> GpuCache:
    """Return the smallest figures in a log, because the smallest rank limits an engine. Refuse another engine's log."""
    text = log.read(LOG_BYTES_MAX).decode(errors="replace")
    engines = _read_options(text)
    for options in engines:
        _check_options(options, fleet, kv_dtype)
    sizes = [read_size(found, "the log's KV cache memory") for found in _MEMORY.findall(text)]
    tokens, request_tokens = _read_tokens(text)
    if not sizes and not tokens:
        hint = f"vLLM logs {_LINES} at startup. For another engine, pass --gpu-cache."
        raise InvalidArgument("--engine-log has no size of a KV cache", hint=hint)
    confirms_tp = any("tensor_parallel_size" in options for options in engines)
    return GpuCache(min(sizes, default=0), tokens, request_tokens, confirms_tp)


def _read_options(text: str) -> list[dict[str, str]]:
    """Return the options of each engine in a log: the resolved ones, or in an excerpt without those, the given ones."""
    resolved = [dict(_SETTING.findall(line)) for line in _CONFIG.findall(text)]
    return resolved or [_top_level_arguments(line) for line in _ARGUMENTS.findall(text)]


def _top_level_arguments(line: str) -> dict[str, str]:
    """Leave out nested settings, because a drafter's have the same names as its model's."""
    for _ in range(NESTING_MAX):
        line = _NESTED.sub("", line)
    return dict(_ARGUMENT.findall(line))


def _read_tokens(text: str) -> tuple[int, int]:
    """Return the tokens that fit, and the length of the requests for which vLLM computed that."""
    counts = [read_count(found, "the log's KV cache size") for found in _TOKENS.findall(text)]
    count = min(counts, default=0)
    capacities = [
        (float(concurrency), read_count(length, "the log's tokens per request"))
        for length, concurrency in _CONCURRENCY.findall(text)
    ]
    if not capacities:
        return count, 0
    concurrency, request_tokens = min(capacities, key=math.prod)
    # For a hybrid model, older versions of vLLM log too few tokens, but the right concurrency.
    is_count_right = abs(count / request_tokens - concurrency) <= CONCURRENCY_PRECISION
    if is_count_right:
        return count, request_tokens
    return round(concurrency * request_tokens), request_tokens


def _check_options(logged: dict[str, str], fleet: Fleet, kv_dtype: str) -> None:
    """Refuse a log whose engine had other options. vLLM's data-parallel size does not change an engine's cache."""
    ranks = (
        ("--tp", "tensor_parallel_size", fleet.tp),
        ("--pp", "pipeline_parallel_size", fleet.pp),
        ("--dcp", "decode_context_parallel_size", fleet.dcp),
    )
    differences = [
        f"{option} {logged[name]}" for option, name, given in ranks if name in logged and logged[name] != str(given)
    ]
    # With auto, a quantized model may still choose its own type, so only the figures can tell.
    logged_dtype = logged.get("kv_cache_dtype", "auto")
    if logged_dtype != "auto" and _format(logged_dtype) != _format(kv_dtype):
        differences.append(f"--kv-cache-dtype {logged_dtype}")
    if differences:
        problem = f"the log contradicts the options: its engine had {' '.join(differences)}"
        hint = "Pass the same options and model, or the log of the engine that you plan for."
        raise InvalidArgument(problem, model=logged.get("model"), hint=hint)


def _format(kv_dtype: str) -> int | str:
    """Return a value that is equal for data types of the same size."""
    name = "bfloat16" if kv_dtype == "auto" else kv_dtype
    return VALUE_BYTES.get(name, name)


def read_figure(text: str) -> GpuCache:
    """Read ``--gpu-cache``: a size for each GPU, or an engine's tokens."""
    is_size = text.strip().lower().endswith(("b", "i", "g"))
    if is_size:
        return GpuCache(bytes_per_gpu=read_size(text, "--gpu-cache"))
    problem = "--gpu-cache is neither a size with a unit nor an engine's tokens"
    try:
        tokens = read_count(text, "--gpu-cache")
    except InvalidArgument as error:
        raise InvalidArgument(problem, value=text, hint=_FIGURE_HINT) from error
    if tokens < TOKENS_MIN:
        raise InvalidArgument(problem, value=text, hint=_FIGURE_HINT)
    return GpuCache(tokens=tokens)
