"""Adds the content of SGLang's LoRA adapters to their cache keys.

SGLang appends an adapter's ID to each request's ``extra_key``, from which its storage keys are derived. An adapter that
is loaded at run time has a random ID. The IDs of those in ``--lora-paths`` depend only on the name and the path, so
this module appends a digest of the files to them.
"""

from __future__ import annotations

import functools
import importlib
import uuid
from array import array
from pathlib import Path
from typing import Any, Final

from p2pkv import file_checks
from p2pkv.connectors.identity.adapter_files import content_digest
from p2pkv.connectors.identity.files.folder import UnknownFiles
from p2pkv.connectors.identity.files.hub import hub_snapshot
from p2pkv.connectors.identity.files.record import Record
from p2pkv.connectors.identity.weights import WEIGHT_SUFFIXES
from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.connectors.link.store import log
from p2pkv.connectors.sglang.arguments import SUPPORTED, Arguments
from p2pkv.connectors.sglang.loaded_files import adapter_source

CONFIG_FILES: Final = ("adapter_config.json", "added_tokens.json")

_suffixes: dict[str, str] = {}  # by adapter ID


def identify_adapters(arguments: Arguments, record: Record) -> list[tuple[str, str, str]]:
    """Make the keys of future requests depend on their adapter's content. Return the name, path and content digest of
    each adapter that could be identified. The others get keys that no other engine has.

    Raises:
        CheckFailed: this SGLang derives its keys in an unknown way.
    """
    found = []
    for adapter in arguments["lora_paths"] or ():
        content = _loaded_content(adapter.lora_path, record)
        if content:
            found.append((adapter.lora_name, adapter.lora_path, content))
        else:
            log.warning(
                "p2pkv: blocks of the LoRA adapter %r are not shared: its files cannot be read, or have changed since "
                "SGLang started",
                adapter.lora_name,
            )
        _suffixes[adapter.lora_id] = content or uuid.uuid4().hex
        _check_key(adapter.lora_id)
    return found


def _loaded_content(name: str, record: Record) -> str:
    """Return the digest of the files that SGLang has loaded for an adapter, or "" if they may have changed since."""
    try:
        folder = Path(name).absolute() if file_checks.is_dir(Path(name)) else hub_snapshot(name, "main")
        if folder is None:
            return ""
        weights = sorted(folder.glob("*.safetensors"))
        if not weights:
            weights = sorted(file for file in folder.iterdir() if file.suffix in WEIGHT_SUFFIXES)
        configurations = [folder / file for file in CONFIG_FILES if file_checks.exists(folder / file)]
        content = content_digest(weights + configurations) if weights else ""
        record.check_source(adapter_source(name))
    except (OSError, UnknownFiles):
        return ""
    return content


def _check_key(adapter_id: str) -> None:
    try:
        from sglang.srt.sampling.sampling_params import SamplingParams

        key = request_class()("p2pkv-check", "", array("q", [0]), SamplingParams(), lora_id=adapter_id).extra_key
    except Exception as error:  # a changed SGLang may raise any type
        key = repr(error)
    if key != adapter_id + _suffixes[adapter_id]:
        raise CheckFailed(
            "adapter_keys",
            f"p2pkv cannot add the content of LoRA adapters to the cache keys of this SGLang: got {key}. "
            f"Run SGLang {SUPPORTED}, or load the adapters at run time instead of with --lora-paths.",
        )


@functools.cache
def request_class() -> Any:
    """Patch and return the class of SGLang's requests. The keys themselves are partly computed in Rust."""
    try:
        kind = importlib.import_module("sglang.srt.managers.req").Req
    except ModuleNotFoundError:  # before SGLang 1.0
        kind = importlib.import_module("sglang.srt.managers.schedule_batch").Req
    initialize = kind.__init__

    @functools.wraps(initialize)
    def with_content(request: Any, *arguments: Any, **named: Any) -> None:
        initialize(request, *arguments, **named)
        if suffix := _suffixes.get(request.lora_id):
            request.extra_key += suffix

    kind.__init__ = with_content
    return kind
