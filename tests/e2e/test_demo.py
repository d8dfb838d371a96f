"""Tests for ``p2pkv demo``: its output, exit codes and cleanup."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
import uuid
from pathlib import Path

import pytest

from p2pkv_benchmarks.demo.run import make_report, measure_run, transport_used
from p2pkv_benchmarks.replicas.engine import CHUNK_TOKENS
from tests.e2e.pair import Pair, has_nixl, say, shm_files, unused_shm_files
from tests.unit.docs.transfer_configs import transfer_configs

pytestmark = pytest.mark.e2e

DEMO_TIMEOUT_S = 480.0
EXIT_TIMEOUT_S = 20.0


class Demo:
    """A ``p2pkv demo`` subprocess. Its descendants are identified by a marker in their environment."""

    def __init__(self, directory: Path, *arguments: str) -> None:
        self._mark = uuid.uuid4().hex
        self._errors = directory / "stderr"
        self._shm = shm_files()
        environment = {k: v for k, v in os.environ.items() if not k.startswith("P2PKV_")}
        environment["E2E_MARK"] = self._mark
        with self._errors.open("wb") as errors:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "p2pkv.cli", "demo", *arguments],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
            )

    def stderr_text(self) -> str:
        """Return the demo's standard error so far."""
        return self._errors.read_text()

    def wait_for(self, text: str) -> None:
        """Wait until ``text`` appears on the demo's standard error."""
        deadline = time.monotonic() + DEMO_TIMEOUT_S
        while text not in self.stderr_text():
            assert self.process.poll() is None, f"the demo exited with {self.process.returncode}:\n{self.stderr_text()}"
            assert time.monotonic() < deadline, f"timed out waiting for {text!r}:\n{self.stderr_text()}"
            time.sleep(0.1)

    def end(self) -> tuple[int, str]:
        """Wait for the demo to exit and return its exit code and standard output."""
        output, _ = self.process.communicate(timeout=DEMO_TIMEOUT_S)
        return self.process.returncode, output

    def processes(self) -> dict[int, str]:
        """Return the command lines of the demo's running descendants, by pid."""
        found = {}
        for directory in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):  # the process exited or belongs to another user
                if self._mark.encode() in (directory / "environ").read_bytes():
                    command = (directory / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
                    if int(directory.name) != self.process.pid:
                        found[int(directory.name)] = command
        return found

    def leaked_shm_files(self) -> set[Path]:
        """Return the unmapped files that appeared in /dev/shm after the demo started."""
        return unused_shm_files() - self._shm


@pytest.mark.timeout(600)
@pytest.mark.long
def test_demo_passes_checks_prints_urls_and_cleans_up(model: Path, tmp_path: Path) -> None:
    demo = Demo(
        tmp_path, "--json", "--prompts", "1", "--transport", "tcp", "--model", str(model), "--keep", "--scale-out"
    )
    try:
        demo.wait_for("Ctrl-C stops the cluster")
        running = demo.processes()
        assert sum("p2pkv.cli agent" in command for command in running.values()) == 3, running
        shown = re.findall(r"http://\S+", demo.stderr_text())
        assert len(shown) == 12, shown
        for url in shown:
            with urllib.request.urlopen(url, timeout=10) as response:
                assert response.status == 200, url
        readme = dict(transfer_configs())["README.md"]
        assert sum(f"--kv-transfer-config {readme}" in command for command in running.values()) >= 3, running
        (folder,) = re.findall(r"logs: (\S+)\. Ctrl-C", demo.stderr_text())
        assert Path(folder).is_dir()
        demo.process.send_signal(signal.SIGINT)
        code, output = demo.end()
    finally:
        demo.process.terminate()  # SIGTERM also stops the demo's children
        demo.process.wait(60)
    say(demo.stderr_text() + output)
    outcome = json.loads(output)  # stdout must be exactly one JSON object
    assert {promise["id"]: promise["ok"] for promise in outcome["promises"]} == {
        "demo.tokens_differ": True,
        "demo.pulled_share_of_full_blocks": True,
        "demo.ttft_pulled_over_recomputed": True,
        "demo.other_transport_than_asked": True,
        "demo.warmed_share_of_full_blocks": True,
        "demo.warmed_asked_peers_for": True,
    }
    assert outcome["ok"] is True and outcome["transport"] == "tcp"
    assert [run["how"] for run in outcome["runs"]] == ["cold", "recomputed", "pulled", "warmed"]
    assert code == 0
    assert not Path(folder).exists()
    deadline = time.monotonic() + EXIT_TIMEOUT_S
    while left := demo.processes():  # killed processes take a moment to exit
        assert time.monotonic() < deadline, left
        time.sleep(0.05)
    assert demo.leaked_shm_files() == set()


@pytest.mark.timeout(600)
@pytest.mark.long
@pytest.mark.parametrize("connector", ["pages", "tier"])
def test_the_demo_passes_with_each_connector(connector: str, model: Path, tmp_path: Path) -> None:
    transport = "nixl" if has_nixl() else "tcp"
    arguments = ["--prompts", "1", "--prompt-tokens", "2048", "--transport", transport, "--model", str(model)]
    demo = Demo(tmp_path, "--json", "--connector", connector, *arguments)
    try:
        code, output = demo.end()
    finally:
        demo.process.terminate()
        demo.process.wait(60)
    assert code == 0, demo.stderr_text() + output
    outcome = json.loads(output)
    (pulled,) = (run for run in outcome["runs"] if run["how"] == "pulled")
    assert (pulled["cached_tokens"], pulled["from_peer_tokens"]) == (2048, 2048)
    assert (outcome["block_tokens"] == CHUNK_TOKENS) == (connector == "tier")
    assert len(outcome["promises"]) == 4 and outcome["ok"]


@pytest.mark.timeout(180)
def test_sigterm_during_startup_stops_all_processes(model: Path, tmp_path: Path) -> None:
    demo = Demo(tmp_path, "--json", "--prompts", "1", "--transport", "tcp", "--model", str(model))
    try:
        demo.wait_for("vLLM is starting")
        assert len(demo.processes()) >= 4
    finally:
        demo.process.terminate()
        code, output = demo.end()
    assert (code, output) == (130, "")
    deadline = time.monotonic() + EXIT_TIMEOUT_S
    while left := demo.processes():
        assert time.monotonic() < deadline, left
        time.sleep(0.05)
    assert demo.leaked_shm_files() == set()


@pytest.mark.timeout(180)
@pytest.mark.long
def test_a_replica_that_cannot_start_is_shown_with_its_log(model: Path, tmp_path: Path) -> None:
    empty = tmp_path / "model"
    empty.mkdir()
    (empty / "config.json").write_text("{}")
    demo = Demo(tmp_path, "--prompts", "1", "--transport", "tcp", "--model", str(empty))
    code, output = demo.end()
    assert (code, output) == (2, "")
    assert "exited with code" in demo.stderr_text() and "config.json" in demo.stderr_text(), demo.stderr_text()
    assert demo.processes() == {}


@pytest.mark.timeout(600)
def test_demo_checks_pass_over_nixl(pair: Pair) -> None:
    """Replica B recomputes the prompt under a cache salt, so the tokens are the same but nothing is cached."""
    if pair.transport != "nixl":
        pytest.skip("NO NIXL: the demo was tested over tcp only (make nixl)")
    tokens = 2048
    prompt = pair.prompt(tokens)
    runs = [measure_run(0, "cold", "A", pair.a, pair.agent_a, prompt)]
    pair.wait_visible_on_b(prompt)
    runs.append(measure_run(0, "pulled", "B", pair.b, pair.agent_b, prompt))
    runs.append(measure_run(0, "recomputed", "B", pair.b, None, prompt, salt="not seen before"))
    outcome = make_report(runs, tokens, asked="nixl", used=transport_used(pair.agent_b))
    say(str({promise.id: promise.value for promise in outcome.promises} | {r.how: r.ttft_s for r in runs}))
    assert runs[2].cached_tokens == 0
    assert outcome.ok, outcome
