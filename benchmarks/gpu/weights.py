"""Random weights with which wrong KV changes an answer. vLLM's own dummy weights are too small for that.

vLLM imports this module in each worker, before it loads the model, because it is named in ``--worker-extension-cls``.
"""

from __future__ import annotations

import zlib
from typing import Any, Final

import torch
from vllm.model_executor.model_loader import register_model_loader
from vllm.model_executor.model_loader.dummy_loader import DummyModelLoader

SLOW_DECAY: Final = -8.0
"""The logarithm of a recurrent layer's decay rate. Its state then depends on tokens far back."""


class Extension:
    """An empty worker extension, which makes vLLM import this module."""


@register_model_loader("dummy")
class StrongDummyLoader(DummyModelLoader):
    """A loader whose matrices preserve the variance of their input. A tensor's values depend only on its name."""

    def load_weights(self, model: torch.nn.Module, model_config: Any) -> None:
        """Fill the model's tensors. Quantized ones keep vLLM's dummy values."""
        super().load_weights(model, model_config)
        for name, tensor in model.state_dict().items():
            is_unquantized = tensor.is_floating_point() and tensor.element_size() > 1
            if tensor.is_meta or not is_unquantized:
                continue
            if name.endswith("A_log"):
                tensor.fill_(SLOW_DECAY)
            elif name.endswith("bias"):
                tensor.zero_()
            elif tensor.dim() < 2:
                tensor.fill_(1.0)
            else:
                generator = torch.Generator(tensor.device).manual_seed(zlib.crc32(name.encode()))
                tensor.normal_(std=tensor.shape[-1] ** -0.5, generator=generator)
