"""The threads on which the linker copies KV pages."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch

from p2pkv.connectors.gpu.cuda_runtime import enter_device, side_stream


class CopyThread(ThreadPoolExecutor):
    """A background thread that copies KV pages between the engine's GPU and host memory, using a dedicated
    CUDA stream.
    """

    def __init__(self, name: str, device: torch.device) -> None:
        super().__init__(1, thread_name_prefix=name, initializer=self._enter)
        self._device = device
        self._stream: Any = None

    def _enter(self) -> None:
        if self._device.type == "cpu":
            return
        module = torch.get_device_module(self._device)
        if self._device.type == "cuda":
            enter_device(self._device.index)
            self._stream = side_stream()
        else:
            module.set_device(self._device)
            self._stream = module.Stream()
        module.set_stream(self._stream)

    def synchronize(self) -> None:
        """Wait for all copies enqueued on this thread's CUDA stream to complete."""
        if self._stream is not None:
            self._stream.synchronize()

    @contextlib.contextmanager
    def copying_after(self, events: list[Any]) -> Iterator[None]:
        """Context manager that waits for the given CUDA events on entry, and synchronizes the copy stream on exit.

        Must be used on the background copy thread.
        """
        with torch.inference_mode():
            for event in events if self._stream is not None else ():
                event.synchronize()
            try:
                yield
            finally:
                self.synchronize()
