"""``p2pkv doctor --gpu``: validate the options and run the hardware self-test."""

from __future__ import annotations

import os
import signal
import sys
import time
from typing import Any, Final

from p2pkv.cli.checks.base import Check
from p2pkv.cli.checks.gpu import findings
from p2pkv.cli.checks.network import agent_is_listening
from p2pkv.cli.endpoint import Endpoint, plain
from p2pkv.config import Config, parse_size
from p2pkv.errors import InvalidArgument, P2PKVError
from p2pkv.paths import find_socket
from p2pkv.selftest.messages import SelfTestFailed
from p2pkv.selftest.run import Failed, Options, Peer, Results, run_self_test
from p2pkv.transport.rails import usable_ports
from p2pkv.wire.pages import RANKS_MAX

SIZE_BYTES_MAX: Final = 2 << 30


def examine_gpus(
    config: Config, *, agent: str, devices: str, host_ranks: int, size: str, hold_s: int, peer: str
) -> tuple[list[Check], Results]:
    """Run the GPU self-test, printing progress to standard error. Return the doctor check results and the raw
    measurements.

    Raises:
        P2PKVError: the options are invalid.
    """
    if devices and host_ranks:
        raise InvalidArgument("--devices and --host-ranks are mutually exclusive")
    if hold_s and peer:
        raise InvalidArgument(
            "--hold and --peer are mutually exclusive", hint="Use --hold on one node, --peer on another."
        )
    gpus, size_bytes = _indexes(devices), parse_size(size, key="--size")
    if not 0 < size_bytes <= SIZE_BYTES_MAX:
        raise InvalidArgument(f"--size must be more than 0 and at most {SIZE_BYTES_MAX >> 30}GiB", size=size)
    # Clean up on both signals, even if a shell started this in the background with SIGINT ignored.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    started = time.monotonic()

    def progress(text: str) -> None:
        print(f"[{time.monotonic() - started:5.1f} s] {text}", file=sys.stderr, flush=True)

    path = config.engine.socket or find_socket()
    socket = path if agent_is_listening(path) else ""
    try:
        if (hold_s or peer) and not socket:
            hint = "--hold and --peer need the node's agent. Start it, or set P2PKV_SOCKET."
            raise SelfTestFailed(f"no agent listens on {path}", hint=hint)
        holder = _find_peer(Endpoint(agent, config).get("/v1/nodes")["peers"], peer) if peer else None
    except P2PKVError as error:
        results = Results(failed=Failed("peer" if socket else "agent", error.problem, error.hint))
    else:
        options = Options(
            config=config,
            python=os.environ.get("P2PKV_VLLM_PYTHON") or sys.executable,
            socket=socket,
            gpus=gpus,
            host_ranks=host_ranks,
            size_bytes=size_bytes,
            hold_s=hold_s,
            peer=holder,
        )
        results = run_self_test(options, progress)
    return findings(results, rdma=bool(usable_ports())), results


def _indexes(devices: str) -> list[int]:
    words = [word.strip() for word in devices.split(",")] if devices else []
    indexes = [int(word) for word in words if word.isdecimal()]
    if len(set(indexes)) != len(words) or len(words) > RANKS_MAX:
        raise InvalidArgument("--devices takes distinct GPU indexes", devices=devices, hint="For example: 0,1")
    return indexes


def _find_peer(peers: list[dict[str, Any]], name: str) -> Peer:
    """Return the live peer with this node ID, address or host."""
    alive = [each for each in peers if each["state"] == "alive"]
    named = [each for each in alive if name in (each["node"], each["address"], each["address"].rpartition(":")[0])]
    if len(named) != 1:
        known = ", ".join(f"{each['node']} at {plain(each['address'])}" for each in (named or alive)[:8]) or "none"
        problem = f"{len(named)} live peers match {name}" if named else f"{name} is not a live peer of this node"
        raise SelfTestFailed(problem, hint=f"Use the node ID that --hold prints. Live peers: {known}.")
    return Peer(named[0]["node"], named[0]["transport"])
