"""Tests of the dashboard in a real browser, against real agents and simulated cells of up to 200 nodes."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

from p2pkv.wire.engine import Matched, MatchKeys
from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout, wait_for_holder
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.queries import outer_host
from tests.watch.chromium import Browser
from tests.watch.simulated import served, simulated_cell

SIZE = 65_536
TENANT = "blue"
HOSTILE = "<img src=x onerror=console.log(1)><b>model"
NODES = "document.querySelectorAll('#ring .node').length"
FIRST_FIGURES = "[...document.querySelectorAll('.figures strong')].slice(0, 3).map((each) => each.textContent)"
OVERLAPS = """(() => {
  const texts = [...document.querySelectorAll("#ring text, #history text, #curve text, .legend li:not([hidden])")];
  const boxes = texts.map((each) => [each.textContent, each.getBoundingClientRect()]);
  return boxes.flatMap(([name, a], i) => boxes.slice(i + 1)
    .filter(([, b]) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom)
    .map(([other]) => `${name} and ${other}`));
})()"""


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with Browser() as made:
        yield made


def pulled(reader: AgentProcess, owner: AgentProcess, count: int) -> list[bytes]:
    """Store blocks on the owner, fetch them on the reader, and return their keys."""
    keys, layout = new_keys(count), make_layout(SIZE, model=HOSTILE, tenant=TENANT)
    assert all(owner.open(layout).put(keys, blocks_of(keys, SIZE), deadline_ms=30_000))
    cache = reader.open(layout)
    wait_for_holder(cache, keys, owner)
    for _ in range(2):
        cache.submit_match(keys[1:], first=1)
    assert all(cache.get_into(keys, [bytearray(SIZE) for _ in keys], deadline_ms=10_000))
    return keys


@pytest.mark.cluster
def test_dashboard_shows_nodes_and_looks_up_a_prompt(browser: Browser, cluster: Cluster) -> None:
    first, second = cluster.start(2)
    cluster.connected()
    browser.open(f"http://127.0.0.1:{first.http_port}/")
    keys = pulled(first, second, 4)
    browser.until(f"{NODES} === 2 && document.querySelectorAll('#ring .fill').length === 2")
    browser.until("document.getElementById('prefixes').textContent.includes('64')")
    browser.until("document.getElementById('duplication').textContent === '2.00\\u00d7'")
    assert browser.ask("document.getElementById('distinct').textContent") == "256 KiB"
    hashes = json.dumps(" ".join(key.hex() for key in [*keys, *new_keys(1)]))
    browser.until("document.getElementById('model').value")
    browser.ask(f"document.getElementById('tenant').value = '{TENANT}'")
    browser.ask(f"document.getElementById('prompt').value = {hashes}; document.querySelector('#ask button').click()")
    browser.until("document.getElementById('answer').textContent.includes('4 of 5 blocks')")
    assert browser.ask("document.getElementById('model').value") == HOSTILE
    assert browser.ask("document.querySelectorAll('img, main b b').length") == 0, "names are text"
    assert browser.complaints == []
    first.kill()
    browser.until("document.getElementById('status').textContent.startsWith('Agent unreachable for')")
    browser.open("about:blank")
    browser.complaints.clear()


@pytest.mark.cluster
def test_dashboard_on_another_host_asks_for_a_token(browser: Browser, cluster: Cluster) -> None:
    token, tokens = 30 * "t", cluster.directory / "tokens"
    tokens.write_text(f"reader browser {token}\n")
    first, second = cluster.start(2, settings={"http.host": "0.0.0.0", "http.tokens": tokens})
    cluster.connected()
    keys = pulled(first, second, 4)
    browser.open(f"http://{outer_host()}:{first.http_port}/")
    browser.until("document.getElementById('prefixes').textContent.startsWith('Enter a token')")
    assert browser.ask("document.getElementById('token').clientHeight") > 0
    browser.ask(f"document.getElementById('token').value = '{token}'")
    browser.until("document.getElementById('prefixes').textContent.includes('64')")
    hashes = json.dumps(" ".join(key.hex() for key in keys))
    browser.until("document.getElementById('model').value")
    browser.ask(f"document.getElementById('tenant').value = '{TENANT}'")
    browser.ask(f"document.getElementById('prompt').value = {hashes}; document.querySelector('#ask button').click()")
    browser.until("document.getElementById('answer').textContent.includes('4 of 4 blocks')")
    browser.open("about:blank")
    assert browser.complaints == []


@pytest.mark.cluster
def test_dashboard_and_status_explain_the_misses_of_another_node(browser: Browser, cluster: Cluster) -> None:
    idle, busy = cluster.start(2)
    cluster.connected()
    browser.open(f"http://127.0.0.1:{idle.http_port}/")
    browser.until("document.getElementById('causes').textContent.startsWith('No computed tokens')")
    assert browser.ask("document.getElementById('curve').clientHeight") == 0
    cache, keys = busy.open(), new_keys(4)
    assert all(cache.put(keys[:3], blocks_of(keys[:3], SIZE), deadline_ms=30_000))
    cache.match(keys, deadline_ms=30_000)
    assert all(cache.get_into(keys[:3], [bytearray(SIZE) for _ in range(3)], deadline_ms=30_000))
    bars = "never seen100.0 %"
    browser.until(f"document.querySelector('#causes .bars')?.textContent === '{bars}'")
    assert browser.ask(FIRST_FIGURES) == ["unknown"] * 3
    assert "75.0 % were cached" in browser.ask("document.getElementById('hit-notes').textContent")
    browser.until("document.querySelectorAll('#curve circle').length === 5")
    assert browser.ask("document.getElementById('curve-advice').textContent").startswith("Warming up")
    browser.open("about:blank")
    assert browser.complaints == []
    command = [sys.executable, "-m", "p2pkv.cli", "status", "--agent", f"127.0.0.1:{idle.http_port}"]
    screen = subprocess.run(command, capture_output=True, text=True, timeout=120).stdout
    assert "[####################] 100.0 %  never seen" in screen
    assert screen.startswith("hit rate   Unknown")
    assert "saved      Prompt tokens: unknown;" in screen
    assert "Warming up" in screen
    tokens = make_layout().block_tokens
    assert json.loads(busy.http("/v1/misses")[1])["computed"]["new"] == tokens
    assert [each.metric('p2pkv_computed_tokens_total{cause="new"}') for each in (idle, busy)] == [0, tokens]


@pytest.mark.cluster
def test_system_prompt_in_the_engines_own_cache_is_a_hot_prefix(cluster: Cluster) -> None:
    [agent] = cluster.start()
    client = agent.client()
    layout = make_layout()
    cache = client.open(layout)
    system = new_keys(8)
    cache.match(system, deadline_ms=30_000)
    for _ in range(20):
        cache.match(new_keys(10), before=system, deadline_ms=30_000)
    whole_hit = MatchKeys(layout.namespace, [], False, before=system, for_peer=True)  # as P2PKVConnector reports it
    deadline = time.monotonic() + 30
    client.connection(deadline).request(whole_hit, Matched, deadline=deadline)

    def prefixes() -> list[tuple[str, int, float]]:
        return [(row["hash"], row["blocks"], row["asked"]) for row in json.loads(agent.http("/v1/cell")[1])["prefixes"]]

    eventually(lambda: prefixes() == [(system[-1].hex(), 8, 22)], 30)


@pytest.mark.cluster
def test_hits_without_a_lookup_count_in_the_curve_unless_they_are_covered(cluster: Cluster) -> None:
    [agent] = cluster.start()
    client = agent.client()
    layout = make_layout()
    cache = client.open(layout)
    prompt = new_keys(8)
    cache.match(new_keys(8), deadline_ms=30_000)
    deadline = time.monotonic() + 30
    for covered in (True, False, False, False):
        own_hit = MatchKeys(layout.namespace, [], False, before=prompt, for_peer=True, covered=covered)
        client.connection(deadline).request(own_hit, Matched, deadline=deadline)

    def curve() -> dict:
        return json.loads(agent.http("/v1/status")[1])["curve"] or {}

    eventually(lambda: curve().get("lookups") == 4, 30)
    assert curve()["points"][-1]["hit_rate"] >= 0.75


@pytest.mark.cluster
def test_cell_response_has_all_node_stats_and_transfers(cluster: Cluster) -> None:
    first, second, third = cluster.start(3)
    cluster.connected()

    def cell() -> dict:
        status, body = third.http("/v1/cell")
        assert status == 200
        return json.loads(body)

    eventually(lambda: all(node["vitals"] for node in cell()["nodes"]), 20)

    def flows() -> set[tuple[str, str]]:
        pulled(first, second, 2)
        return {(flow["source"], flow["reader"]) for flow in cell()["flows"]}

    assert eventually(flows, 30) == {(second.node, first.node)}, "a third node knows who pulls from whom"


@pytest.mark.parametrize("width", [390, 820, 1280])
@pytest.mark.parametrize("nodes", [1, 3, 24, 200])
def test_dashboard_fits_the_screen_without_overlapping_labels(browser: Browser, nodes: int, width: int) -> None:
    with served(simulated_cell(nodes, racks=min(nodes, 10))) as url:
        browser.open(url, width=width, phone=width < 800)
        browser.until(f"{NODES} === {nodes}")
        assert browser.ask(OVERLAPS) == []
        assert browser.ask("document.documentElement.scrollWidth <= innerWidth")
        browser.open("about:blank")
        assert browser.complaints == []


def test_dashboard_says_that_it_is_loading_until_all_nodes_have_reported(browser: Browser) -> None:
    cell = simulated_cell(3)
    vitals, cell.nodes[2].vitals = cell.nodes[2].vitals, None
    with served(cell) as url:
        browser.open(url)
        browser.until("document.body.innerText.includes('Loading: these figures cover the 2 of 3 nodes')")
        cell.nodes[2].vitals = vitals
        browser.until("!document.body.innerText.includes('Loading')")
        assert browser.ask(FIRST_FIGURES) == ["76.3 %", "12,600,000", "7 min"]
        browser.open("about:blank")


def test_prompt_input_kind_is_detected(browser: Browser) -> None:
    digest = "ab" * 32
    with served(simulated_cell(1)) as url:
        browser.open(url)
        browser.until(f"{NODES} === 1")
        for pasted, kind, sent in [
            ("[1, 2,3]", "token_ids", "[1,2,3]"),
            ("18446744073709551615 7", "hashes", "[18446744073709551615,7]"),
            (f"0x{digest}, '{digest}'", "hashes", json.dumps([digest, digest]).replace(" ", "")),
            ("You are a helpful assistant.", "prompt", '"You are a helpful assistant."'),
        ]:
            found = browser.ask(f"import('./dashboard/lookup.js').then((m) => m.parsePrompt({json.dumps(pasted)}))")
            assert found == [kind, sent]
        browser.open("about:blank")


def test_sizes_and_plans_are_formatted_for_display(browser: Browser) -> None:
    short = {"blocks": 0, "block_tokens": 256, "stop": 0, "runs": []}
    with served(simulated_cell(1)) as url:
        browser.open(url)
        browser.until(f"{NODES} === 1")
        sizes = "[99.7, 9.5, 512].map((size) => dom.bytes(size * 2 ** 30))"
        assert browser.ask(f"import('./dashboard/dom.js').then((dom) => {sizes})") == ["100 GiB", "9.5 GiB", "512 GiB"]
        plan = f"import('./dashboard/lookup.js').then((m) => m.describePlan({json.dumps(short)}).textContent)"
        assert browser.ask(plan) == "This prompt is shorter than one block of 256 tokens."
        browser.open("about:blank")


def test_hover_shows_node_stats_and_dims_other_transfers(browser: Browser) -> None:
    cell = simulated_cell(24, racks=1)
    with served(cell) as url:
        browser.open(url)
        browser.until(f"{NODES} === 24")
        browser.ask("document.getElementById('ring').scrollIntoView()")
        where = "document.querySelectorAll('#ring .node .track')[5].getBoundingClientRect()"
        x, y = browser.ask(f"[{where}.x + {where}.width / 2, {where}.y + {where}.height / 2]")

        def pointed() -> bool:
            browser.call("Input.dispatchMouseEvent", type="mouseMoved", x=x, y=y)
            return browser.ask("!!document.querySelector('#ring .chosen') && !!document.querySelector('#ring .faint')")

        eventually(pointed, 30, why="the node reacts; before the first frame is painted the mouse is ignored")
        name = browser.ask("document.querySelector('#node b').textContent.split(' ')[0]")
        assert name in {node.name for node in cell.nodes if not node.me}
        browser.call("Input.dispatchMouseEvent", type="mouseMoved", x=1, y=1)
        browser.until("!document.querySelector('#ring .chosen')")
        browser.open("about:blank")
        assert browser.complaints == []


@pytest.mark.cluster
def test_dashboard_shows_status_findings(browser: Browser, cluster: Cluster) -> None:
    first, second = cluster.start(2)
    cluster.connected()
    first.open(make_layout(SIZE, model=HOSTILE))
    second.open(make_layout(SIZE, model=HOSTILE, kv_dtype="fp8"))
    browser.open(f"http://127.0.0.1:{first.http_port}/")
    browser.until("document.getElementById('problems').innerText.includes('[p2pkv-layouts-differ]')")
    assert browser.ask("document.querySelectorAll('#problems:not([hidden]) p b').length") == 1, "names are text"
    assert browser.complaints == []
    browser.open("about:blank")
