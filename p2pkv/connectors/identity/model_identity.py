"""Identifies the model, weights and settings that produced a KV cache.

Most engines' cache keys hash only the tokens, so the keys alone cannot distinguish models.
"""

from __future__ import annotations

import functools
import uuid
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Any, NamedTuple

from p2pkv.connectors.identity.files.background import start_identifying, then
from p2pkv.connectors.identity.files.folder import UnknownFiles
from p2pkv.connectors.identity.files.model import ModelFiles, identify
from p2pkv.connectors.identity.files.record import Record
from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.link.notice import SharingNotice
from p2pkv.connectors.link.options import StoreOptions
from p2pkv.connectors.link.store import Completion
from p2pkv.types import PRIVATE_PREFIX


class ModelIdentity(NamedTuple):
    """The fields of a KV cache layout that identify the model, and the ``completion`` of the layout's ``Store``.

    The completion is None unless the weights are still being hashed.
    """

    fields: dict[str, Any]
    completion: Future[Completion] | None = None


def identity_from_files(
    options: StoreOptions, engine: str, files: ModelFiles, format_of: Callable[[Mapping[str, str]], str]
) -> ModelIdentity:
    """Identify the model of an engine that has read ``files`` since its process started. If they identify nothing,
    report that under the name ``engine``, and return an identity that no other engine has.

    ``format_of`` returns the layout's ``engine_format``, given the items for the files.
    """
    record = Record.at_process_start()

    def start() -> Future[Any]:
        return start_identifying(files, options.revision, lambda: identify(files, record, options.revision))

    return build_identity(options, engine, files.model.model_name, start, format_of)


_notice = functools.cache(SharingNotice)  # the loaded model stays unknown for as long as the process lives


def build_identity(
    options: StoreOptions,
    engine: str,
    name: str,
    start: Callable[[], Future[Any]],
    format_of: Callable[[Mapping[str, str]], str],
) -> ModelIdentity:
    """Build an identity from the weights' identifier and the format's items, which ``start`` begins to determine."""
    names = {"model": options.model or name, "tenant": options.tenant}

    def fields_of(identity: tuple[str, dict[str, str]]) -> dict[str, Any]:
        weights, items = identity
        return names | {"revision": weights, "engine_format": format_of(items)}

    try:
        with checking("files_unknown"):
            fields = then(start(), fields_of)
            if fields.done():
                return ModelIdentity(fields.result())
    except (UnknownFiles, CheckFailed) as failure:
        return private_identity(options, engine, name, failure)
    _notice(options.socket, engine).postpone_until(fields)
    completion: Future[Completion] = then(fields, lambda final: lambda layout: layout.replace(**final))
    return ModelIdentity(names | {"revision": PRIVATE_PREFIX}, completion)


def private_identity(
    options: StoreOptions, engine: str, name: str, failure: UnknownFiles | CheckFailed
) -> ModelIdentity:
    """Report why an engine does not share, and return an identity that no other engine has."""
    _notice(options.socket, engine).disable(failure.check, failure.detail)
    revision = PRIVATE_PREFIX + uuid.uuid4().hex
    return ModelIdentity({"model": options.model or name, "revision": revision, "tenant": options.tenant})
