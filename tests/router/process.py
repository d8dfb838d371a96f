"""Runs a router process, and sends requests to it."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterable, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any

from p2pkv.launch.metrics import scrape, total
from tests.cluster.agents import eventually
from tests.cluster.forked import Forked


class RouterProcess:
    """A router process, as a context manager. It can be restarted on the same port.

    Args:
        endpoints: engines' URLs.
        settings: ``SECTION.FIELD=VALUE``.
        explains: whether to turn on the response headers that show the router's choice.
        program: Python's arguments for a fresh interpreter. By default, the router is forked.
    """

    def __init__(
        self, endpoints: Iterable[str], *settings: str, program: Iterable[str] = (), explains: bool = True
    ) -> None:
        if explains:
            settings = ("router.why_header=true", *settings)
        self._program = list(program)
        self._arguments = [argument for url in endpoints for argument in ("--endpoint", url)]
        self._arguments += [argument for each in settings for argument in ("--set", each)]
        self.port = self.ext_proc = self.health = 0
        self.process: Forked | subprocess.Popen[bytes] | None = None

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    @property
    def ready(self) -> bool:
        try:
            return ask(f"{self.url}/readyz")[0] == 200
        except OSError:
            return False

    def start(self) -> None:
        """Start the router, and wait until it listens."""
        told, fd = os.pipe()
        arguments = ["router", "--port", str(self.port), *self._arguments]
        if self._program:
            command = [sys.executable, *self._program, *arguments, "--ready-fd", str(fd)]
            self.process = subprocess.Popen(command, pass_fds=[fd])
        else:
            self.process = Forked(arguments, os.environ, ready_fd=fd)
        os.close(fd)
        with os.fdopen(told) as line:
            ready = json.loads(line.readline())
        self.port, self.ext_proc, self.health = ready["port"], ready["ext_proc"], ready["health"]

    def end(self, number: int = signal.SIGTERM) -> int:
        """Send a signal to the router, and return its exit status."""
        assert self.process is not None
        self.process.send_signal(number)
        return self.process.wait(60)

    def __enter__(self) -> RouterProcess:
        self.start()
        eventually(lambda: self.ready, 60.0)
        return self

    def __exit__(self, *_: object) -> None:
        if self.process is not None and self.process.poll() is None:
            self.process.send_signal(signal.SIGINT)  # skips the router.leave_s delay
            assert self.process.wait(60) == 0


def always_hand_off(directory: Path) -> str:
    """Write a policy that sends every prompt to a prefiller, whatever the costs, and return its setting."""
    decider = "always-disagg-pd-decider"
    handler = {"type": "disagg-profile-handler", "parameters": {"deciders": {"prefill": decider}}}
    policy = {
        "apiVersion": "llm-d.ai/v1",
        "kind": "EndpointPickerConfig",
        "plugins": [handler, {"type": decider}, {"type": "queue-scorer"}],
        "schedulingProfiles": [
            {"name": name, "plugins": [{"pluginRef": "queue-scorer"}]} for name in ("prefill", "decode")
        ],
    }
    (path := directory / "policy.json").write_text(json.dumps(policy))
    return f"router.policy={path}"


def ask(
    url: str, body: Any = None, headers: Mapping[str, str] = MappingProxyType({}), method: str | None = None
) -> tuple[int, Any, Any]:
    """Send a request, and return the response's status, body and headers."""
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"content-type": "application/json", **headers}, method=method)
    try:
        with urllib.request.urlopen(request, timeout=240) as answer:  # vLLM compiles some samplers on first use
            return answer.status, answer.read(), answer.headers
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read(), error.headers


def by(answer: tuple[int, bytes, object]) -> str:
    """Return the name of the fake engine that gave a successful response."""
    assert answer[0] == 200, answer
    return str(json.loads(answer[1])["by"])


def fallbacks(router_url: str, cause: str) -> float:
    """Return the number of requests that a router could not route by the index, for one cause."""
    return total(scrape(router_url), "p2pkv_router_fallbacks_total", cause=cause)
