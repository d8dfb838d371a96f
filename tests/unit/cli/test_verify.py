"""The pure parts of ``p2pkv verify``. tests/e2e runs the command on real engines."""

import random
from types import SimpleNamespace

import pytest

from p2pkv.cli import main
from p2pkv.cli.verification import causes
from p2pkv.cli.verification.answers import Answer, Metrics
from p2pkv.cli.verification.causes import CellView
from p2pkv.cli.verification.probes import PROBES_MAX, compare, distance, make_probes
from p2pkv.cli.verification.server import base_url
from p2pkv.connectors.link.verify_reports import SALT_PREFIX, VerifyReport, VerifyReports
from tests.cluster.agents import make_layout


@pytest.mark.parametrize(
    ("typed", "url"),
    [
        ("gpu-1", "http://gpu-1:8000"),
        ("GPU-1:81/v1/", "http://gpu-1:81"),
        ("::1", "http://[::1]:8000"),
        ("https://gateway/pod-1/v1/chat/completions", "https://gateway/pod-1"),
    ],
)
def test_urls_are_accepted_as_typed(typed, url):
    assert base_url(typed) == url


@pytest.mark.parametrize(
    ("engines", "error"),
    [
        (",", "at least two"),
        ("a, http://a:8000/v1", "twice"),
        ("a:b", "invalid"),
        ("ftp://a", "invalid"),
        ("u:secret@a", "credentials"),
    ],
)
def test_invalid_engines_are_rejected(engines, error, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["verify", "--engines", engines])
    printed = capsys.readouterr().err
    assert error in printed and "secret" not in printed


@pytest.mark.parametrize("block_tokens", [16, 64, 512])
def test_every_block_is_quoted_by_a_probe(block_tokens):
    probes = make_probes(2048, block_tokens, range(1000, 20_000), random.Random(1))
    quotes = [probe[2048:] for probe in probes]
    assert all(probes[0][at : at + 7] in quotes for at in range(0, 2048, block_tokens))
    assert len(make_probes(10_000, block_tokens, range(100), random.Random(1))) <= PROBES_MAX


def answers(noise=0.0, seed=0):
    """Return the answers of a model that completes 32 probes."""
    rng = random.Random(seed)
    return [{f"{probe} {rank}": -0.5 - 3 * rank + rng.gauss(0, noise) for rank in range(4)} for probe in range(32)]


@pytest.mark.parametrize("noise", [0.0, 0.03, 0.15])
@pytest.mark.parametrize("wrong", [{"other": -0.1, "9 0": -6.0}, {}], ids=["other token", "not finite"])
def test_noise_passes_and_one_wrong_probe_fails(noise, wrong):
    hit, recompute, source = (answers(noise, seed) for seed in range(3))
    assert compare([hit], [recompute], source).equal
    hit[9] = wrong
    assert not compare([hit], [recompute], source).equal
    assert not compare([hit, recompute], [recompute, recompute], source).equal, "the wrong KV was evicted meanwhile"


def test_noise_in_one_round_passes_but_the_same_difference_in_all_fails():
    exact, off = answers(), answers(0.2)
    assert compare([off, exact], [exact, exact], exact).equal
    assert not compare([off, off], [exact, exact], exact).equal


def test_other_weights_do_not_count_as_noise():
    comparison = compare([answers(0.7)], [answers()], answers(0.7))
    assert comparison.engines_differ and not comparison.equal and not comparison.too_noisy


def test_an_engine_that_disagrees_with_itself_does_not_pass():
    comparison = compare([answers(5, 1)], [answers(5, 2), answers(5, 3)], answers(5, 4))
    assert comparison.too_noisy and not comparison.equal


def test_a_tie_at_the_end_of_the_list_is_no_difference():
    assert distance({"a": -1.0, "b": -2.0}, {"a": -1.0, "c": -2.0}) == 0


def answer(*lines, node="b", cache="m", tenant="", layout=1, report=True, usage=None):
    agent = f'p2pkv_agent_node{{node="{node}",cache="{cache}",tenant="{tenant}"}} 1'
    lines = [*lines, *([agent, "p2pkv_agent_connected 1"] if node else [])]
    after = Metrics("".join(f"vllm:{line}\n" for line in lines))
    return Answer(
        {}, 0.1, VerifyReport(0, 0, 16, {"hash_seed": layout}) if report else None, usage, 100, Metrics(), after
    )


JOINED = {"a": "alive", "b": "alive"}


@pytest.mark.parametrize(
    ("missed", "states", "name"),
    [
        (answer("prompt_tokens_total 100", node="", report=False), {}, "no-connector"),
        (answer("p2pkv_agent_connected 0", node=""), {}, "no-agent"),
        (answer('p2pkv_sharing_disabled{check="copy"} 1', node=""), {}, "sharing-disabled"),
        (answer(cache="other"), {}, "models-differ"),
        (answer(tenant="other"), {}, "tenants-differ"),
        (answer(layout=2), {}, "layouts-differ"),
        (answer(), {}, "not-joined"),
        (answer(), {"a": "alive"}, "not-joined"),
        (answer(), JOINED | {"b": "unreachable"}, "not-joined"),
        (answer('p2pkv_lookup_blocks_total{result="recompute"} 6'), {}, "recompute-faster"),
        (answer('p2pkv_load_failures_total{reason="missing"} 6'), JOINED, "load-failed"),
        (answer('p2pkv_lookup_failures_total{reason="timeout"} 6'), JOINED, "lookup-failed"),
        (answer(report=False), JOINED, "inconclusive"),
        (answer('p2pkv_sharing_disabled{check="copy"} 0'), JOINED, "not-found"),
    ],
)
def test_cause_of_a_miss(missed, states, name):
    computed, cell = answer(node="a"), CellView(states, [])
    cause = (
        causes.of_engine("url", missed) or causes.of_pair(computed, missed) or causes.of_miss(computed, missed, cell)
    )
    assert cause.name == name


@pytest.mark.parametrize("compared", [True, False])
def test_layout_conflict_is_blamed_only_if_the_engines_layouts_are_unknown(compared):
    cell = CellView(JOINED, [causes.Finding("layouts-differ", "error", "a conflict", "")])
    cause = causes.of_miss(answer(node="a", report=compared), answer(), cell)
    assert ("a conflict" in cause.text) != compared


def test_unexplained_miss_of_an_adapter_names_the_adapter():
    assert causes.of_miss(answer(node="a"), answer(), CellView(JOINED, []), adapter=True).name == "adapters-differ"


def test_hits_of_other_requests_are_not_taken_for_the_prompts():
    loaded = 'prompt_tokens_by_source_total{source="external_kv_transfer"} 96'
    assert answer(loaded, "prompt_tokens_total 100", report=False).cached_tokens == (0, 96)
    assert answer(loaded, "prompt_tokens_total 200", report=False).cached_tokens is None
    assert answer(loaded, "prompt_tokens_total 200", report=False, usage=0).cached_tokens == (0, 0)
    assert answer(loaded, "prompt_tokens_total 200").cached_tokens == (0, 0)


def report_for(salt, computed_tokens, own_tokens=64, handover=None):
    stats = SimpleNamespace(num_local_cached_tokens=16, num_external_cached_tokens=64)
    request = SimpleNamespace(request_id="r", cache_salt=salt, prefill_stats=stats, num_computed_tokens=computed_tokens)
    request.kv_transfer_params = handover
    reports = VerifyReports()
    reports.allocated(request, own_tokens)
    return reports.finished(request, [make_layout(tenant="secret")])


def test_reports_reveal_neither_other_clients_hits_nor_the_layout():
    assert report_for(None, 80) is None and report_for("tenant", 80) is None
    assert "secret" not in str(report_for(SALT_PREFIX, 80))


def test_reports_exclude_blocks_that_failed_to_load():
    assert [report_for(SALT_PREFIX, tokens)["p2pkv"]["loaded_tokens"] for tokens in (80, 32, 0)] == [64, 16, 0]


def test_reports_exclude_what_another_connector_loaded():
    report = report_for(f"dynamo-cache-salt:{SALT_PREFIX}", 80, own_tokens=0)["p2pkv"]
    assert (report["loaded_tokens"], report["foreign_tokens"]) == (0, 64)


def test_decode_worker_forwards_only_the_report_of_its_prefill_worker():
    handover = {"remote_engine_id": "prefill"}
    assert report_for(SALT_PREFIX, 80, 0, handover) is None
    assert report_for(SALT_PREFIX, 80, 0, handover | {"p2pkv": "malformed"}) is None
    forwarded = report_for(SALT_PREFIX, 80, 0, handover | {"p2pkv": {"loaded_tokens": 32}})
    assert forwarded == {"p2pkv": {"loaded_tokens": 32, "is_kv_unused": True}}
