"""Sends workloads with AIPerf, and reads its record of each request. One process runs all phases, because AIPerf takes
many seconds to start.
"""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import xxhash

from p2pkv.bench.fleet.workloads import Phase, Shape, prompts
from p2pkv.errors import ConfigError
from p2pkv.launch.child import Child, ProcessFailed

REQUEST_S: Final = 600.0
POLLS_PER_CPU_S: Final = 100
"""How often AIPerf checks for a free slot, per second and CPU. Without a rate, it busy-waits on a whole core."""
UNUSED_TOKENIZER: Final = {
    "tokenizer.json": {
        "version": "1.0",
        "added_tokens": [],
        "model": {"type": "WordLevel", "vocab": {"a": 0}, "unk_token": "a"},
    },
    "tokenizer_config.json": {"tokenizer_class": "PreTrainedTokenizerFast"},
}
"""AIPerf requires a tokenizer, although the prompts are token IDs and the engines count the tokens."""
POLL_S: Final = 0.2
STALL_S: Final = 2 * REQUEST_S
"""Time without a completed request after which a replay fails."""


class Frontend(NamedTuple):
    """Where requests go. They alternate between the ``urls``."""

    urls: Sequence[str]
    model: str
    api_key: str = ""


class Record(msgspec.Struct, frozen=True, array_like=True):
    """One request's result. Times are seconds since the epoch.

    Attributes:
        number: the request's position among all phases.
        ttft_s: None if the request failed.
        output: a hash of the generated text, or "" if it is unknown.
    """

    number: int
    sent_at: float
    ended_at: float
    ttft_s: float | None
    prompt_tokens: int
    cached_tokens: int
    output: str = ""


def find_aiperf() -> Path:
    """Return the ``aiperf`` program from ``make bench-fleet``'s environment, or from ``PATH``.

    Raises:
        ConfigError: it is not installed.
    """
    found = shutil.which("aiperf", path=os.pathsep.join([".venv-aiperf/bin", *os.get_exec_path()]))
    if found is None:
        hint = "Run `make aiperf`, or put aiperf 0.13 on PATH: it needs an environment of its own."
        raise ConfigError("AIPerf is not installed", hint=hint)
    return Path(found).absolute()


class Replay:
    """A running AIPerf process, as a context manager. ``directory`` receives its input, log and exports."""

    def __init__(self, frontend: Frontend, phases: Sequence[Phase], shape: Shape, directory: Path) -> None:
        self._directory = directory = directory.absolute()
        shutil.rmtree(directory, ignore_errors=True)
        (directory / "tokenizer").mkdir(parents=True)
        for name, content in UNUSED_TOKENIZER.items():
            (directory / "tokenizer" / name).write_text(json.dumps(content))
        _write_requests(directory / "requests.jsonl", phases, shape, frontend.model)
        (directory / "config.json").write_text(json.dumps(_config(frontend, phases, directory), indent=1))
        self.records: list[Record] = []
        self.first_error = ""
        self._read_bytes, self._output_tokens = 0, shape.output_tokens
        command = [str(find_aiperf()), "profile", "--config", str(directory / "config.json")]
        variables = {
            "AIPERF_RECORD_EXPORT_BATCH_SIZE": "4",
            "BENCH_API_KEY": frontend.api_key,
            "HF_HUB_OFFLINE": "",  # offline, AIPerf rejects a tokenizer's path
            "TRANSFORMERS_OFFLINE": "",
            "HF_HUB_DISABLE_TELEMETRY": "1",
        }
        self._child = Child("AIPerf", command, directory / "log", variables)

    def __enter__(self) -> Replay:
        return self

    def __exit__(self, *_: object) -> None:
        self._child.kill()
        for name in ("requests.jsonl", "inputs.json"):  # large, and reproducible from the seed
            (self._directory / name).unlink(missing_ok=True)

    def poll(self) -> bool:
        """Read new records, and return whether AIPerf is still running.

        Raises:
            ProcessFailed: AIPerf has failed.
        """
        running, path = self._child.alive, self._directory / "profile_export.jsonl"
        if path.exists():
            with path.open("rb") as file:
                file.seek(self._read_bytes)
                lines, newline, _ = file.read().rpartition(b"\n")
            self._read_bytes += len(lines) + len(newline)
            for line in map(json.loads, lines.splitlines()):
                record, error = parse_record(line, self._output_tokens)
                self.records.append(record)
                self.first_error = self.first_error or error
        if not running and self._child.wait(0):
            raise ProcessFailed(f"AIPerf failed:\n{self.first_error or self._child.tail()}")
        return running

    def follow(self, until: Callable[[], bool]) -> bool:
        """Read records until ``until`` returns True. Return False if the replay ends first.

        Raises:
            ProcessFailed: AIPerf failed or stalled.
        """
        count, counted_at = 0, time.monotonic()
        while True:
            running = self.poll()
            if until():
                return True
            if not running:
                return False
            if len(self.records) > count:
                count, counted_at = len(self.records), time.monotonic()
            elif time.monotonic() - counted_at > STALL_S:
                raise ProcessFailed(f"AIPerf has not completed a request for {STALL_S:g} s")
            time.sleep(POLL_S)

    def with_outputs(self) -> list[Record]:
        """Return the records of a completed replay in the workload's order, each with the hash of its output."""
        outputs = {
            int(each["conversation_id"]): xxhash.xxh3_64_hexdigest(json.dumps(each["response_text"]).encode())
            for each in json.loads((self._directory / "outputs.json").read_bytes())["data"]
        }
        ordered = sorted(self.records, key=lambda record: record.number)
        return [msgspec.structs.replace(each, output=outputs.get(each.number, "")) for each in ordered]


def request_body(model: str, prompt: Sequence[int], output_tokens: int) -> dict[str, object]:
    """Return the body of a completion request whose output is deterministic and of a fixed length."""
    return {"model": model, "prompt": prompt, "max_tokens": output_tokens, "temperature": 0, "ignore_eos": True}


def _write_requests(path: Path, phases: Sequence[Phase], shape: Shape, model: str) -> None:
    streamed = {"stream": True, "stream_options": {"include_usage": True}}
    with path.open("wb") as file:
        for number, prompt in enumerate(prompt for phase in phases for prompt in prompts(phase, shape)):
            payload = request_body(model, prompt, shape.output_tokens) | streamed
            file.write(msgspec.json.encode({"session_id": str(number), "payload": payload}) + b"\n")


def _config(frontend: Frontend, phases: Sequence[Phase], directory: Path) -> dict[str, object]:
    cpus = len(os.sched_getaffinity(0))
    endpoint = {"urls": frontend.urls, "type": "completions", "streaming": True, "timeout": REQUEST_S}
    benchmark = {
        "model": "bench",  # each payload names the real model
        "endpoint": endpoint
        | {"useServerTokenCount": True}
        | ({"apiKey": "${BENCH_API_KEY}"} if frontend.api_key else {}),
        "tokenizer": {"name": str(directory / "tokenizer")},
        "dataset": {
            "type": "file",
            "path": str(directory / "requests.jsonl"),
            "format": "mooncake_trace",
            "sampling": "sequential",
        },
        "phases": [
            {
                "name": f"phase{number}",
                "kind": "profiling",
                "type": "constant",
                "rate": POLLS_PER_CPU_S * cpus,
                "concurrency": min(phase.concurrency, len(phase.chains)),
                "requests": len(phase.chains),
            }
            for number, phase in enumerate(phases)
        ],
        "artifacts": {"dir": str(directory), "records": ["jsonl"], "exportOutputsJson": True},
        "runtime": {"ui": "none", "workers": max(1, cpus // 8), "recordProcessors": 1},
        "gpuTelemetry": {"enabled": False},
        "serverMetrics": {"enabled": False},
    }
    return {"schemaVersion": "2.0", "benchmark": benchmark}


def parse_record(line: dict[str, Any], output_tokens: int) -> tuple[Record, str]:
    """Return a line of AIPerf's export as a record, and the reason if the request failed.

    AIPerf counts a stream as a success once it has any text, even if it breaks off or ends with an error event.
    """
    metadata, metrics = line["metadata"], {name: each["value"] for name, each in (line.get("metrics") or {}).items()}
    error = (line["error"].get("message") or "unknown error") if line.get("error") else ""
    if not error and (tokens := int(metrics.get("usage_completion_tokens", 0))) < output_tokens:
        error = f"a stream ended with a usage of {tokens} of {output_tokens} output tokens"
    ttft_ms = None if error else metrics.get("time_to_first_token")
    record = Record(
        number=int(metadata["conversation_id"]),
        sent_at=metadata["request_start_ns"] / 1e9,
        ended_at=metadata["request_end_ns"] / 1e9,
        ttft_s=None if ttft_ms is None else ttft_ms / 1e3,
        prompt_tokens=int(metrics.get("usage_prompt_tokens", 0)),
        cached_tokens=int(metrics.get("usage_prompt_cache_read_tokens", 0)),
    )
    return record, error
