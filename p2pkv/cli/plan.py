"""``p2pkv plan``: size a fleet and write its chart values (:mod:`p2pkv.plan`)."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from p2pkv.cli import output
from p2pkv.config import parse_size
from p2pkv.errors import InvalidArgument
from p2pkv.plan import advice, chart, model_config, model_sizes
from p2pkv.plan.engine_log import GpuCache, read_figure, read_log
from p2pkv.plan.fleet import Engine, Fleet, Load, Node
from p2pkv.plan.quantities import read_count, read_disks, read_size, read_speed
from p2pkv.plan.report import Report
from p2pkv.plan.sizing import make_plan

NODES_MAX: Final = 100_000
RANKS_MAX: Final = 4096
USUAL_GPUS_PER_NODE: Final = 8


def _text(metavar: str, help_: str) -> Any:
    return typer.Option(metavar=metavar, help=help_)


def _ranks(*names: str, help_: str) -> Any:
    return typer.Option(*names, min=1, max=RANKS_MAX, help=help_)


def plan(
    model: Annotated[str, typer.Argument(metavar="MODEL", help="A Hub name, a model's folder, or its config.json.")],
    *,
    nodes: Annotated[int, typer.Option(min=1, max=NODES_MAX, help="The number of nodes.")],
    memory: Annotated[str, _text("SIZE", "Each node's host memory, such as 2TB or 512Gi.")],
    sessions: Annotated[str, _text("COUNT", "The sessions to keep cached, including idle ones that will return.")],
    tokens: Annotated[str, _text("COUNT", "A session's mean length, such as 50,000 or 50k.")],
    gpus_per_node: Annotated[
        int | None, _ranks(help_="The GPUs of each node that serve the model; default: 8, except with --arm.")
    ] = None,
    tp: Annotated[
        int | None,
        _ranks(
            "--tp", "--tensor-parallel-size", help_="The tensor-parallel GPUs of each data-parallel rank; default: 1."
        ),
    ] = None,
    pp: Annotated[int, _ranks("--pp", "--pipeline-parallel-size", help_="Pipeline stages.")] = 1,
    dp: Annotated[
        int, _ranks("--dp", "--data-parallel-size", help_="Data-parallel ranks, each with its own --tp GPUs.")
    ] = 1,
    dcp: Annotated[int, _ranks("--dcp", "--decode-context-parallel-size", help_="Decode context-parallel ranks.")] = 1,
    kv_cache_dtype: Annotated[str, _text("TYPE", "auto (16 bits), bfloat16, float16, float32 or fp8.")] = "auto",
    drafter: Annotated[str, _text("MODEL", "A separate model for speculative decoding, such as EAGLE's.")] = "",
    engine: Annotated[Engine, typer.Option(case_sensitive=False, help="The inference engine.")] = Engine.VLLM,
    engine_log: Annotated[
        typer.FileBinaryRead | None,
        typer.Option(help="vLLM's startup log, or - for standard input. It has the size of the GPUs' KV cache."),
    ] = None,
    gpu_cache: Annotated[
        str,
        _text("SIZE", "In place of the log: each GPU's KV cache, such as 50GiB, or vLLM's KV cache size in tokens."),
    ] = "",
    bytes_per_token: Annotated[
        str, _text("SIZE", "A token's KV on all ranks, with latent (MLA) KV counted once.")
    ] = "",
    bytes_per_checkpoint: Annotated[str, _text("SIZE", "A checkpoint's size on all ranks, to override it.")] = "",
    reserve: Annotated[str, _text("SIZE", "Host memory to leave to the engines and the system.")] = "25%",
    disk: Annotated[
        list[str] | None, _text("PATH", "A local disk's mount point. Repeat it, or write /mnt/nvme{0..7} in quotes.")
    ] = None,
    disk_size: Annotated[str, _text("SIZE", "The size of each disk, such as 3.84TB.")] = "",
    link: Annotated[str, _text("SPEED", "Each node's network speed, such as 100Gb/s.")] = "",
    prefill_rate: Annotated[str, _text("COUNT", "The tokens that one engine prefills per second.")] = "",
    arm: Annotated[bool, typer.Option("--arm", help="The nodes have Arm CPUs.")] = False,
    values: Annotated[
        Path | None, typer.Option(help="Write the Helm chart's values to this file, or - for standard output.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
) -> None:
    """Estimate the sessions that fit with and without p2pkv, the link speed from which a fetch pays, and the arena
    and disk to configure.

    It needs no agent, engine or GPU. For a Hub name, it downloads only the configuration. Set HF_TOKEN for a
    gated model.
    """
    if disk_size and not disk:
        raise InvalidArgument("--disk-size needs --disk", hint="Name each disk's mount point, as in --disk /mnt/nvme0.")
    if arm and gpus_per_node is None:
        raise InvalidArgument("--arm needs --gpus-per-node", hint="A GB200 or GB300 node has four GPUs.")
    node = Node(
        gpus=gpus_per_node or USUAL_GPUS_PER_NODE,
        memory_bytes=_usable_memory(memory, reserve),
        disks=read_disks(disk or []),
        disk_bytes=read_size(disk_size, "--disk-size") if disk_size else None,
        link_bytes_per_s=read_speed(link, "--link") if link else None,
        is_arm=arm,
    )
    fleet = Fleet(nodes=nodes, node=node, engine=engine, tp=tp or 1, pp=pp, dp=dp, dcp=dcp)
    load = Load(
        sessions=read_count(sessions, "--sessions"),
        tokens=read_count(tokens, "--tokens"),
        prefill_tokens_per_s=read_count(prefill_rate, "--prefill-rate") if prefill_rate else None,
    )
    size_options = model_sizes.SizeOptions(
        kv_dtype=kv_cache_dtype.lower(),
        token_bytes=_given_bytes(bytes_per_token, "--bytes-per-token"),
        checkpoint_bytes=_given_bytes(bytes_per_checkpoint, "--bytes-per-checkpoint"),
        session_tokens=load.tokens,
    )
    logged = read_log(engine_log, fleet, size_options.kv_dtype) if engine_log else None
    given = read_figure(gpu_cache) if gpu_cache else None
    cache = given or logged or GpuCache()

    config = model_config.load(model)
    drafter_config = model_config.load(drafter) if drafter else None
    found = model_sizes.find(config, drafter_config, size_options, fleet, logged)
    sizes = found.sizes
    log_notes = cache.compare(sizes, fleet)

    result = make_plan(sizes, fleet, load, cache.engine_bytes(sizes, fleet))
    notes = [*found.notes, *log_notes]
    doubts = []
    if found.may_lack_checkpoints:
        doubts.append("the model is hybrid")
    if log_notes:
        doubts.append("the log's size of a token applies")
    is_tp_known = tp is not None or (logged is not None and logged.confirms_tp)
    if not is_tp_known:
        doubts.append("tensor-parallel ranks duplicate the KV")
        notes.append("The plan assumes no tensor parallelism. If your engines use it, pass --tp.")
    little_gain = advice.reasons_for_little_gain(result, fleet, load, doubts)
    report = Report(
        plan=result,
        fleet=fleet,
        sizes_from=found.source,
        little_gain=list(little_gain),
        notes=[*notes, *advice.notes(result, fleet, load)],
    )
    if values is not None:
        _write_values(values, chart.values(result, fleet))
    stream = sys.stdout if values is None else output.messages(values)
    print(report.as_json() if as_json else report.as_text(), file=stream)


def _write_values(path: Path, text: str) -> None:
    """Write the values, but replace only an earlier plan: for Helm, ``--values`` names a file to read."""
    if path == output.STDOUT:
        sys.stdout.write(text)
        return
    output.check_writable(path, "--values")
    if path.is_file():
        with path.open(errors="replace") as file:
            beginning = file.read(len(chart.HEADER))
        if beginning not in ("", chart.HEADER):
            hint = "Choose another file, and give Helm both."
            raise InvalidArgument("--values would replace a file that p2pkv plan did not write", path=path, hint=hint)
    path.write_text(text)


def _given_bytes(text: str, option: str) -> int:
    return read_size(text, option, needs_unit=False) if text else 0


def _usable_memory(memory: str, reserve: str) -> int:
    total = read_size(memory, "--memory")
    if reserve in ("0", "0%"):
        return total
    if reserve.endswith("%"):
        return total - parse_size(reserve, key="--reserve", percent_of=total)
    return max(0, total - read_size(reserve, "--reserve"))
