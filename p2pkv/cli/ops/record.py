"""``p2pkv record``: record the requests of a node's engines as a trace for ``p2pkv sim-cache``."""

from __future__ import annotations

import gzip
import hashlib
import json
import secrets
import signal
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Annotated, Any, Final

import typer

from p2pkv.agent.http.auth import RECORD
from p2pkv.cli.durations import duration_option
from p2pkv.cli.endpoint import AgentOption, ConfigOption, Endpoint
from p2pkv.cli.output import create, messages

POLL_INTERVAL_S: Final = 1.0


def record(
    file: Annotated[
        Path,
        typer.Argument(metavar="FILE", help="Output file, or - for standard output; gzipped if the name ends in .gz."),
    ],
    for_s: Annotated[
        float | None, duration_option("--for", 1, 30 * 86_400, "Duration; default: until Ctrl-C.", optional=True)
    ] = None,
    agent: AgentOption = "",
    config: ConfigOption = None,
) -> None:
    """Record the arrival time and KV block IDs of each request from a node's engines to a trace file. Requires an API
    token.

    The trace contains no prompts. Block IDs are salted, so a reader of the trace cannot use them to confirm a guessed
    prompt.
    """
    seconds = for_s or float("inf")
    endpoint, ended = Endpoint(agent, config), threading.Event()
    for each in (signal.SIGINT, signal.SIGTERM):
        signal.signal(each, lambda *_: ended.set())
    answer = endpoint.post("/v1/record", {}, RECORD)
    until, salt, stop, written = time.monotonic() + seconds, secrets.token_bytes(16), False, 0
    with _create(file) as out:
        print(f"Recording into {file}. Press Ctrl-C to stop.", file=sys.stderr, flush=True)
        try:
            while True:
                out.writelines(line(request, salt) for request in answer["requests"])
                out.flush()
                written += len(answer["requests"])
                if not answer["more"]:
                    if stop:
                        break
                    ended.wait(min(POLL_INTERVAL_S, max(0.0, until - time.monotonic())))
                stop = ended.is_set() or time.monotonic() >= until
                answer = endpoint.post("/v1/record", {"recording": answer["recording"], "stop": stop}, RECORD)
        finally:
            left_out = f"; {answer['left_out']} more were dropped" * bool(answer["left_out"])
            print(f"{file}: {written} requests{left_out}.", file=messages(file))


def line(request: dict[str, Any], salt: bytes) -> bytes:
    """Encode a request as one line of the trace, with salted block IDs."""
    name = request["namespace"]
    ids = [hashlib.blake2b(f"{name} {key}".encode(), digest_size=8, key=salt).hexdigest() for key in request["keys"]]
    cache = hashlib.blake2b(name.encode(), digest_size=4, key=salt).hexdigest()
    return json.dumps({"timestamp": request["ms"], "hash_ids": ids, "cache": cache}).encode() + b"\n"


@contextmanager
def _create(path: Path) -> Iterator[IO[bytes] | gzip.GzipFile]:
    """Create the trace file, readable only by its owner.

    Raises:
        ConfigError: the file already exists or cannot be created.
    """
    with create(path, "trace file") as plain:
        if path.suffix != ".gz":
            yield plain
            return
        with gzip.open(plain, "wb") as packed:
            yield packed
