"""Runs vLLM's ``SimpleCPUOffloadConnector`` on the simulated GPU. Only its CUDA calls are replaced."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
from vllm.v1.simple_kv_offload import worker

from p2pkv_benchmarks.paced.host_link import HostLink
from p2pkv_benchmarks.paced.runner import Event


class _CopyBackend:
    """A replacement of vLLM's ``DmaCopyBackend``. It copies at once, and reports the end when the link would."""

    def __init__(self, link: HostLink, record_event: Callable[[], Event]) -> None:
        self._link = link
        self._record_event = record_event

    def init(self, gpu_caches: Mapping[str, Any], cpu_caches: Mapping[str, Any], *_streams: Any) -> None:
        (layer,) = gpu_caches
        self._gpu = gpu_caches[layer].numpy()
        self._host = cpu_caches[layer].numpy()

    def launch_copy(
        self,
        sources: list[int],
        destinations: list[int],
        *,
        is_store: bool,
        event_idx: int,
        events_list: list[tuple[int, Event]],
        wait_event: object = None,
    ) -> None:
        size_bytes = len(sources) * self._gpu[0].nbytes
        starts_at = self._record_event().at if wait_event else time.monotonic()
        if is_store:
            self._host[destinations] = self._gpu[sources]
            ends_at = self._link.to_host.enqueue(size_bytes, starts_at)
        else:
            self._gpu[destinations] = self._host[sources]
            ends_at = self._link.to_gpu.enqueue(size_bytes, starts_at)
        events_list.append((event_idx, Event(ends_at)))

    def shutdown(self) -> None:
        pass


class _Stream(SimpleNamespace):
    @staticmethod
    def priority_range() -> tuple[int, int]:
        return 0, 0


class _Torch:
    """PyTorch as the connector's worker sees it. Streams and events do nothing, because the backend orders copies."""

    cuda = SimpleNamespace(Stream=_Stream, current_stream=_Stream)
    Event = staticmethod(lambda: SimpleNamespace(record=lambda _stream: None))

    def __getattr__(self, name: str) -> Any:
        return getattr(torch, name)


def attach(link: HostLink, record_event: Callable[[], Event]) -> None:
    """Make the connector copy over ``link``. ``record_event`` returns the end of the steps launched so far."""
    patch.object(worker, "torch", _Torch()).start()
    patch.object(worker, "DmaCopyBackend", lambda: _CopyBackend(link, record_event)).start()
