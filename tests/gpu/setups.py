"""The agents and engines of the GPU tests. Each engine takes a minute to start, so several have two purposes."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.gpu.engines import Engine, p2pkv_options
from benchmarks.gpu.models import MODELS, Config, write_model
from p2pkv.launch.agent import LocalAgent, agent_arguments, agent_command
from tests.cluster import switched_agent

CACHE_NAME = "random"
BLOCK_TOKENS = 64
LOOKUP_DEADLINE_MS = 20_000
"""The engines compete for the cores while they start, and a late lookup would be a miss."""
ENVIRONMENT = {
    # torch.compile and Triton choose kernels by timing them, so two replicas could round differently.
    "VLLM_USE_BREAKABLE_CUDAGRAPH": "1",
    "VLLM_TRITON_FORCE_FIRST_CONFIG": "1",
    "OMP_NUM_THREADS": "1",
    "PYTHONFAULTHANDLER": "1",
}


class SwitchedAgent(LocalAgent):
    """An agent whose memory is short exactly when ``switched_agent.set_short`` says so."""

    def _start(self) -> None:
        arguments = self.command[len(agent_command(self.socket, [])) :]
        self.command = agent_command(self.socket, arguments, switched_agent.PROGRAM)
        super()._start()


@dataclass(frozen=True, eq=False)
class Node:
    """The description of an agent. The tests of one cell run one after another."""

    name: str
    cell: str
    arena_gib: int = 2
    transport: str = "tcp"

    def start(self, directory: Path, logs: Path, seeds: list[str]) -> LocalAgent:
        arguments = agent_arguments(capacity=f"{self.arena_gib}GiB", transport=self.transport, seeds=seeds)
        return SwitchedAgent(f"agent {self.name}", directory, arguments, logs=logs)


@dataclass(frozen=True, eq=False)
class Replica:
    """The description of an engine."""

    name: str
    node: Node
    model: Config
    options: tuple[str, ...] = ()
    env: Mapping[str, str] = field(default_factory=dict)
    kv_gib: float = 1
    drafter: Config | None = None

    def start(self, directory: Path, logs: Path, agent: LocalAgent) -> Engine:
        options = ["--async-scheduling", "--max-num-batched-tokens", "2048", *self.options]
        options += p2pkv_options(model=CACHE_NAME, cost_aware=False, lookup_deadline_ms=LOOKUP_DEADLINE_MS)
        if self.drafter:
            options += ["--speculative-config", json.dumps(_eagle(write_model(self.drafter, directory)))]
        env = ENVIRONMENT | dict(self.env)
        return Engine(
            self.name, self.model, directory, options, kv_gib=self.kv_gib, max_tokens=8192, agent=agent, env=env,
            logs=logs,
        )  # fmt: skip


def _eagle(folder: Path) -> dict[str, object]:
    # A random drafter's tokens would all be rejected, which would hide its KV. These settings accept them all.
    acceptance = {"rejection_sample_method": "synthetic", "synthetic_acceptance_rates": [1.0, 1.0, 1.0]}
    return {"method": "eagle", "model": str(folder), "num_speculative_tokens": 3, **acceptance}


def _alone(name: str, model: Config, *options: str, **fields) -> Replica:
    return Replica(name, Node(name, cell=name), model, options, kv_gib=2, **fields)


def _with_layers(name: str, count: int, **changes: object) -> Config:
    """Return a model with only its first layers."""
    config = dict(MODELS[name], num_hidden_layers=count, **changes)
    if "layer_types" in config:
        config["layer_types"] = config["layer_types"][:count]
    return config


_DENSE = _with_layers("small", 4)  # 16 KiB of KV per token
_BLOCKS = ("--block-size", str(BLOCK_TOKENS))

_HOME = Node("home", cell="tcp", arena_gib=8)  # large, so that its registration overlaps with requests
FIRST = Replica("first", _HOME, _DENSE, _BLOCKS)
SECOND = Replica("second", _HOME, _DENSE, _BLOCKS)
REMOTE = Replica("remote", Node("remote", cell="tcp"), _DENSE, _BLOCKS)

NIXL_SOURCE = Replica("nixl-source", Node("nixl-source", cell="nixl", transport="nixl"), _DENSE, _BLOCKS)
NIXL_TARGET = Replica("nixl-target", Node("nixl-target", cell="nixl", transport="nixl"), _DENSE, _BLOCKS)

WINDOWED_FP8 = _alone("windowed-fp8", _with_layers("window", 6), "--kv-cache-dtype", "fp8", "--block-size", "16")
RECURRENT = _alone("recurrent", _with_layers("state", 4, mlp_only_layers=[0, 1, 2]), "--gdn-prefill-backend", "triton")
LATENT = _alone("latent", _with_layers("latent", 4, first_k_dense_replace=4))
DRAFTER = _alone("drafter", _DENSE, drafter=_with_layers("small", 1))
SCALES_EXPANDABLE = _alone(
    "scales-expandable",
    _DENSE,
    *("--attention-backend", "TRITON_ATTN", "--kv-cache-dtype", "fp8_per_token_head"),
    env={"PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True"},
)
SLEEPER = _alone("sleeper", _DENSE, "--enable-sleep-mode")

DOCTOR = Node("doctor", cell="doctor")
