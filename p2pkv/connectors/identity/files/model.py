"""Combines all files that an engine has read into the identity of its model."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Final, NamedTuple

from p2pkv.connectors.identity.files import hub
from p2pkv.connectors.identity.files.content import Content, content_of
from p2pkv.connectors.identity.files.folder import UnknownFiles
from p2pkv.connectors.identity.files.known_digests import HASH_BYTES_PER_S_MIN
from p2pkv.connectors.identity.files.record import Record, bounded
from p2pkv.connectors.identity.files.source import SAFETENSORS_FORMATS, Location, Part, Source
from p2pkv.connectors.identity.format_items import digest
from p2pkv.connectors.identity.weights import WEIGHT_SUFFIXES

FILE_FORMATS: Final = (
    *SAFETENSORS_FORMATS, "mistral", "pt", "npcache", "gguf", "bitsandbytes", "sharded_state", "runai_streamer_sharded",
)  # fmt: skip
"""The load formats that are known to take the weights from the model's files."""
READ_TIMEOUT_S: Final = 300.0
"""Maximum time in seconds for reading one source, in addition to the time that its size justifies."""
SET_REVISION: Final = 'Set the p2pkv option "revision" if all replicas are known to have the same weights.'


class ModelFiles(NamedTuple):
    """All sources that an engine reads.

    Attributes:
        others: further sources by role, such as a tokenizer or a draft model.
        remote_code: whether the engine runs the models' Python files.
        code: repositories with such files that only the engine's settings name.
    """

    model: Source
    others: Mapping[str, Source] = {}
    remote_code: bool = False
    code_revision: str | None = None
    code: tuple[str, ...] = ()

    def sources(self, *, has_revision: bool = False) -> list[Source]:
        """Return the sources to record. ``has_revision`` says that the operator has named the model's weights."""
        reads_weights = not has_revision and self.model.load_format in FILE_FORMATS
        model = self.model if reads_weights else self.model._replace(part=Part.NO_WEIGHTS)
        code = [Source(name, self.code_revision, part=Part.CODE) for name in self.code if self.remote_code]
        return [model, *self.others.values(), *code]


class FilesIdentity(NamedTuple):
    """The identifier of the weights, and short digests of all other files by name, for ``Layout.engine_format``."""

    weights: str
    items: dict[str, str]


def identify(files: ModelFiles, record: Record, revision: str | None, *, is_sampled: bool = False) -> FilesIdentity:
    """Identify the files that an engine has finished loading. This reads all of their bytes, which may take minutes.

    Args:
        record: the state of the files before the engine read them.
        revision: the operator's name for the weights. If given, the model's weight files are neither read nor checked.
        is_sampled: whether samples suffice for the model's large files other than the weights.

    Raises:
        UnknownFiles: the files have changed or cannot be read, or the weights came from elsewhere.
    """
    model = files.model._replace(part=Part.NO_WEIGHTS) if revision else files.model
    if not revision:
        _require_from_files(model)
    content = _read(model, record, beside=True, is_sampled=is_sampled)
    weights = revision or content.weights or _commit_for_weights(model)
    items = _items(content.files)
    if not revision and model.load_format not in SAFETENSORS_FORMATS:
        items["load_format"] = model.load_format
    code, has_code = {*content.code, *files.code}, any(name.endswith(".py") for name in content.files)
    for role, source in files.others.items():
        other = _read_other(role, source, record, vouched=bool(revision))
        code |= other.code
        if other.weights or not other.files.items() <= content.files.items():  # a copy of the same files adds nothing
            items[role] = digest(other[:2])
    if files.remote_code and (has_code or code):
        if files.code_revision and not os.path.exists(model.name):
            code.add(model.name)
        sources = [Source(name, files.code_revision, part=Part.CODE) for name in sorted(code)]
        items["remote_code"] = digest([_read(source, record).files for source in sources])
    return FilesIdentity(weights, items)


def weight_stamps(model: Source) -> dict[str, tuple[object, ...]] | None:
    """Return a value that changes whenever a source's weights do, or None if they cannot be listed. Reads no file."""
    try:
        listing = bounded(READ_TIMEOUT_S, model, lambda it: Location(it, beside=True)).listing
    except UnknownFiles:
        return None
    stamps = {name: listing.stamps[str(file)] for name, file in listing.files.items() if name.endswith(WEIGHT_SUFFIXES)}
    return {name: (it.inode, it.detail, it.modified_ns, it.changed_ns) for name, it in stamps.items()}


def _read(source: Source, record: Record, *, beside: bool = False, is_sampled: bool = False) -> Content:
    def locate(_: Source) -> Location:
        location = Location(source, beside=beside)
        record.check(location)
        return location

    location = bounded(READ_TIMEOUT_S, source, locate)

    def read(_: Source) -> Content:
        try:
            return content_of(location, record.since_ns, is_sampled=is_sampled)
        finally:  # a change during the read is also the likely cause of an error
            locate(source)

    return bounded(READ_TIMEOUT_S + sum(location.listing.sizes.values()) / HASH_BYTES_PER_S_MIN, source, read)


def _read_other(role: str, source: Source, record: Record, *, vouched: bool) -> Content:
    """Read a further source. If it cannot be found, its name stands for it only if that is safe or ``vouched`` for."""
    from_files = source.load_format in FILE_FORMATS
    content = _read(source if from_files else source._replace(part=Part.NO_WEIGHTS), record)
    if os.path.isfile(source.name):  # its name does not matter
        return content._replace(files=dict.fromkeys(content.files.values(), ""))
    if content.weights or (content.files and source.part is not Part.ALL):
        return content
    commit = hub.pinned_commit(source.revision) if from_files else ""
    if source.part is Part.ALL and not commit and not vouched:
        raise UnknownFiles("weights_unknown", f"cannot identify the weights of {role} {source.name}. {SET_REVISION}")
    return content._replace(weights=f"{source.model_name}@{commit or source.revision}")


def _require_from_files(model: Source) -> None:
    if model.load_format not in FILE_FORMATS:
        cause = f"with load_format={model.load_format}, the weights may differ from the model's files."
        raise UnknownFiles("weights_unknown", f"{cause} {SET_REVISION}")


def _commit_for_weights(model: Source) -> str:
    """Return the Hub commit of a model whose weight files were not found."""
    if os.path.exists(model.name):
        raise UnknownFiles("weights_unknown", f"there are no weights in {model.name}. {SET_REVISION}")
    if os.path.isabs(model.name):
        raise UnknownFiles("files_changed", f"{model.name} does not exist, so the loaded model is unknown.")
    if commit := hub.pinned_commit(model.revision):
        return commit
    raise UnknownFiles(
        "weights_unknown",
        f"cannot identify the weights of {model.name!r}: {str(model.revision or 'main')!r} is not a commit, and is not "
        "in the local Hub cache. "
        'Start the engine with --revision set to a 40-digit commit, or set the p2pkv option "revision".',
    )


def _items(files: Mapping[str, str]) -> dict[str, str]:
    """Return one digest for each file or subfolder. Configuration files come first, because the rest may not fit."""
    entries: dict[str, list[tuple[str, str]]] = {}
    for name in sorted(files, key=lambda name: (not name.endswith("config.json") or "/" in name, name)):
        entries.setdefault(name.partition("/")[0], []).append((name, files[name]))
    # A dot sets the names of files apart from those of settings.
    return {(name if "." in name else f"{name}."): digest(found)[:12] for name, found in entries.items()}
