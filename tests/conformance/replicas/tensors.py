import functools
import tempfile
import time
from pathlib import Path
from unittest.mock import patch

import torch
from safetensors.torch import save_file

from p2pkv.connectors.identity.files.record import Record

_folder = tempfile.TemporaryDirectory(prefix="p2pkv-models-")
MODELS = Path(_folder.name)


@functools.cache
def model_folder(model, revision):
    """Write a model directory. Revisions differ only in one weight."""
    (folder := MODELS / revision / model).mkdir(parents=True)
    (folder / "config.json").write_text("{}")
    save_file({"norm": tensor_of((model + revision).encode())}, folder / "model.safetensors")
    return str(folder)


def process_starts(at_ns=None):
    """Return a context in which this process seems to have started now, or at ``at_ns``, as a new engine's would."""
    return patch.object(Record, "at_process_start", lambda: Record(at_ns or time.time_ns(), {}))


def tensor_of(block, dtype=torch.uint8):
    return torch.frombuffer(bytearray(block), dtype=dtype)


def bytes_of(*tensors):
    return b"".join(each.contiguous().view(torch.uint8).numpy().tobytes() for each in tensors)


def fill(block, *tensors):
    for tensor, part in zip(tensors, tensor_of(block, tensors[0].dtype).chunk(len(tensors)), strict=True):
        tensor.copy_(part.view(tensor.shape))
