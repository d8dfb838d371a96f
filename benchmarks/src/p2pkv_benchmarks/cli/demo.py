"""``p2pkv demo``: share a prompt prefix between vLLM replicas on one machine."""

from __future__ import annotations

import signal
import sys
import time
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from p2pkv.bench.fleet.names import Connector
from p2pkv_benchmarks.replicas.cluster import Cluster


def demo(
    replicas: Annotated[int, typer.Option(min=2, max=8, help="Number of vLLM replicas, each with an agent.")] = 2,
    prompts: Annotated[int, typer.Option(min=1, max=64, help="Number of prompts, each with its own prefix.")] = 1,
    prompt_tokens: Annotated[int, typer.Option(help="Length of each prefix in tokens.")] = 4096,
    transport: Annotated[str, typer.Option(help="Transport for block data: auto, tcp or nixl.")] = "auto",
    connector: Annotated[
        Connector, typer.Option(help="pages: P2PKVConnector. tier: P2PKVOffloadingConnector.")
    ] = Connector.PAGES,
    model: Annotated[Path, typer.Option(help="Model directory. If it has no model, a small one is generated.")] = Path(
        ".cache/demo-model"
    ),
    scale_out: Annotated[
        bool, typer.Option("--scale-out", help="Finally add a node and warm it up before its first request.")
    ] = False,
    keep: Annotated[bool, typer.Option(help="Keep the cluster running afterwards, until Ctrl-C.")] = False,
    json_: Annotated[bool, typer.Option("--json", help="Print one JSON object instead of the table.")] = False,
) -> None:
    """Demonstrate KV cache sharing between two vLLM replicas. Compares TTFT and output when replica A computes a
    prompt, when replica B fetches the prompt's KV cache from A, and when B recomputes the prompt.

    Requires vLLM. If vLLM is installed in another environment, set P2PKV_VLLM_PYTHON to that environment's interpreter.

    Exits with 1 if a check fails, and with 2 if a process does not start.
    """
    from p2pkv_benchmarks.demo.conclusion import conclusion
    from p2pkv_benchmarks.demo.report import DemoReport, table
    from p2pkv_benchmarks.demo.run import run_demo, wait_for_interrupt

    started = time.monotonic()
    # Clean up on both signals, even if a shell started this in the background with SIGINT ignored.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)

    def progress(text: str) -> None:
        print(f"[{time.monotonic() - started:5.1f} s] {text}", file=sys.stderr, flush=True)

    def show(outcome: DemoReport) -> None:
        if json_:
            print(msgspec.json.encode({**msgspec.to_builtins(outcome), "ok": outcome.ok}).decode(), flush=True)
        else:
            print(f"\n{table(outcome)}\n\n{conclusion(outcome)}", flush=True)

    def show_and_wait(cluster: Cluster, outcome: DemoReport) -> None:
        show(outcome)
        wait_for_interrupt(cluster, progress)

    outcome = run_demo(
        replicas=replicas,
        prompts=prompts,
        prompt_tokens=prompt_tokens,
        transport=transport,
        model_dir=model,
        progress=progress,
        connector=connector,
        scale_out=scale_out,
        keep=show_and_wait if keep else None,
    )
    if not keep:
        show(outcome)
    if not outcome.ok:
        raise typer.Exit(1)
