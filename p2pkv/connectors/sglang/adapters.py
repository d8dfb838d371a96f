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

import psutil  # type: ignore[import-untyped]  # comes with SGLang

from p2pkv.connectors.adapter_files import content_digest
from p2pkv.connectors.files.hub import hub_snapshot
from p2pkv.connectors.sglang.arguments import SUPPORTED, argument
from p2pkv.connectors.store import log
from p2pkv.connectors.weights import WEIGHT_SUFFIXES
from p2pkv.errors import ConfigError

CONFIG_FILES: Final = ("adapter_config.json", "added_tokens.json")

_suffixes: dict[str, str] = {}  # by adapter ID


def identify_adapters() -> list[tuple[str, str, str]]:
    """Make the keys of future requests depend on their adapter's content. Return the name, path and content digest of
    each adapter that could be identified. The others get keys that no other engine has.

    Raises:
        ConfigError: this SGLang derives its keys in an unknown way.
    """
    adapters: Any = argument("lora.lora_paths") or ()
    found = []
    for adapter in adapters:
        if content := _loaded_content(adapter.lora_path):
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


def _loaded_content(name: str) -> str:
    """Return the digest of the files that SGLang has loaded for an adapter, or "" if they may have changed since."""
    local = Path(name).is_dir()
    if (folder := Path(name).absolute() if local else hub_snapshot(name, "main")) is None:
        return ""
    try:
        weights = sorted(folder.glob("*.safetensors")) or sorted(
            f for f in folder.iterdir() if f.suffix in WEIGHT_SUFFIXES
        )
        files = [*weights, *filter(Path.exists, (folder / each for each in CONFIG_FILES))]
        content = content_digest(files) if weights else ""
        if local:
            watched = [*files, *(each.resolve() for each in files), folder, *filter(Path.is_symlink, folder.parents)]
        else:  # a snapshot never changes, but the branch may have moved to another one
            watched = [folder.parents[1] / "refs" / "main"] if len(list(folder.parent.iterdir())) > 1 else []
        started = psutil.Process().create_time()
        return content if all(each.lstat().st_ctime < started for each in watched) else ""
    except OSError:
        return ""


def _check_key(adapter_id: str) -> None:
    try:
        from sglang.srt.sampling.sampling_params import SamplingParams

        key = request_class()("p2pkv-check", "", array("q", [0]), SamplingParams(), lora_id=adapter_id).extra_key
    except Exception as error:  # a changed SGLang may raise any type
        key = repr(error)
    if key != adapter_id + _suffixes[adapter_id]:
        raise ConfigError(
            f"p2pkv cannot add the content of LoRA adapters to the cache keys of this SGLang: got {key}",
            hint=f"Run SGLang {SUPPORTED}, or load the adapters at run time instead of with --lora-paths.",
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
