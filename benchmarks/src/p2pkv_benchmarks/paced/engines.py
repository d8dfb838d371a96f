"""Starts paced engines, each in a network namespace."""

from __future__ import annotations

import contextlib
import json
import math
import os
import signal
import socket
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from p2pkv.bench.fleet import pace
from p2pkv.bench.fleet.kv import FIRST_ID, WORDS
from p2pkv.bench.fleet.layouts import DENSE, Layout
from p2pkv.errors import ConfigError
from p2pkv.launch.child import REPLY_S, Child, LineReader, log_tail
from p2pkv.launch.procfs import group_of
from p2pkv_benchmarks.harness.baseline import Baseline
from p2pkv_benchmarks.paced import ssd
from p2pkv_benchmarks.replicas.cluster import REPLICA_S
from p2pkv_benchmarks.replicas.engine import IN_PROCESS_WORKER, engine_environment

MODEL_NAME: Final = "bench"
VARIABLES: Final = {
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "OMP_NUM_THREADS": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "PROMETHEUS_DISABLE_CREATED_SERIES": "true",
}
DRAIN_S: Final = 30
HOST_TOKEN_BYTES_MIN: Final = 256
"""The KV of one token in vLLM's smallest attention head."""
STREAM_TOKENS: Final = 64
"""Output tokens per event of a stream, after the first. Single tokens would keep the machine's CPUs busy."""


class Vllm(NamedTuple):
    """A version of vLLM. ``worker`` is the module of its paced worker."""

    name: str
    python: Path
    worker: str


NEWEST: Final = Vllm("the newest supported vLLM", Path(".venv-vllm-newest/bin/python"), "p2pkv_benchmarks.paced.worker")
OLDEST: Final = Vllm("vLLM 0.32", Path(".venv-vllm/bin/python"), "p2pkv_benchmarks.paced.old_worker")


class Launch(msgspec.Struct, frozen=True):
    """A request to the fork server. ``namespace`` names the engine's network namespace."""

    arguments: Sequence[str]
    variables: Mapping[str, str]
    namespace: str
    log: str


class EngineSizes(NamedTuple):
    """The sizes of a paced engine.

    Attributes:
        gpu_tokens: the capacity of the engine's own KV cache.
        step_tokens: the most tokens that one step computes.
        token_bytes: the KV of one token in one group, on all hosts: 256, 512, 1,024 or 2,048 bytes.
        hosts: the hosts that the engine spans. Each has one KV head, which is an equal part of every token's KV.
    """

    context_tokens: int
    gpu_tokens: int
    step_tokens: int = 2_048
    block_tokens: int = 64
    token_bytes: int = 256
    layout: Layout = DENSE
    hosts: int = 1

    @property
    def dense_token_bytes(self) -> int:
        """The size of a dense model's token that is scaled down as much as this one. Devices are scaled by it."""
        return self.token_bytes * pace.TOKEN_BYTES // self.layout.real_token_bytes

    @property
    def host_token_bytes(self) -> int:
        """One host's part of a token's KV."""
        return self.token_bytes // self.hosts

    @property
    def ranks(self) -> int:
        """The tensor-parallel size."""
        return self.hosts * self.layout.ranks_per_head

    def with_whole_heads(self) -> EngineSizes:
        """Return these sizes, with tokens that are large enough for an attention head on each host. Devices are scaled
        by the size of a token, so that changes no capacity in tokens and no transfer time.
        """
        return self._replace(token_bytes=max(self.token_bytes, self.hosts * HOST_TOKEN_BYTES_MIN))


class PacedEngine:
    """A starting or running engine, with the methods of a :class:`Child` that benchmarks need."""

    def __init__(self, name: str, server: Path, launch: Launch) -> None:
        self.name, self._log = name, Path(launch.log)
        self._log.touch()
        self._connection = socket.socket(socket.AF_UNIX)
        self._connection.settimeout(REPLY_S)
        self._connection.connect(str(server))
        self._connection.sendall(msgspec.json.encode(launch) + b"\n")
        self.pid = int(LineReader(self._connection.fileno()).read(REPLY_S, name, self.tail))

    @property
    def alive(self) -> bool:
        """Whether the API server, or the headless process of a further host, is running."""
        return group_of(self.pid) == self.pid

    def terminate(self) -> None:
        """Make the engine finish its requests and exit, without waiting for it."""
        os.kill(self.pid, signal.SIGTERM)

    def kill(self) -> None:
        """Kill all of the engine's processes."""
        with self._connection, contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)

    def tail(self) -> str:
        """Return the end of the engine's log."""
        return log_tail(self._log)


class Launcher(NamedTuple):
    """The fork server's interpreter, its socket, and the environment in which it finds other systems' packages.

    Attributes:
        baseline: the installation for systems of another version, which start their own fork server.
    """

    python: Path
    server: Path
    variables: Mapping[str, str]
    vllm: Vllm
    baseline: Baseline | None = None

    def start(self, name: str, model: Path, sizes: EngineSizes, launch: Launch) -> PacedEngine:
        """Start an engine without waiting for it. ``launch`` needs only the arguments for its address and connector."""
        gpu_bytes = sizes.gpu_tokens * sizes.host_token_bytes
        arguments = [
            "--model", model, "--served-model-name", MODEL_NAME, "--dtype", "float32", "--enforce-eager",
            "--worker-cls", f"{self.vllm.worker}.PacedWorker", "--kernel-config", '{"enable_jit_warmup": false}',
            "--max-model-len", sizes.context_tokens, "--kv-cache-memory-bytes", gpu_bytes,
            "--block-size", sizes.block_tokens, "--max-num-batched-tokens", sizes.step_tokens,
            "--stream-interval", STREAM_TOKENS, "--shutdown-timeout", DRAIN_S, "--enable-prompt-tokens-details",
            "--enable-scale-out", "--disable-uvicorn-access-log", *launch.arguments,
        ]  # fmt: skip
        if sizes.ranks > 1:
            arguments += ["--tensor-parallel-size", sizes.ranks]
        if sizes.layout.state_tokens:
            arguments += ["--mamba-block-size", sizes.block_tokens]
        return PacedEngine(name, self.server, msgspec.structs.replace(launch, arguments=list(map(str, arguments))))


def find_python(vllm: Vllm = NEWEST) -> Path:
    """Return the interpreter of a vLLM version.

    Raises:
        ConfigError: it is not installed.
    """
    if not vllm.python.exists():
        hint = "Run `make vllm-newest` in a source checkout, and run the benchmark there."
        raise ConfigError(f"paced engines need {vllm.name}", missing=vllm.python, hint=hint)
    return vllm.python.absolute()


@contextlib.contextmanager
def launcher(
    log: Path, variables: Mapping[str, str], vllm: Vllm = NEWEST, modules: Sequence[str] = ()
) -> Iterator[Launcher]:
    """Run a fork server with additional environment variables. It also imports ``modules``."""
    python = find_python(vllm)
    variables = {**engine_environment(), **IN_PROCESS_WORKER, **VARIABLES, **variables}
    del variables["PYTHONHASHSEED"]  # vllm-router expects vLLM's default seed
    log.unlink(missing_ok=True)
    with tempfile.TemporaryDirectory(prefix="p2pkv-paced-", ignore_cleanup_errors=True) as private:
        variables |= ssd.build_library(Path(private))
        server = Path(private, "fork.sock")
        command = [str(python), "-m", "p2pkv_benchmarks.paced.fork_server", str(server), vllm.worker, *modules]
        with Child("the engines' fork server", command, log, {**variables, "TMPDIR": private}) as child:
            child.wait_until(server.exists, REPLICA_S)
            yield Launcher(python, server, variables, vllm)


def write_model(directory: Path, sizes: EngineSizes) -> Path:
    """Write a one-layer Llama whose weights are zero and whose tokens are ``WORDS``, and return ``directory``."""
    kv_width = sizes.token_bytes // 8
    width = kv_width * sizes.layout.ranks_per_head
    vocabulary = [*(f"<{number}>" for number in range(FIRST_ID)), *WORDS]
    files = {
        "config.json": {
            "architectures": ["LlamaForCausalLM"], "model_type": "llama", "num_hidden_layers": 1,
            "hidden_size": width, "intermediate_size": width, "num_attention_heads": sizes.ranks,
            "num_key_value_heads": sizes.hosts, "tie_word_embeddings": True,
            "vocab_size": len(vocabulary), "max_position_embeddings": sizes.context_tokens,
            "paced_layout": msgspec.to_builtins(sizes.layout),
        },
        "tokenizer.json": {
            "version": "1.0", "added_tokens": [], "pre_tokenizer": {"type": "WhitespaceSplit"},
            "model": {"type": "WordLevel", "vocab": {word: n for n, word in enumerate(vocabulary)}, "unk_token": "<0>"},
        },
        "tokenizer_config.json": {"tokenizer_class": "PreTrainedTokenizerFast"},
    }  # fmt: skip
    directory.mkdir()
    for name, content in files.items():
        (directory / name).write_text(json.dumps(content))
    matrices = [*(f"self_attn.{each}" for each in "qo"), "mlp.gate", "mlp.up", "mlp.down"]
    shapes = {f"layers.0.{name}_proj": [width, width] for name in matrices} | {"embed_tokens": [len(vocabulary), width]}
    shapes |= {f"layers.0.self_attn.{name}_proj": [kv_width, width] for name in "kv"}
    shapes |= {name: [width] for name in ("norm", "layers.0.input_layernorm", "layers.0.post_attention_layernorm")}
    (directory / "model.safetensors").write_bytes(_zero_weights(shapes))
    return directory


def _zero_weights(shapes: Mapping[str, list[int]]) -> bytes:
    tensors, end = {}, 0
    for name, shape in shapes.items():
        start, end = end, end + 4 * math.prod(shape)
        tensors[f"model.{name}.weight"] = {"dtype": "F32", "shape": shape, "data_offsets": [start, end]}
    header = json.dumps(tensors).encode()
    header += b" " * (-len(header) % 8)
    return len(header).to_bytes(8, "little") + header + bytes(end)
