"""One engine that requests may go to: what it serves, how busy it is, and how quick it has been. Pure."""

from __future__ import annotations

import math
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from p2pkv.errors import ConfigError
from p2pkv.scheduler.load import Load
from p2pkv.scheduler.pace import Pace
from p2pkv.scheduler.reads import Reads

PAUSE_S: Final = 2.0
"""An engine that failed a request is the last choice for so long."""
STALL_S: Final = 20.0
"""An engine that has requests, and whose metrics stand still for so long, is stalled: its HTTP server outlives a core
that hangs. It is the last choice until they move."""
TRIAL_S: Final = 60.0
"""A stalled engine may get one request in so long: its metrics could be stale, and move only with a request."""
_PORTS: Final = {"http": 80, "https": 443}


class Served(NamedTuple):
    """A model of an engine. ``root``: where it lies. ``parent``: the base model of an adapter."""

    root: str
    parent: str = ""
    max_model_len: int | None = None


class Endpoint:
    """See the module's docstring.

    Args:
        url: without a path.
        node: of its agent; 0: the engine names it, or has none.
    """

    def __init__(self, url: str, node: int = 0) -> None:
        self.url = url
        self.address = urlsplit(url).netloc
        self.node = node
        self.models: dict[str, Served] = {}
        self.load = Load()
        self.pace = Pace()
        self.reads = Reads()
        self.draining = False
        """Its agent is being drained."""
        self.active = 0
        """Requests of this router that it has not finished."""
        self.answered = 0
        self.asked = False
        """It has answered once, or has not in time."""
        self.fault = ""
        """What is wrong with it, as it was logged."""
        self.stalled = False
        self._moved_at = -math.inf
        self.seen_at = -math.inf
        self.paused_until = -math.inf
        self.no_render_until = -math.inf

    @property
    def waiting(self) -> float:
        """Requests without a first token, by its metrics or by this router's newer count."""
        return max(self.load.waiting, self.pace.sent)

    @property
    def running(self) -> float:
        """Requests that it generates for, likewise."""
        return max(self.load.running, self.active - self.pace.sent)

    def paused(self, now: float) -> bool:
        """It has just failed a request, or is stalled."""
        return now < self.paused_until

    def failed(self, now: float, *, pause_s: float = PAUSE_S) -> None:
        """It did not answer a request."""
        self.paused_until = max(self.paused_until, now + pause_s)

    def begin(self, now: float) -> None:
        """A request is sent there."""
        self.active += 1
        if self.stalled:
            self.paused_until = now + TRIAL_S

    def take(self, load: Load, now: float) -> None:
        """It has answered, and this is its load."""
        if load != self.load or load.generated is None:
            if self.stalled:
                self.stalled, self.paused_until = False, now
            self._moved_at = now
        elif not (load.waiting or load.running or self.active):
            self._moved_at = now
        elif not self.stalled and now - self._moved_at >= STALL_S:
            self.stalled, self.paused_until = True, now + TRIAL_S
        self.load, self.node, self.seen_at = load, load.node or self.node, now
        self.pace.told(load.prefills, now)


def parse_endpoint(setting: str) -> Endpoint:
    """``URL`` or ``URL=NODE``.

    Raises:
        ConfigError: it is neither.
    """
    url, _, node = setting.strip().partition("=")
    url = url.rstrip("/").removesuffix("/v1")  # as clients of OpenAI name it
    try:
        parts = urlsplit(url if "://" in url else f"http://{url}")
        if parts.scheme in _PORTS and parts.hostname and not parts.path and "@" not in parts.netloc:
            port = "" if parts.port else f":{_PORTS[parts.scheme]}"
            return Endpoint(f"{parts.scheme}://{parts.netloc}{port}", int(node or "0", 16))
    except ValueError:
        pass
    hint = "Write it as http://10.0.0.5:8000, without a path or a password."
    raise ConfigError("this is no engine's URL", endpoint=setting.rpartition("@")[2], hint=hint)
