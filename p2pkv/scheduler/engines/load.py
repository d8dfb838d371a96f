"""Parses an engine's load from the text of its Prometheus ``/metrics`` response. The metric names of vLLM, SGLang and
TensorRT-LLM are recognized.

This module performs no I/O. The caller scrapes the engine.
"""

from __future__ import annotations

import itertools
import math
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from p2pkv.query.shards import SHARDS_MAX

# A page is parsed on the event loop. The limits leave room for an engine with 128 ranks; the rest is ignored.
LINES_MAX: Final = 1 << 17
LINE_CHARS_MAX: Final = 4_096
SAMPLES_MAX: Final = 2_048
"""Maximum number of samples with a known metric name that are read from one scrape."""
LABELS_MAX: Final = 24
_VALUE_MAX: Final = 2.0**63
_CACHE_CONFIG: Final = "vllm:cache_config_info"

_FIELDS: Final = {
    "vllm:num_requests_waiting": "waiting",
    "vllm:num_requests_swapped": "waiting",  # older versions
    "vllm:num_requests_running": "running",
    "vllm:kv_cache_usage_perc": "kv_usage",
    "vllm:gpu_cache_usage_perc": "kv_usage",  # older versions
    _CACHE_CONFIG: "kv_capacity",
    "vllm:request_prefill_time_seconds_count": "prefills",
    "vllm:request_prefill_time_seconds_sum": "prefill_s",
    "vllm:request_prefill_kv_computed_tokens_sum": "prefill_tokens",
    "vllm:generation_tokens_total": "generated",
    "vllm:engine_sleep_state": "awake",
    "vllm:nixl_num_failed_transfers_total": "nixl",
    "vllm:p2pkv_agent_node": "agent",
    "vllm:p2pkv_shard_node": "shard",
    "vllm:p2pkv_layout_id": "layout",
    "vllm:p2pkv_sharing_disabled": "disabled",
    "vllm:p2pkv_data_parallel_ranks": "rank_count",
    # SGLang has no "generated", which turns stall detection off: it counts generated tokens only when a request ends,
    # and it refreshes its request gauges only periodically, so a healthy engine can look stalled.
    "sglang:num_queue_reqs": "waiting",
    "sglang:num_grammar_queue_reqs": "waiting",
    "sglang:num_prefill_bootstrap_queue_reqs": "waiting",
    "sglang:num_decode_prealloc_queue_reqs": "waiting",
    "sglang:num_decode_transfer_queue_reqs": "waiting",
    "sglang:num_running_reqs": "running",
    "sglang:token_usage": "kv_usage",
    "sglang:max_total_num_tokens": "kv_capacity",
    "sglang:p2pkv_agent_node": "agent",
    "sglang:p2pkv_layout_id": "layout",
    "sglang:p2pkv_data_parallel_ranks": "rank_count",
    "lmcache:p2pkv_agent_node": "agent",
    "lmcache:p2pkv_layout_id": "layout",
    "trtllm:num_requests_waiting": "waiting",
    "trtllm:num_requests_running": "running",
    "trtllm:kv_cache_utilization": "kv_usage",
}
_SCHEDULER_LABELS: Final = ("engine", "dp_rank", "model_name")
"""The Prometheus labels that distinguish the schedulers of one engine. Series that differ in these labels count
different requests, so their values are summed.
"""


def _names_pattern() -> str:
    """Return a regex that matches the recognized engine metric names. A colon in a name also matches an underscore,
    because some exporters replace colons.
    """
    metrics = defaultdict(list)
    for engine, _, metric in (name.partition(":") for name in _FIELDS):
        metrics[engine].append(metric)
    return "|".join(f"{engine}[:_](?:{'|'.join(names)})" for engine, names in metrics.items())


# Repetitions are possessive, so that no input makes a pattern backtrack.
_LINE: Final = re.compile(rf"\n({_names_pattern()})([{{ \t].{{0,{LINE_CHARS_MAX}}}+)(?!.)")
_LABEL: Final = re.compile(r'[{, \t]++(\w++)="((?:[^"\\]++|\\.)*+)"')
_NUMBER: Final = re.compile(r"[ \t]*+\+?((?:[0-9]++\.?+[0-9]*+|\.[0-9]++)(?:[eE][+-]?[0-9]++)?+)(?!\S)")
_ESCAPE: Final = re.compile(r"\\(.)")
_NODE: Final = re.compile(r"[0-9a-f]{1,16}")
_SHARD: Final = re.compile(r"[0-9]{1,4}")
_CACHE_LABEL: Final = re.compile(r'[{, ](engine|kv_cache_size_tokens|num_gpu_blocks|block_size)="([0-9]{1,15})"')

_Sample = tuple[str, dict[str, str], float]


class Prefills(NamedTuple):
    """Cumulative prefill statistics of the requests that an engine has finished. ``tokens`` counts only computed tokens
    and excludes cache hits.
    """

    requests: float = 0.0
    seconds: float = 0.0
    tokens: float = 0.0


class EngineLoad(NamedTuple):
    """The load of one engine, summed over its data-parallel ranks.

    ``generated`` is the total number of generated tokens, or None if the engine does not update that count at every
    step.

    ``node`` is the node id of the engine's agent. ``cache`` and ``tenant`` are the model name and tenant name under
    which the engine stores KV blocks. These three fields come from a metric that p2pkv's connectors add.

    ``layout`` identifies the blocks that the engine can load (:func:`p2pkv.types.layout_id`). It is 0 if the engine
    loads none, and None if that is unknown, as with the connectors of p2pkv 1.2.0 and earlier.

    ``shard_nodes`` has the node id of each shard's agent, or 0 for a shard without one. It is empty unless the engine
    reports several shards. ``former_nodes`` lists the agents that shards used earlier, as (shard, node id).

    ``ranks`` has the load of each data-parallel rank. It is empty unless a server reports several.
    ``rank_numbers`` has the global numbers of a vLLM server's ranks, even if it has only one. ``rank_count`` is the
    number of ranks in its whole deployment, or 0 if unknown.

    ``mode`` is SGLang's disaggregation mode, such as ``prefill``, ``decode`` or ``unified``. For vLLM, it is ``nixl``
    if the engine has ``NixlConnector``.

    ``kv_capacity_tokens`` is the size of the GPU KV cache, and ``kv_used_tokens`` the part that requests hold. Both are
    0 unless the engine reports its size and its usage.
    """

    waiting: float = 0.0
    running: float = 0.0
    kv_usage: float = 0.0
    asleep: bool = False
    prefills: Prefills = Prefills()
    node: int = 0
    cache: str = ""
    tenant: str = ""
    generated: float | None = None
    shard_nodes: tuple[int, ...] = ()
    former_nodes: tuple[tuple[int, int], ...] = ()
    ranks: tuple[EngineLoad, ...] = ()
    mode: str = ""
    layout: int | None = None
    kv_capacity_tokens: float = 0.0
    kv_used_tokens: float = 0.0
    rank_numbers: tuple[int, ...] = ()
    rank_count: int = 0


def read_load(text: str) -> EngineLoad:
    """Parse an engine's load from Prometheus text. Malformed lines and negative or non-finite values are skipped."""
    samples = list(_samples(text))
    configs = [labels for name, labels, _ in samples if name == _CACHE_CONFIG]
    samples = [sample for sample in samples if sample[0] != _CACHE_CONFIG]
    samples += [(_CACHE_CONFIG, labels, _capacity_tokens(labels, len(configs))) for labels in configs]
    numbers = _rank_numbers(samples)
    load = _load_of(samples)
    by_rank = _by_rank(samples, "engine", numbers) or _by_rank(samples, "dp_rank", _sglang_ranks(samples, load))
    return load._replace(ranks=tuple(map(_load_of, by_rank)), rank_numbers=numbers)


def _capacity_tokens(config: dict[str, str], ranks: int) -> float:
    """Return the size of one rank's KV cache. An older vLLM reports only the blocks of all ranks together."""
    if "kv_cache_size_tokens" in config:
        return float(config["kv_cache_size_tokens"])
    return int(config.get("num_gpu_blocks", 0)) * int(config.get("block_size", 0)) / ranks


def _rank_numbers(samples: Sequence[_Sample]) -> tuple[int, ...]:
    """Return the numbers of a vLLM server's data-parallel ranks, or nothing unless they are consecutive."""
    listed = {labels.get("engine", "") for name, labels, _ in samples if name == "vllm:num_requests_running"}
    numbers = sorted(int(each) for each in listed if _SHARD.fullmatch(each))
    if not numbers or numbers != list(range(numbers[0], numbers[0] + len(listed))):
        return ()
    return tuple(numbers)


def _sglang_ranks(samples: Sequence[_Sample], load: EngineLoad) -> range:
    """Return the numbers of an SGLang server's data-parallel ranks, or nothing if SGLang must choose among them.

    Its metrics omit the ranks on other nodes, which would get no requests. With disaggregation, SGLang derives the
    prefiller's rank from the request's bootstrap room, and fails a request that names another.
    """
    listed = {labels.get("dp_rank") for name, labels, _ in samples if name == "sglang:max_total_num_tokens"}
    is_complete = len(listed) == load.rank_count and listed == set(map(str, range(len(listed))))
    return range(len(listed) if is_complete and load.mode == "unified" else 0)


def _by_rank(samples: Sequence[_Sample], label: str, numbers: Sequence[int]) -> list[list[_Sample]]:
    """Split a server's samples by the label of their data-parallel rank. Return an empty list unless there are several.

    A vLLM server that manages only some ranks labels them with their global numbers, but counts from 0 in requests.
    """
    if len(numbers) < 2:
        return []
    ranks: dict[str, list[_Sample]] = {str(number): [] for number in numbers}
    for sample in samples:
        ranks.get(sample[1].get(label, ""), []).append(sample)
    return list(ranks.values())


def _load_of(samples: Sequence[_Sample]) -> EngineLoad:
    # A scheduler may report a value several times: SGLang does so for each tensor- and pipeline-parallel rank, and
    # for each priority besides the total. The largest of these is the scheduler's value.
    series: defaultdict[str, dict[tuple[str, ...], float]] = defaultdict(dict)
    agent: dict[str, str] = {}
    shards: defaultdict[str, dict[int, int]] = defaultdict(dict)  # by data-parallel rank
    former: defaultdict[str, list[tuple[int, int]]] = defaultdict(list)
    for name, labels, value in samples:
        field = _FIELDS[name]
        if field == "agent":
            agent = labels if value else agent
        elif field == "shard":
            if _SHARD.fullmatch(labels.get("shard", "")) and (shard := int(labels["shard"])) < SHARDS_MAX:
                nodes = shards[labels.get("engine", "")]
                nodes[shard] = _node(labels) if value else nodes.get(shard, 0)
                if not value and (node := _node(labels)):
                    former[labels.get("engine", "")].append((shard, node))
        elif field != "awake" or labels.get("sleep_state") == "awake":
            key = (name, *(labels.get(label, "") for label in _SCHEDULER_LABELS))
            series[field][key] = max(value, series[field].get(key, 0.0))

    def total(field: str) -> float:
        return min(sum(series[field].values()), _VALUE_MAX)

    if (rank := agent.get("engine", "")) not in shards:
        rank = next(iter(shards), "")
    nodes = shards[rank]
    modes = (
        labels["engine_type"] for name, labels, _ in samples if name.startswith("sglang") and "engine_type" in labels
    )
    usages = [min(usage, 1.0) for usage in series["kv_usage"].values()]
    capacity_tokens = total("kv_capacity") if usages else 0.0
    schedulers = max(1, len(usages), len(series["kv_capacity"]))  # SGLang's ranks report their size before any usage
    return EngineLoad(
        waiting=total("waiting"),
        running=total("running"),
        kv_usage=max(series["kv_usage"].values(), default=0.0),
        asleep=not max(series["awake"].values(), default=1.0),
        prefills=Prefills(total("prefills"), total("prefill_s"), total("prefill_tokens")),
        node=_node(agent),
        cache=_ESCAPE.sub(r"\1", agent.get("cache", "")),
        tenant=_ESCAPE.sub(r"\1", agent.get("tenant", "")),
        generated=total("generated") if series["generated"] else None,
        shard_nodes=tuple(nodes.get(shard, 0) for shard in range(max(nodes, default=-1) + 1)),
        former_nodes=tuple(former[rank]),
        mode="nixl" if series["nixl"] else next(modes, ""),
        layout=_layout(set(series["layout"].values()), has_reported=bool(agent or total("disabled"))),
        kv_capacity_tokens=capacity_tokens,
        kv_used_tokens=capacity_tokens * sum(usages) / schedulers,
        rank_count=int(max(series["rank_count"].values(), default=0)),
    )


def _layout(values: set[float], *, has_reported: bool) -> int | None:
    """Return the layout on which an engine's schedulers agree. A gauge is also 0 before the engine's first step."""
    if len(layouts := values - {0}) == 1:
        return int(layouts.pop())
    return 0 if values == {0} and has_reported else None


def _node(labels: dict[str, str]) -> int:
    return int(labels["node"], 16) if _NODE.fullmatch(labels.get("node", "")) else 0


def _samples(text: str) -> Iterator[_Sample]:
    """Yield the name, labels and value of each recognized sample in Prometheus text. Label values are not unescaped.
    Input beyond fixed limits is ignored, which bounds the parsing time.
    """
    text = f"\n{text}\n"
    end = len(text)
    while text.count("\n", 0, end) > LINES_MAX:
        end //= 2
    for line in itertools.islice(_LINE.finditer(text, 0, text.rfind("\n", 0, end)), SAMPLES_MAX):
        label_text, rest = line[2].rpartition("}")[::2]
        if (number := _NUMBER.match(rest)) and math.isfinite(value := float(number[1])):
            name = line[1] if ":" in line[1] else line[1].replace("_", ":", 1)
            if name == _CACHE_CONFIG:  # it has more than LABELS_MAX labels
                wanted = itertools.islice(_CACHE_LABEL.finditer(label_text), LABELS_MAX)
                yield name, {found[1]: found[2] for found in wanted}, value
                continue
            labels, at = {}, 0
            for _ in range(LABELS_MAX):
                if not (label := _LABEL.match(label_text, at)):
                    break
                labels[label[1]], at = label[2], label.end()
            yield name, labels, value
