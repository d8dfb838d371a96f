"""One engine for each compared system, all with the same model, pages and memory."""

from __future__ import annotations

import contextlib
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from benchmarks.gpu.engines import GIB, Engine, connector_options, has_gpu
from benchmarks.gpu.models import MODELS, token_bytes, tokens
from benchmarks.gpu.rows import P2PKV, PLAIN, Failure, Result
from p2pkv.launch.agent import LocalAgent, agent_arguments

SYSTEMS: Final = (PLAIN, "offload", "simple", "lazy", P2PKV)
"""In the order in which they take turns. p2pkv is last, so that it has registered its arena by its first turn."""
HOST_TOKENS: Final = 147_456
QUICK_DIVISOR: Final = 16
HUNG_S: Final = 30.0
"""An engine that took this long to fail is left out of later parts, because each would wait for it again."""


@dataclass(frozen=True)
class Run:
    """What all groups of a run share."""

    directory: Path
    logs: Path
    is_quick: bool
    rounds: int
    longest_tokens: int
    add_row: Callable[[Result], None]
    say: Callable[[str], None]

    def scaled(self, token_count: int) -> int:
        """Return a number of tokens, which a quick run reduces."""
        return token_count // QUICK_DIVISOR if self.is_quick else token_count


def rival_options(system: str, host_bytes: int, keeps_answers: bool) -> list[str]:
    """Return the options of plain vLLM or one of its connectors. ``keeps_answers``: prompts repeat earlier answers."""
    if system == PLAIN:
        return []
    if system != "offload":
        is_lazy = system == "lazy"
        return connector_options("SimpleCPUOffloadConnector", cpu_bytes_to_use=host_bytes, lazy_offload=is_lazy)
    config: dict[str, Any] = {"cpu_bytes_to_use": host_bytes, "offload_prompt_only": not keeps_answers}
    if not has_gpu():  # this replaces only the worker that copies
        config |= {"spec_name": "CpuTieringOffloadingSpec", "spec_module_path": "p2pkv.connectors.vllm_cpu"}
    return connector_options("OffloadingConnector", **config)


def _kill_agent(agent: LocalAgent) -> None:
    """Kill the agent's current process, which a restart replaces."""
    agent.child.kill()


class Group(contextlib.ExitStack):
    """The engines that run at the same time. A system's failure becomes a row, and the others go on."""

    def __init__(self, run: Run, model: str, page: int) -> None:
        super().__init__()
        self.run = run
        self.model = model
        self.page = page
        self.token_bytes = token_bytes(MODELS[model])
        self.host_tokens = run.scaled(HOST_TOKENS)
        self.engines: dict[str, Engine] = {}
        self._part = "start"
        self._failed: set[str] = set()

    def start(
        self, systems: Sequence[str], gpu_tokens: int, options: Sequence[str] = (), keeps_answers: bool = False
    ) -> None:
        """Start all engines at once, wait for them, and compile their kernels."""
        host_bytes = self.host_tokens * self.token_bytes
        for system in sorted(systems, key=SYSTEMS.index):
            name = f"{self.model}-{self.page}-{system}"
            engine_options = ["--block-size", str(self.page), *options]
            agent = None
            if system == P2PKV:
                arguments = agent_arguments(capacity=host_bytes)
                agent = LocalAgent(f"{name}-agent", self.run.directory, arguments, logs=self.run.logs)
                self.callback(_kill_agent, agent)
            else:
                engine_options += rival_options(system, host_bytes, keeps_answers)
            engine = Engine(
                name,
                self.model,
                self.run.directory,
                engine_options,
                kv_gib=gpu_tokens * self.token_bytes / GIB,
                max_tokens=gpu_tokens - 4 * self.page,
                agent=agent,
                env={} if agent else {"VLLM_PLUGINS": ""},
                logs=self.run.logs,
            )
            self.engines[system] = self.enter_context(engine)
        with ThreadPoolExecutor(len(systems)) as pool:
            list(pool.map(self._warm_up, list(self.engines)))
        for system in self._failed:
            self._drop(system)

    def _warm_up(self, system: str) -> None:
        engine = self.engines[system]
        with self.guard(system):
            if engine.agent:
                engine.agent.wait_started()
            engine.wait()
            self.run.say(f"{engine.name} has started")
            prompts = [tokens(self.run.scaled(length), ("warm-up", length)) for length in (8192, 2000, 300, 70, 17)]
            for prompt in prompts[0], prompts[-1]:
                engine.ask(prompt, 4)
            with ThreadPoolExecutor(len(prompts)) as pool:
                list(pool.map(lambda prompt: engine.ask(prompt, 8), prompts))

    def begin(self, part: str) -> None:
        """Begin a part, in which systems that failed earlier take part again."""
        self._part = part
        self._failed.clear()
        self.run.say(f"{self.model}, pages of {self.page}: {part}")

    def working(self, rotation: int = 0) -> list[tuple[str, Engine]]:
        """Return the systems that have not failed in this part, beginning with the one at index ``rotation``."""
        systems = [(system, engine) for system, engine in self.engines.items() if system not in self._failed]
        first = rotation % max(len(systems), 1)
        return systems[first:] + systems[:first]

    @contextlib.contextmanager
    def guard(self, system: str) -> Iterator[None]:
        """Record an exception as the system's failure in this part."""
        began_s = time.monotonic()
        try:
            yield
        except Exception as error:
            self.run.say(traceback.format_exc(limit=-3))
            self.add(Failure, system, self._part, error=repr(error)[:200])
            self._failed.add(system)
            is_hung = time.monotonic() - began_s > HUNG_S
            if system in self.engines and (is_hung or not self.engines[system].child.alive):
                self._drop(system)

    def _drop(self, system: str) -> None:
        if system in self.engines:
            self.engines.pop(system).kill()

    def add(self, kind: Callable[..., Result], system: str, case: str, **figures: object) -> None:
        """Add a row to the results."""
        self.run.add_row(kind(model=self.model, page=self.page, system=system, case=case, **figures))

    def save_metrics(self) -> None:
        """Append the nonzero counters of all engines and agents to their files among the logs."""
        for system, engine in self.working():
            with self.guard(system):
                samples = engine.metrics("vllm:") | (engine.agent.metrics("p2pkv_") if engine.agent else {})
                names = [name for name in samples if samples[name] and "_bucket" not in name and "_created" not in name]
                with (self.run.logs / f"{engine.name}.metrics").open("a") as file:
                    print(f"# after {self._part}", *(f"{name} {samples[name]}" for name in names), sep="\n", file=file)
