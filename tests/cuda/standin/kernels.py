"""Replacements for the compiled PyTorch kernels that connectors launch. Like all work, they run lazily on a stream."""

import contextlib
import math

import torch

from tests.cuda import standin


def _rows(tensor, index=None):
    assert tensor[0].is_contiguous()
    return tensor.data_ptr(), tensor.stride(0) * tensor.itemsize, 0 if index is None else index.data_ptr()


def _launch(rows, destination, source):
    with torch.cuda.device(rows.device):
        row_bytes = math.prod(rows.shape[1:]) * rows.itemsize
        standin.launch_rows(torch.cuda.current_stream(), len(rows), row_bytes, destination, source)


def _index_select(tensor, dim, index):
    assert dim == 0 and index.device == tensor.device
    result = tensor.new_empty((len(index), *tensor.shape[1:]))
    _launch(result, _rows(result), _rows(tensor, index))
    return result


def _index_copy(tensor, dim, index, source):
    assert dim == 0 and index.device == source.device == tensor.device
    assert source.shape == (len(index), *tensor.shape[1:])
    _launch(source, _rows(tensor, index), _rows(source))
    return tensor


def _cat(tensors, dim=0):
    assert dim == 1
    widths = [each.shape[1] for each in tensors]
    result = tensors[0].new_empty((len(tensors[0]), sum(widths)))
    for columns, source in zip(result.split(widths, dim=1), tensors, strict=True):
        _launch(source, _rows(columns), _rows(source))
    return result


@contextlib.contextmanager
def installed():
    library = torch.library.Library("aten", "IMPL")
    for name, kernel in {"index_select": _index_select, "index_copy_": _index_copy, "cat": _cat}.items():
        library.impl(name, kernel, "CUDA", allow_override=True)
    try:
        yield
    finally:
        library._destroy()
