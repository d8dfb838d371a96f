"""Starts the replicas of one system, and their stores."""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
import tempfile
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from p2pkv.errors import IntegrityError, P2PKVError, Unavailable
from p2pkv.launch.agent import LocalAgent
from p2pkv.launch.child import Child, ProcessFailed, log_tail
from p2pkv_benchmarks.baselines.child import START_TIMEOUT_S, free_port
from p2pkv_benchmarks.harness.agents import fleet
from p2pkv_benchmarks.harness.child import start_module
from p2pkv_benchmarks.harness.hosts import Host
from p2pkv_benchmarks.sglang.cases import PoolLayout, Prefill, Sizes, Store, System

PYTHON: Final = Path(".venv-vllm/bin/python")
SGLANG_PACKAGES: Final = (Path(".venv-sglang"), Path(".venv-engines"))
MOONCAKE_PACKAGES: Final = Path(".venv-mooncake")
MOONCAKE_VARIABLES: Final = {"MC_LOG_LEVEL": "ERROR", "MC_TCP_ENABLE_CONNECTION_POOL": "1", "MC_STORE_MEMCPY": "1"}
"""Mooncake reuses its connections, and copies from a replica's own segment without the network."""
MOONCAKE_EVICTION: Final = {"eviction_high_watermark_ratio": "0.95", "eviction_ratio": "0.03"}
"""Mooncake keeps more sessions with these than with its defaults, or with a higher watermark."""
STORE_TIMEOUT_S: Final = 30.0


class Unsupported(P2PKVError):
    """Raised when a connector cannot describe a layout."""


class ForkServer:
    """The process that forks the replicas, and the environment in which it runs."""

    def __init__(self, directory: Path, packages: Sequence[Path]) -> None:
        paths = [*(str(each.absolute()) for each in packages), os.environ.get("PYTHONPATH")]
        self.variables = {"PYTHONPATH": os.pathsep.join(filter(None, paths)), **MOONCAKE_VARIABLES}
        self.directory = directory
        self.model_path = directory / "model"
        self.model_path.mkdir()
        (self.model_path / "config.json").write_text("{}")
        self._log = directory / "replicas.log"
        self._log.touch()
        python = str(PYTHON.absolute())
        self.child = start_module("sglang.fork_server", str(self._log), env=self.variables, python=python)

    def call(self, replica: str, method: str, *arguments: object) -> Any:
        """Call a replica's method, and return its result.

        Raises:
            ProcessFailed: the call failed or timed out.
        """
        self.child.send(msgspec.json.encode([replica, method, arguments]).decode())
        return self.reply()

    def reply(self) -> Any:
        """Wait for the next reply. The first one says that SGLang is imported."""
        try:
            error, result = msgspec.json.decode(self.child.line(START_TIMEOUT_S))
        except ProcessFailed as failure:
            raise ProcessFailed(f"SGLang exited or did not respond:\n{log_tail(self._log)}") from failure
        if error:
            raise ProcessFailed(f"an SGLang replica failed:\n{log_tail(self._log)}\n{error}")
        return result


@contextlib.contextmanager
def fork_server(systems: Sequence[System]) -> Iterator[ForkServer]:
    """Yield a fork server that has imported SGLang.

    Raises:
        Unavailable: SGLang is not installed, or Mooncake is needed and not installed.
    """
    needs_mooncake = not all(system.is_p2pkv for system in systems)
    packages = [*SGLANG_PACKAGES, MOONCAKE_PACKAGES] if needs_mooncake else [*SGLANG_PACKAGES]
    for path in (PYTHON, *packages):
        if not path.exists():
            hint = "Run `make bench-sglang` in a source checkout."
            raise Unavailable("the SGLang benchmark's environment is not installed", missing=path, hint=hint)
    with tempfile.TemporaryDirectory(prefix="p2pkv-bench-") as directory:
        server = ForkServer(Path(directory), packages)
        with server.child:
            server.reply()
            yield server


class Deployment(contextlib.ExitStack):
    """One replica per host, named by its position in ``hosts``. Closing the deployment stops all its processes."""

    def __init__(self, server: ForkServer, system: System, hosts: Sequence[Host]) -> None:
        super().__init__()
        self._server = server
        self._system = system
        self._hosts = hosts
        self._agents: list[LocalAgent] = []
        self._started = 0
        self._token = secrets.token_hex(32)

    def __exit__(self, *exception: Any) -> bool:
        # After a failure, the fork server may owe a reply. The run ends then, and kills the replicas with the server.
        if exception[0] in (None, Unsupported):
            for replica in range(self._started):
                self._server.call(str(replica), "stop")
        return bool(super().__exit__(*exception))

    def start_replicas(self, layout: PoolLayout, device_tokens: int) -> Sizes:
        """Start the replicas without their connectors, and return the sizes of each."""
        for replica, host in enumerate(self._hosts):
            arguments = (host.namespace, self._system, layout, device_tokens, str(self._server.model_path))
            sizes = self._server.call(str(replica), "start", *arguments)
            self._started += 1
        return msgspec.convert(sizes, Sizes)

    def attach_stores(self, store_bytes: int, mooncake_lease_ms: int) -> None:
        """Start the stores, and connect the replicas. What the first replica stores stays on its host.

        Raises:
            Unsupported: the connector cannot describe the layout.
        """
        if self._system.is_p2pkv:
            stores = self._start_agents(store_bytes)
        else:
            master = self._start_master(mooncake_lease_ms)
            # Mooncake spreads objects over all segments, and a reader keeps no copy, so only the first host has one.
            stores = [Store(master, host.address, 0 if at else store_bytes) for at, host in enumerate(self._hosts)]
        for replica, store in enumerate(stores):
            reason = self._server.call(str(replica), "attach", store)
            if reason:
                raise Unsupported(reason)

    def _start_agents(self, store_bytes: int) -> list[Store]:
        agents = self.enter_context(fleet())
        tokens = self._server.directory / "tokens"
        tokens.touch(0o600)
        tokens.write_text(f"operator bench {self._token}\n")
        for at, host in enumerate(self._hosts):
            agent = agents.start(
                f"agent {at}",
                capacity_bytes=store_bytes,
                transport="tcp",
                settings={"http.tokens": str(tokens)},
                host=host.address,
                prefix=host.prefix,
            )
            self._agents.append(agent)
        return [Store(agent.socket) for agent in self._agents]

    def _start_master(self, lease_ms: int) -> str:
        host = self._hosts[0]
        with host.sockets():
            port = free_port(host.address)
            metrics_port = free_port(host.address)
        command = [
            *host.prefix, str(PYTHON.absolute()), "-m", "mooncake.cli", f"-rpc_address={host.address}",
            f"-rpc_port={port}", f"-metrics_host={host.address}", f"-metrics_port={metrics_port}",
            f"-default_kv_lease_ttl={lease_ms}", *(f"-{name}={value}" for name, value in MOONCAKE_EVICTION.items()),
        ]  # fmt: skip
        log = self._server.directory / "master.log"
        master = Child("mooncake_master", command, log, self._server.variables, may_be_stopped=True)
        self.callback(master.kill)

        def is_listening() -> bool:
            with host.sockets(), socket.socket() as probe:
                return probe.connect_ex((host.address, port)) == 0

        master.wait_until(is_listening, STORE_TIMEOUT_S)
        return f"{host.address}:{port}"

    def prefill(self, replica: int, session: int, tokens: int, *, computes: bool) -> Prefill:
        """Send a request to a replica. See :meth:`p2pkv_benchmarks.sglang.replica.Replica.prefill`.

        Raises:
            IntegrityError: the replica loaded wrong KV.
        """
        prefill = msgspec.convert(self._server.call(str(replica), "prefill", session, tokens, computes), Prefill)
        if not prefill.is_correct:
            raise IntegrityError("an SGLang replica loaded wrong KV", system=self._system, session=session)
        return prefill

    def flush_replicas(self) -> None:
        """Empty the replicas' device pools and host pools."""
        for replica in range(self._started):
            self._server.call(str(replica), "flush")

    def clear_stores(self) -> None:
        """Remove all KV from the stores."""
        if not self._system.is_p2pkv:
            self._server.call("0", "clear_mooncake")
        for agent, host in zip(self._agents, self._hosts, strict=False):
            headers = {"Content-Type": "application/json", "Authorization": f"Bearer {self._token}"}
            request = urllib.request.Request(f"{agent.http}/v1/evict", b'{"everything": true}', headers)
            with host.sockets():
                urllib.request.urlopen(request, timeout=STORE_TIMEOUT_S).close()
