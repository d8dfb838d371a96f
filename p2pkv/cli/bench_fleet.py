"""``p2pkv bench fleet``: chooses the systems to compare, which run either on this machine or at the user's URLs."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from p2pkv.bench.fleet import deployment, measure
from p2pkv.bench.fleet.aiperf import Frontend
from p2pkv.bench.fleet.results import ALONE
from p2pkv.bench.fleet.run import RunningSystem, Starter, parse_engines
from p2pkv.bench.fleet.systems import SYSTEMS
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.bench.harness.progress import Progress
from p2pkv.errors import InvalidArgument
from p2pkv.launch.engine import Connector, find_vllm_python
from p2pkv.launch.model import make_model

MODEL = Path(".cache/fleet-model")


def users_systems(engines: Sequence[str], model: str) -> dict[str, Starter]:
    """Return the systems that ``--engines`` names, after checking that all of them respond."""
    starters: dict[str, Starter] = {}
    for name, urls in parse_engines(engines).items():
        key = os.environ.get("OPENAI_API_KEY", "").strip()
        frontend = Frontend(urls, measure.served_model(urls, model, key), key)
        starters[name] = functools.partial(_already_running, frontend)
    return starters


@contextlib.contextmanager
def _already_running(frontend: Frontend) -> Iterator[RunningSystem]:
    yield RunningSystem(frontend, frontend)


def local_systems(
    names: Sequence[str], shape: Shape, out: Path, *, replicas: int, connector: Connector, changes: bool
) -> dict[str, Starter]:
    """Return the named systems, or all, after checking that they can run on this machine."""
    if unknown := [name for name in names if name not in SYSTEMS]:
        raise InvalidArgument("unknown system", name=unknown[0], hint=f"Choose from {', '.join(SYSTEMS)}.")
    chosen, python = [name for name in SYSTEMS if name in names or not names], find_vllm_python()
    for name in chosen:
        deployment.require_installed(name, python)
    model = make_model(python, MODEL.absolute(), Progress().say, deployment.MODEL_ARGUMENTS)
    hardware = deployment.Hardware(python, model, replicas, connector)

    @contextlib.contextmanager
    def start(name: str) -> Iterator[RunningSystem]:
        deploy = functools.partial(deployment.deployed, name, hardware, shape)
        with deploy(out / name / "logs") as fleet:
            changing = deploy if changes and name != ALONE else None
            yield RunningSystem(fleet.frontend(), fleet.engines(), fleet.cpu_seconds, changing, fleet.computed_tokens)

    return {name: functools.partial(start, name) for name in chosen}
