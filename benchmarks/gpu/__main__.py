"""Measure p2pkv beside plain vLLM and its offloading connectors on one GPU. benchmarks/README.md has the method."""

from __future__ import annotations

import argparse
import gc
import itertools
import math
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from benchmarks.gpu import hits, sessions, steps, throughput
from benchmarks.gpu.engines import ROOT, has_gpu, vllm_python
from benchmarks.gpu.group import SYSTEMS, Group, Run
from benchmarks.gpu.rows import P2PKV, PLAIN, AnyResult, Copies, Result, SlowCopies, targets
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import make_report, write_tables
from p2pkv.launch.child import Child

GPU_TOKENS: Final = 114_688
COPIES_S: Final = 300
LOADING_PARTS: Final = ("hits", "busy", "decoding")
SHARED_PARTS: Final = (*LOADING_PARTS, "throughput", "registration")
"""The parts that share their engines, in the order in which they run."""
PARTS: Final = ("copies", *SHARED_PARTS, "sessions", "steps")


def parse_arguments() -> argparse.Namespace:
    """Return the command line's options."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.gpu", description=__doc__)
    add = parser.add_argument
    add("--models", nargs="+", choices=["dense", "rank", "small", "tiny"], default=["dense", "rank"])
    add("--pages", nargs="+", type=int, default=[16, 64], metavar="TOKENS", help="vLLM's --block-size (default: 16 64)")
    add("--parts", nargs="+", choices=PARTS, default=PARTS)
    add(
        "--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS, help="lazy runs only in sessions, and plain not there"
    )
    add("--longest", type=int, choices=list(hits.REPEATS), default=max(hits.REPEATS), help="the longest hit's tokens")
    add("--rounds", type=int, default=3, help="the counted rounds of throughput (default: 3)")
    add("--quick", action="store_true", help="rehearse with a sixteenth of the tokens, and the first model in steps")
    add("--out", type=Path, default=Path("results/gpu"), help="the folder to whose rows.jsonl each row is appended")
    add("--logs", type=Path, help="the folder for the engines' logs and metrics (default: OUT/logs)")
    add("--report", nargs="+", type=Path, metavar="ROWS", help="measure nothing, and report these rows.jsonl files")
    add("--json", action="store_true", help="print the report as JSON")
    arguments = parser.parse_args()
    if arguments.rounds < 1:
        parser.error("--rounds must be at least 1")
    return arguments


def run_part(group: Group, name: str, measure: Callable[[], None]) -> None:
    """Run a part, and record the engines' metrics and p2pkv's slow copies after it."""

    def count_slow_copies() -> float:
        if P2PKV in group.engines:
            with group.guard(P2PKV):
                return hits.slow_copies(group.engines[P2PKV])
        return math.nan

    group.begin(name)
    gc.collect()
    slow_before = count_slow_copies()
    with group.guard("benchmark"):
        measure()
    slow = count_slow_copies() - slow_before
    if slow > 0:
        group.add(SlowCopies, P2PKV, name, copies=int(slow))
    group.save_metrics()


def run_shared_parts(group: Group, systems: Sequence[str], parts: Sequence[str]) -> None:
    """Start a group's engines, and run the parts that share them."""
    prompt = hits.LongPrompt(group)

    def measure_hits() -> None:
        copy_bytes_per_s = math.nan
        with group.guard(copier.name):
            copy_bytes_per_s = float(copier.ask("measure"))
        prompt.measure_hits(copy_bytes_per_s)

    measures = {
        "hits": measure_hits,
        "busy": prompt.measure_busy,
        "decoding": prompt.measure_decoding,
        "throughput": lambda: throughput.measure(group),
        "registration": lambda: hits.measure_registration(group),
    }
    if "hits" in parts:
        command = [vllm_python(), "-P", str(Path(__file__).with_name("copy_rate.py"))]
        copier = group.enter_context(Child("the contiguous copy", command, log=None))
    group.start(systems, group.run.scaled(GPU_TOKENS))
    if any(part in LOADING_PARTS for part in parts):
        run_part(group, "fill", prompt.fill)
    for part in parts:
        run_part(group, part, measures[part])


def run_copies(run: Run) -> None:
    """Measure the copies in a process of their own, whose CUDA context then leaves the GPU."""
    command = ["timeout", str(COPIES_S), vllm_python(), "-m", "benchmarks.gpu.copies"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        for line in process.stdout:
            run.add_row(msgspec.json.decode(line, type=Copies))
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)


def run_all(run: Run, arguments: argparse.Namespace) -> None:
    """Run the selected parts for each model and page size. Each group of engines has the GPU to itself."""
    shared_parts = [part for part in SHARED_PARTS if part in arguments.parts]
    eager_systems = [system for system in arguments.systems if system != "lazy"]
    caches = [system for system in arguments.systems if system != PLAIN]
    if "copies" in arguments.parts and has_gpu():
        run_copies(run)
    for model, page in itertools.product(arguments.models, arguments.pages):
        if shared_parts and eager_systems:
            with Group(run, model, page) as group:
                run_shared_parts(group, eager_systems, shared_parts)
        if "sessions" in arguments.parts and caches:
            with Group(run, model, page) as group:
                group.start(caches, run.scaled(sessions.GPU_TOKENS), keeps_answers=True)
                run_part(group, "sessions", lambda: sessions.measure(group))
    if "steps" in arguments.parts:
        model = arguments.models[0] if run.is_quick else steps.MODEL
        with Group(run, model, arguments.pages[-1]) as group:
            group.start([PLAIN], run.scaled(steps.GPU_TOKENS), ["--max-num-batched-tokens", str(steps.STEP_TOKENS)])
            run_part(group, "steps", lambda: steps.measure(group))


def measure(arguments: argparse.Namespace) -> list[Result]:
    """Run the benchmark, and return its rows. Each is written at once, so that an interrupted run keeps them."""
    rows: list[Result] = []
    progress = Progress()
    began_s = time.monotonic()
    logs = arguments.logs or arguments.out / "logs"
    for folder in arguments.out, logs:
        folder.mkdir(parents=True, exist_ok=True)

    def say(text: str) -> None:
        progress.say(f"[{time.monotonic() - began_s:3.0f} s] {text}")

    def add_row(row: Result) -> None:
        rows.append(row)
        with (arguments.out / "rows.jsonl").open("ab") as file:
            file.write(msgspec.json.encode(row) + b"\n")
        say(" ".join(str(value) for value in msgspec.to_builtins(row).values()))

    gc.disable()  # a collection would look like a gap in decoding, so it runs between the parts
    with tempfile.TemporaryDirectory(prefix="p2pkv-gpu-") as directory:
        run = Run(Path(directory), logs, arguments.quick, arguments.rounds, arguments.longest, add_row, say)
        run_all(run, arguments)
    return rows


def read_rows(paths: Sequence[Path]) -> list[Result]:
    """Return the rows of earlier runs. Of several rows for one case and system, the last one counts."""
    decoder = msgspec.json.Decoder(AnyResult)
    rows = [row for path in paths for row in decoder.decode_lines(path.read_bytes())]
    return list({(type(row), row.model, row.page, row.system, row.case): row for row in rows}.values())


def main() -> int:
    """Print the report. Return 1 if the run is invalid; a missed performance target is no error."""
    arguments = parse_arguments()
    rows = read_rows(arguments.report) if arguments.report else measure(arguments)
    report = make_report("gpu", rows, targets(rows), quick=arguments.quick)
    if not arguments.report:
        (arguments.out / "report.json").write_text(report.to_json() + "\n")
    if arguments.json:
        print(report.to_json())
    else:
        write_tables(report, sys.stdout)
    is_valid = all(target.ok for target in report.claims if target.goal is None)
    return 0 if is_valid else 1


if __name__ == "__main__":
    sys.exit(main())
