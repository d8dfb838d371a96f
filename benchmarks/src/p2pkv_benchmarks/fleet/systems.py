"""The systems that the fleet benchmark can start. Each is a cache behind a router, and is named ``CACHE+ROUTER``."""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from p2pkv.bench.fleet import pace
from p2pkv.bench.fleet.names import AGAIN, AT_VERSION, P2PKV, ROUTED
from p2pkv.errors import ConfigError, InvalidArgument
from p2pkv.launch.agent import cell_arguments
from p2pkv_benchmarks.harness.baseline import Baseline
from p2pkv_benchmarks.paced import mooncake_events, scaled_cli
from p2pkv_benchmarks.paced.caches import CACHES, seeds_of
from p2pkv_benchmarks.paced.engines import EngineSizes
from p2pkv_benchmarks.paced.nodes import Nodes

FAST_FAILOVER: Final = (
    "--worker-startup-check-interval 1 --health-check-interval-secs 1 --health-failure-threshold 1 "
    "--health-success-threshold 1 --cb-failure-threshold 2 --cb-timeout-duration-secs 2"
)
"""With their defaults, vllm-router and SMG need minutes to notice that an engine has died or returned."""
ADMITTED_SHARE: Final = 0.95
"""The share of an engine's KV cache that program scheduling may fill, as vllm-router's tuning guide advises."""
PROGRAMS_MAX: Final = 1_024
"""Its limit of sessions per engine, which is so high that only their tokens count."""


class Router(NamedTuple):
    """A router's program and policy. ``session_end`` is its route for the end of a session."""

    program: str
    flags: str = ""
    session_end: str = ""
    schedules_programs: bool = False

    @property
    def reads_events(self) -> bool:
        """Whether the engines must publish KV events."""
        return "kv_aware" in self.flags

    @property
    def needs_text(self) -> bool:
        """Whether prompts must be text. Program scheduling takes any list of token IDs for a few tokens."""
        return self.program == "smg" or self.schedules_programs


ROUTERS: Final = {
    "cache-aware": Router("vllm-router", "--policy cache_aware --cache-threshold 0.5"),
    "admission": Router("vllm-router", "--policy consistent_hash", schedules_programs=True),
    "kv-aware": Router("vllm-router", "--policy kv_aware --kv-penalty-host 1.0"),
    "sticky": Router("vllm-router", "--policy sticky_least_loaded", "/finish_session?session_id="),
    "hash": Router("vllm-router", "--policy consistent_hash"),
    "balanced": Router("vllm-router", "--policy cache_aware --cache-threshold 0.5 --balance-abs-threshold 3"),
    "smg": Router("smg", "--policy cache_aware --cache-threshold 0.5"),
    "smg-balanced": Router(
        "smg", "--policy cache_aware --cache-threshold 0.5 --balance-abs-threshold 1 --balance-rel-threshold 1.2"
    ),
    "router": Router("p2pkv"),
}
BEST_ROUTER: Final = dict.fromkeys(CACHES, "cache-aware") | dict.fromkeys(["mooncake", "lmcache", "p2pkv"], "kv-aware")
"""The router of a system that is named by its cache alone: vllm-router with the policy that measured best for it."""
DEFAULT: Final[Mapping[str, Sequence[str]]] = {
    "vllm": ("steady", "busy", "death", "restarts"),
    "offload": (),
    "offload+sticky": ("busy",),
    "offload+hash": ("two-routers",),
    "mooncake": (),
    "offload+router": ("busy",),
    P2PKV: (),
    ROUTED: (),
    ROUTED + AGAIN: ("steady",),
}
"""The systems that run unless others are named. Some run only in the listed scenarios, to save time."""


class System(NamedTuple):
    """A cache behind a router. ``version`` is that of the baseline, if the system runs it."""

    name: str
    cache: str
    router: Router
    version: str = ""

    @property
    def reads_store_events(self) -> bool:
        """Whether the router also reads the events of Mooncake's master."""
        return self.cache == "mooncake" and self.router.reads_events

    def router_command(self, nodes: Nodes, hosts: Sequence[int], port: int) -> list[str]:
        """Return the command of a router for the engines on ``hosts``, which need not all run."""
        urls = list(map(nodes.url, hosts))
        router = self.router
        if router.program == P2PKV:
            address = nodes.address(nodes.front)
            cell = cell_arguments(address, seeds_of(address, nodes.seeds)) if self.cache == P2PKV else []
            program = scaled_cli.program("router", nodes.spec.engine.dense_token_bytes, to_scale=nodes.spec.to_scale)
            command = [sys.executable, *program, "--port", str(port), "--set", "peer.port=0"]
            return [*command, *cell, *(f"--endpoint={url}" for url in urls)]
        flags = f"{router.flags} {FAST_FAILOVER} --host 127.0.0.1 --port {port} --prometheus-port {port + 1}"
        if self.reads_store_events:
            flags += " " + mooncake_events.router_flags(nodes.address(nodes.front), nodes.spec.link_gbit_s)
        if router.program == "smg":
            flags = f"launch --backend vllm --disable-tokenizer-autoload --load-monitor-interval 1 {flags}"
        if router.schedules_programs:
            config = json.dumps(program_scheduling(nodes.spec.engine), separators=(",", ":"))
            flags += f" --enable-program-scheduling --program-scheduling-config-json {config}"
        return [find_program(router.program), *flags.split(), "--log-level", "error", "--worker-urls", *urls]


def program_scheduling(engine: EngineSizes) -> dict[str, object]:
    """Return the configuration of vllm-router's program scheduling, with the exact costs of the simulated GPU."""
    return {
        "program_scheduling_enable_key": "auto",
        "global_queue": True,
        "binding_strategy": "reasoning_token_balance",
        "token_capacity_per_dp_rank": int(ADMITTED_SHARE * engine.gpu_tokens),
        "max_active_programs_per_target": PROGRAMS_MAX,
        "prefill_cost_model": {
            "intercept_seconds": pace.STEP_S,
            "linear_seconds_per_1k_tokens": 1_000 * (pace.TOKEN_S + pace.STEP_S / engine.step_tokens),
            "quadratic_seconds_per_1k_tokens_squared": 1_000**2 * pace.PAIR_S / 2,
        },
        "decode_throughput_model": {
            "fixed_step_seconds": pace.STEP_S,
            "batch_step_seconds_per_request": pace.TOKEN_S,
            "context_step_seconds_per_token": pace.CONTEXT_S + pace.PAIR_S,
        },
    }


def parse(name: str) -> System:
    """Return the system of a name.

    Raises:
        InvalidArgument: there is no such system.
    """
    unversioned, separator, version = name.removesuffix(AGAIN).partition(AT_VERSION)
    cache, _, router = unversioned.replace(ROUTED, "p2pkv+router").partition("+")
    router = router or BEST_ROUTER.get(cache, "")
    has_stray_separator = bool(separator) and (cache != P2PKV or not version)
    if cache not in CACHES or router not in ROUTERS or has_stray_separator:
        hint = f"Write CACHE or CACHE+ROUTER. Caches: {', '.join(CACHES)}. Routers: {', '.join(ROUTERS)}."
        raise InvalidArgument("unknown system", name=name, hint=hint)
    return System(name.replace("p2pkv+router", ROUTED), cache, ROUTERS[router], version)


def require_baseline(chosen: Sequence[System], baseline: Baseline | None) -> None:
    """Check that the systems name the baseline's version, and no other.

    Raises:
        InvalidArgument: they do not.
    """
    versions = {system.version for system in chosen if system.version}
    if versions and not baseline:
        raise InvalidArgument("a system with a version requires --baseline")
    if baseline and versions != {baseline.version}:
        hint = f"For example: --system {ROUTED},{ROUTED}{AT_VERSION}{baseline.version}"
        raise InvalidArgument("--system must name the version of --baseline, and no other", hint=hint)


def find_program(name: str) -> str:
    """Return the path of another project's router.

    Raises:
        ConfigError: it is not installed.
    """
    if found := shutil.which(name, path=os.pathsep.join([".venv-routers/bin", *os.get_exec_path()])):
        return str(Path(found).absolute())
    raise ConfigError(f"{name} is not installed", hint="Run `make bench-setup`.")
