"""Takes screenshots of the dashboard for review: ``python -m tests.watch.screenshots DIRECTORY`` (make screenshots).

Fails where the browser complains, or where the page is wider than the screen.
"""

from __future__ import annotations

import contextlib
import random
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from tests.cluster.agents import AgentProcess, Cluster, make_layout
from tests.cluster.blocks import blocks_of, new_keys
from tests.watch.chromium import Browser
from tests.watch.simulated import served, simulated_cell

SIZE, BLOCKS = 1 << 20, 32
SHOWN = "document.querySelectorAll('#ring .node').length"
WORK_S = 14.0


@contextlib.contextmanager
def busy(agents: list[AgentProcess]) -> Iterator[list[list[bytes]]]:
    """Keep storing prompts on one node and reading them on another. Return the prompts as block hashes."""
    stop, rng, layout = threading.Event(), random.Random(1), make_layout(SIZE, model="demo")
    prompts = [new_keys(BLOCKS) for _ in range(24)]
    for prompt in prompts[1:]:
        prompt[:8] = prompts[0][:8]  # one system prompt

    def engine(agent: AgentProcess) -> None:
        cache = agent.open(layout)
        buffers = [bytearray(SIZE) for _ in range(BLOCKS)]
        while not stop.is_set():
            prompt = rng.choice(prompts)
            cache.match(prompt)
            got = cache.get_into(prompt, buffers, deadline_ms=5_000)
            if not all(got):
                cache.put(prompt, blocks_of(prompt, SIZE))
            stop.wait(0.1)

    threads = [threading.Thread(target=engine, args=(agent,)) for agent in agents]
    for thread in threads:
        thread.start()
    try:
        yield prompts
    finally:
        stop.set()
        for thread in threads:
            thread.join(30)


def main(into: Path) -> int:
    """Take all screenshots, and return how many have problems."""
    into.mkdir(parents=True, exist_ok=True)
    wrong = 0

    def take(browser: Browser, name: str) -> None:
        nonlocal wrong
        browser.picture(into / f"{name}.png")
        wide = browser.ask("document.documentElement.scrollWidth > innerWidth")
        problems = [*browser.complaints, *(["it is wider than the screen"] if wide else [])]
        browser.complaints.clear()
        wrong += bool(problems)
        print(f"{into / name}.png", *problems, sep="\n  ")

    with Browser() as browser, Cluster() as cluster:
        [alone] = cluster.start(1, capacity="512MiB")
        browser.open(f"http://127.0.0.1:{alone.http_port}/")
        browser.until(f"{SHOWN} === 1")
        take(browser, "empty")
        agents = [alone, *(cluster.launch(seeds=(alone.address,), capacity="512MiB").ready() for _ in range(4))]
        cluster.connected()
        with busy(agents) as prompts:
            browser.until(f"{SHOWN} === {len(agents)}")
            time.sleep(WORK_S)  # let some traffic accumulate
            hashes = " ".join(key.hex() for key in prompts[0])
            browser.ask(f"document.getElementById('prompt').value = '{hashes}'")
            browser.until("document.getElementById('model').value")
            browser.ask("document.querySelector('#ask button').click()")
            browser.until("document.querySelector('#answer table') !== null")
            take(browser, "live")
            browser.open(f"http://127.0.0.1:{alone.http_port}/", dark=True)
            browser.until(f"{SHOWN} === {len(agents)}")
            take(browser, "live-dark")
    with Browser() as browser, served(simulated_cell(200)) as url:
        for name, options in {
            "200-nodes": {},
            "200-nodes-dark": {"dark": True},
            "phone": {"width": 390, "height": 844, "phone": True},
            "phone-dark": {"width": 390, "height": 844, "phone": True, "dark": True},
        }.items():
            browser.open(url, **options)
            browser.until(f"{SHOWN} === 200")
            take(browser, name)
    with Browser() as browser, served(simulated_cell(12, racks=2)) as url:
        for name, options in {"dashboard": {}, "12-nodes-phone": {"width": 390, "height": 844, "phone": True}}.items():
            browser.open(url, **options)
            browser.until(f"{SHOWN} === 12")
            take(browser, name)  # docs/dashboard.png is the upper part of dashboard.png
    return wrong


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1] if len(sys.argv) > 1 else "results/screenshots")))
