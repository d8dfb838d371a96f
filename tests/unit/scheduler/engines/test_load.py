"""Tests that engine metrics are read without double counting, and that no input stalls the parser."""

from __future__ import annotations

import pytest

from p2pkv.scheduler.engines.load import LABELS_MAX, LINE_CHARS_MAX, LINES_MAX, SAMPLES_MAX, EngineLoad, read_load


def page(name: str, *series: tuple[str, float]) -> str:
    return "".join(f'{name}{{model_name="m",{labels}}} {value}\n' for labels, value in series)


@pytest.mark.parametrize("prefix", ["sglang:", "sglang_"])
@pytest.mark.parametrize(("metric", "field"), [("num_queue_reqs", "waiting"), ("num_running_reqs", "running")])
@pytest.mark.parametrize(
    ("series", "expected"),
    [
        ([('priority="0"', 6), ('priority=""', 10), ('priority="None"', 4)], 10),
        ([('tp_rank="0"', 3), ('tp_rank="1",moe_ep_rank="1"', 3)], 3),
        ([('pp_rank="0"', 3), ('pp_rank="1"', 2)], 3),
        ([('dp_rank="0",tp_rank="0"', 3), ('dp_rank="0",tp_rank="1"', 3), ('dp_rank="1",tp_rank="2"', 4)], 7),
    ],
    ids=["priority", "tp", "pp", "dp"],
)
def test_sglang_counts_once(
    prefix: str, metric: str, field: str, series: list[tuple[str, float]], expected: int
) -> None:
    assert getattr(read_load(page(prefix + metric, *series)), field) == expected


@pytest.mark.parametrize(
    ("sizes", "usages", "expected"),
    [
        (['tp_rank="0"', 'tp_rank="1"'], [('tp_rank="0"', 0.5)], (1_000, 500)),
        (['dp_rank="0"', 'dp_rank="1"'], [('dp_rank="0"', 0.5), ('dp_rank="1"', 1)], (2_000, 1_500)),
        (['dp_rank="0"', 'dp_rank="1"'], [('dp_rank="0"', 0.5)], (2_000, 500)),
        (['tp_rank="0"'], [], (0, 0)),
    ],
    ids=["tp", "dp", "unused-rank", "no-usage"],
)
def test_sglangs_gpu_memory(sizes: list[str], usages: list[tuple[str, float]], expected: tuple[int, int]) -> None:
    text = page("sglang:max_total_num_tokens", *((labels, 1_000) for labels in sizes))
    load = read_load(text + page("sglang:token_usage", *usages))
    assert (load.kv_capacity_tokens, load.kv_used_tokens) == expected


@pytest.mark.parametrize(("reported", "rank_tokens"), [("5000", 5_000), ("None", 1_600)])
def test_vllms_gpu_memory_is_read_for_each_rank(reported: str, rank_tokens: int) -> None:
    """vLLM sums ``num_gpu_blocks`` over the ranks. Only ``kv_cache_size_tokens`` accounts for hybrid models."""
    others = ",".join(f'option_{number}="None"' for number in range(2 * LABELS_MAX))
    sizes = f'block_size="16",kv_cache_size_tokens="{reported}",mamba_block_size="4096",num_gpu_blocks="200"'
    text = page("vllm:cache_config_info", *((f'{others},engine="{rank}",{sizes}', 1) for rank in range(2)))
    text += page("vllm:num_requests_running", ('engine="0"', 1), ('engine="1"', 0))
    text += page("vllm:kv_cache_usage_perc", ('engine="0"', 0.5), ('engine="1"', 0))
    load = read_load(text)
    assert (load.kv_capacity_tokens, load.kv_used_tokens) == (2 * rank_tokens, rank_tokens / 2)
    assert [rank.kv_capacity_tokens for rank in load.ranks] == [rank_tokens, rank_tokens]
    assert [rank.kv_used_tokens for rank in load.ranks] == [rank_tokens / 2, 0]


def test_all_of_sglangs_queues_before_the_first_token_count_as_waiting() -> None:
    queues = ["queue", "grammar_queue", "prefill_bootstrap_queue", "decode_prealloc_queue", "decode_transfer_queue"]
    assert read_load("".join(f"sglang:num_{queue}_reqs 2\n" for queue in queues)).waiting == 10


def test_stall_detection_is_off_for_sglang() -> None:
    assert read_load("sglang:generation_tokens_total 5\nsglang:realtime_tokens_total 7\n").generated is None


def test_vllms_processes_that_report_the_same_engine_count_once() -> None:
    series = [('engine="0",pid="1"', 3), ('engine="0",pid="2"', 3), ('engine="1",pid="1"', 1)]
    text = page("vllm:num_requests_waiting", *series) + page("vllm:num_requests_waiting_by_reason", ('reason="x"', 9))
    assert read_load(text).waiting == 4


@pytest.mark.parametrize(
    "text",
    [
        "vllm:num_requests_waiting 1\nvllm:num_requests_swapped 1\nvllm:gpu_cache_usage_perc 0.5",
        "vllm_num_requests_waiting 2\nvllm:num_requests_waiting 2\nvllm_kv_cache_usage_perc 5e-1",
        'trtllm_num_requests_waiting{model_name="m"} 2\ntrtllm_kv_cache_utilization{} .5',
        'sglang:num_queue_reqs{a="} 9"} 2 1700000000000\r\nsglang:token_usage\t0.5\r\nsglang:token_usage{a="b"} NaN',
    ],
)
def test_other_names_and_spellings(text: str) -> None:
    assert read_load(text) == EngineLoad(waiting=2, kv_usage=0.5)


@pytest.mark.parametrize("engine", ["sglang", "lmcache"])
def test_connectors_name_their_agent(engine: str) -> None:
    text = page(f"{engine}:p2pkv_agent_node", ('cache="c",node="0a",tenant="t"', 1), ('cache="c",node="0b"', 0))
    assert read_load(text) == EngineLoad(node=10, cache="c", tenant="t")


def test_sums_stay_finite() -> None:
    assert read_load(page("vllm:num_requests_waiting", ('engine="0"', 1e308), ('engine="1"', 1e308))).waiting < 1e20


@pytest.mark.parametrize("filler", ["a", 'a="', "} ", "\\", "1", " ", ',a=""'])
@pytest.mark.parametrize("repeats", [LINE_CHARS_MAX // 6, 1 << 20])
def test_malformed_lines_take_linear_time(filler: str, repeats: int) -> None:
    """A quadratic parser would run into the suite's timeout."""
    text = f"vllm:p2pkv_agent_node{{{filler * repeats}}} 1\nvllm:num_requests_running 2\n"
    assert read_load(text) == EngineLoad(running=2)


@pytest.mark.parametrize(("line", "count"), [("vllm:num_requests_running 2\n", SAMPLES_MAX), ("vllm:x\n", LINES_MAX)])
def test_the_parsed_part_of_a_page_is_bounded(line: str, count: int) -> None:
    text = "vllm:num_requests_running 2\n" + line * count + "vllm:num_requests_waiting 1"
    assert read_load(text) == EngineLoad(running=2)
