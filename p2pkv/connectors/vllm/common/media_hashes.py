"""Makes vLLM's hashes of images and other media mean the same on every replica. Runs in vLLM's front end.

vLLM hashes each item together with the path of the model, so copies of a model in different folders would share prompts
only up to the first item. The name under which they share takes its place, before any of vLLM's caches or KV events
sees the hash. For a model that vLLM loads by its Hub name, the hashes stay as they are.

A client's ``uuid`` replaces the content in a hash. Unless it is the content's SHA-256, the hash is marked, so that the
scheduler does not take it for a digest. If the front end does not run these hooks, any hash may stem from a uuid.
"""

from __future__ import annotations

import functools
import hashlib
import logging
import re
import uuid
from collections import OrderedDict
from collections.abc import Mapping
from typing import Any, Final

from p2pkv.connectors.identity.files.content import Content, content_of
from p2pkv.connectors.identity.files.folder import UnknownFiles
from p2pkv.connectors.identity.files.model import identify
from p2pkv.connectors.identity.files.record import RECORD_TIMEOUT_S, bounded
from p2pkv.connectors.identity.files.source import Location, Part, Source
from p2pkv.connectors.identity.format_items import digest
from p2pkv.connectors.vllm.common.config_fields import has_media, uses_rust_front_end
from p2pkv.connectors.vllm.common.loaded_files import model_files, record_of
from p2pkv.connectors.vllm.common.versions import RELEASE

logger = logging.getLogger("vllm.p2pkv")

MEDIA_DIGEST: Final = re.compile(r"(?:.*:)?[0-9a-f]{64,128}")
"""Matches the identifier of a media item if it is a digest of the content."""
KINDS_MAX: Final = 32
"""The number of kinds of requests whose processor is assumed to be loaded. vLLM keeps 128 processors."""
UUIDS_MAX: Final = 1 << 16
"""The number of verified uuids that a front end remembers. vLLM's processor cache holds far fewer items."""
IGNORES_FRAME_OPTIONS: Final = RELEASE < (0, 36)
"""Whether a video's hash omits the image options, although vLLM decodes a list of JPEG frames with them."""
_HOOKED: Final = "p2pkv_media_hashes"


class _MediaName:
    """The name that stands for one engine's processors in its media hashes."""

    def __init__(self, config: Any, name: str | None) -> None:
        files, self._record = model_files(config), record_of(config)
        self._source = files.model._replace(part=Part.NO_WEIGHTS)
        self._name = name or self._source.model_name
        self._loaded: set[str] | None = set()  # None once the name is private
        self._content: Content | None = None  # of the files at the first request
        parallel = config.parallel_config
        serves_others = not (parallel.data_parallel_external_lb or parallel.data_parallel_hybrid_lb)
        if serves_others and parallel.data_parallel_size_local < parallel.data_parallel_size:
            try:  # the layout of an engine on another host does not cover this host's files
                identity = identify(files._replace(others={}), self._record, "unread", is_sampled=True)
                self._name += "@" + digest(identity.items)
            except UnknownFiles as error:
                self._make_private(error)

    def for_request(self, inputs: Any) -> str:
        """Return the name. vLLM reads the processor's files again for each new modality and set of arguments."""
        kind = repr((sorted(inputs.mm_data_items), inputs.hf_processor_mm_kwargs))
        if (loaded := self._loaded) is not None and kind not in loaded:
            try:
                self._check_files()
            except UnknownFiles as error:
                self._make_private(error)
            if len(loaded) >= KINDS_MAX:
                loaded.clear()
            loaded.add(kind)
        frame_options = inputs.media_io_kwargs.get("image") if "video" in inputs.mm_data_items else None
        if IGNORES_FRAME_OPTIONS and frame_options:
            return f"{self._name}/{digest(sorted(frame_options.items()))}"
        return self._name

    def _check_files(self) -> None:
        """Raise ``UnknownFiles`` unless a processor that vLLM loads now equals those that it has loaded."""
        if self._content is None:
            self._content = self._read_content()
            self._record.check_source(self._source)  # vLLM has loaded a processor at some time since its start
            return
        try:
            self._record.check_source(self._source)
        except UnknownFiles:
            # A model store may replace files or links with equal ones, as a restarted sidecar does.
            if self._read_content() != self._content:
                raise

    def _read_content(self) -> Content:
        def read(source: Source) -> Content:
            return content_of(Location(source, beside=True), is_sampled=True)  # no processor reads a large file

        return bounded(RECORD_TIMEOUT_S, self._source, read)

    def _make_private(self, error: UnknownFiles) -> None:
        self._name, self._loaded = uuid.uuid4().hex, None
        logger.error("p2pkv: prompts are shared only up to their first media item: %s", error.detail)


_verified: OrderedDict[str, None] = OrderedDict()  # uuids, which later requests may send without the content
_names: dict[str, _MediaName | None] = {}  # by vLLM's name or path of the model; None keeps that


def hook_front_end(config: Any, options: Mapping[str, Any] | None) -> None:
    """Make this process verify an engine's uuids, and hash its media without its model's path.

    ``options`` are those of p2pkv's connector. With None, for another library's connector, the path remains.
    """
    # An encoder in another process may run without p2pkv, and must find its outputs under the same hashes.
    if has_media(config.model_config) and config.ec_transfer_config is None:
        _hook_hashes()
        name = None if options is None else _MediaName(config, str(options.get("model") or ""))
        _names[config.model_config.model] = name
        setattr(config.model_config, _HOOKED, not uses_rust_front_end())


def verifies_uuids(config: Any) -> bool:
    """Return whether a hash that matches ``MEDIA_DIGEST`` in this engine is known to be a digest of its item."""
    return not has_media(config.model_config) or getattr(config.model_config, _HOOKED, False)


def _is_content_digest(given: str, item: Any) -> bool:
    """Return whether a client's uuid is the SHA-256 of a media item's file. ``item`` is None if it was omitted."""
    if item is None:
        matches = given in _verified
    else:
        content = getattr(item[0] if isinstance(item, tuple) else item, "original_bytes", None)  # a video has metadata
        matches = content is not None and hashlib.sha256(content).hexdigest() == given
    if matches:
        _verified[given] = None
        _verified.move_to_end(given)
        if len(_verified) > UUIDS_MAX:
            _verified.popitem(last=False)
    return matches


def _mark_uuids(inputs: Any, hashes: dict[str, list[str]]) -> dict[str, list[str]]:
    """Mark the hashes that look like a digest of their item, but stem from a uuid that is none."""
    for modality, found in hashes.items():
        for at, given in enumerate((inputs.mm_uuid_items or {}).get(modality, ())):
            item = inputs.mm_data_items[modality].get_item_for_hash(at)
            if given is not None and MEDIA_DIGEST.fullmatch(found[at]) and not _is_content_digest(given, item):
                found[at] += "-uuid"
    return hashes


@functools.cache
def _hook_hashes() -> None:
    from vllm.multimodal.processing.inputs import ProcessorInputs

    get_hashes = ProcessorInputs.get_mm_hashes

    @functools.wraps(get_hashes)
    def with_name(inputs: Any, model_id: str, *arguments: Any, **named: Any) -> Any:
        if model_id not in _names:
            return get_hashes(inputs, model_id, *arguments, **named)
        name = _names[model_id]
        hashed_name = model_id if name is None else name.for_request(inputs)
        return _mark_uuids(inputs, get_hashes(inputs, hashed_name, *arguments, **named))

    ProcessorInputs.get_mm_hashes = with_name
