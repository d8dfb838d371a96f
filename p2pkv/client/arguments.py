"""What callers pass, made into what messages carry.

An agent gives up whoever sends it anything else, with all its jobs. So a wrong argument ends here, with an error that
names it and what to pass instead.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from p2pkv.errors import InvalidArgument
from p2pkv.types import BLOCK_HASH_BYTES_MAX, BLOCK_HASH_BYTES_MIN, MASK64, Layout
from p2pkv.wire.engine_types import Pace
from p2pkv.wire.limits import KEYS_MAX, REPLICAS_MAX

U32_MAX: Final = 0xFFFFFFFF
UNKNOWN_PACE: Final = Pace()
_NO_LISTS: Final = (str, bytes, bytearray, memoryview)
_PACE_NAMES: Final = tuple(f"pace.{name}" for name in Pace._fields)


def block_keys(keys: Iterable[Any], others: Sequence[Any] | None = None, of: str = "buffers") -> list[bytes]:
    """Block hashes as a list of bytes; there have to be as many ``others``."""
    found = _listed(keys, "keys", "Pass a list, [key] for one.")
    if others is not None and _count(others, of) != len(found):
        raise InvalidArgument(f"as many {of} as keys are needed: {len(others)} for {len(found)} keys")
    if len(found) > KEYS_MAX:
        raise InvalidArgument("too many keys in one call", keys=len(found), limit=KEYS_MAX)
    for i, key in enumerate(found):
        if type(key) is not bytes:
            found[i] = key = _key(key, i)
        if not BLOCK_HASH_BYTES_MIN <= len(key) <= BLOCK_HASH_BYTES_MAX:
            raise InvalidArgument(f"keys[{i}] is not 8 to 64 bytes long", bytes=len(key))
    return found


def _key(key: Any, i: int) -> bytes:
    if isinstance(key, str):
        raise InvalidArgument(f"keys[{i}] is text, not bytes", hint="Of a hexdigest() pass bytes.fromhex(key).")
    try:
        return memoryview(key).tobytes()
    except TypeError:
        hint = "Of a number pass key.to_bytes(8, 'big')." if isinstance(key, int) else ""
        raise InvalidArgument(f"keys[{i}] is not bytes", type=type(key).__name__, hint=hint) from None


def _listed(values: Iterable[Any], name: str, hint: str) -> list[Any]:
    if not isinstance(values, _NO_LISTS):
        try:
            return list(values)
        except TypeError:
            pass
    raise InvalidArgument(f"{name} is no list", type=type(values).__name__, hint=hint)


def _count(values: Sequence[Any], name: str) -> int:
    try:
        return len(values)
    except TypeError:
        raise InvalidArgument(f"{name} is no list", type=type(values).__name__) from None


def whole(value: Any, name: str, most: int = U32_MAX) -> int:
    """A whole number from 0 to ``most``, of whatever type."""
    try:
        number = int(value.__index__())
    except (AttributeError, TypeError):
        raise InvalidArgument(f"{name} is no whole number", value=repr(value)[:80]) from None
    if not 0 <= number <= most:
        raise InvalidArgument(f"{name} is not within 0..{most}", value=number)
    return number


def slots_of(slots: Iterable[Any]) -> list[int]:
    """Numbers of a region's slots."""
    found = _listed(slots, "slots", "Pass a list, [slot] for one.")
    for i, slot in enumerate(found):
        if type(slot) is not int or not 0 <= slot <= U32_MAX:
            found[i] = whole(slot, f"slots[{i}]")
    return found


def milliseconds(value: Any, name: str = "deadline_ms") -> int:
    """A time, rounded down; at most seven weeks."""
    try:
        if 0 <= value <= U32_MAX:
            return int(value)
    except (TypeError, ValueError):
        pass
    raise InvalidArgument(f"{name} is not a time", value=repr(value)[:80], limit=U32_MAX, hint="Milliseconds, from 0.")


def clamped_ms(value: Any) -> int:
    """A time, as :func:`milliseconds`; what is outside of the bounds counts as the nearest that is not."""
    try:
        return int(min(max(0, value), U32_MAX))
    except (TypeError, ValueError):
        return milliseconds(value)


def pace_of(pace: Pace) -> Pace:
    """What computing takes an engine."""
    if pace is UNKNOWN_PACE:
        return pace
    if not isinstance(pace, tuple) or len(pace) != len(Pace._fields):
        raise InvalidArgument("pace is no Pace", value=repr(pace)[:80])
    return Pace(*map(whole, pace, _PACE_NAMES))


def node_numbers(nodes: Iterable[Any]) -> list[int]:
    """Ids of nodes, as :meth:`Cache.match` names them."""
    found = [_node(node) for node in _listed(nodes, "nodes", "Pass a list, [node] for one.")]
    if len(found) > REPLICAS_MAX:
        hint = "Call it for some at a time."
        raise InvalidArgument("too many nodes in one call", nodes=len(found), limit=REPLICAS_MAX, hint=hint)
    return found


def _node(node: Any) -> int:
    try:
        number = int(node, 16)
    except (TypeError, ValueError):
        number = -1
    if not 0 <= number <= MASK64:
        raise InvalidArgument("not a node id", node=node, hint="They are 16 hexadecimal digits, as match() names them.")
    return number


def layout_of(layout: Any) -> Layout:
    """A layout that can be."""
    if not isinstance(layout, Layout):
        hint = "Pass a p2pkv.client.Layout(model=..., revision=..., ...)."
        raise InvalidArgument("layout is no Layout", type=type(layout).__name__, hint=hint)
    if problems := layout.problems():
        raise InvalidArgument("the layout is impossible: " + "; ".join(problems))
    return layout


def buffer_of(buffer: Any, name: str, length: int, *, writable: bool) -> memoryview:
    """Any contiguous buffer of ``length`` bytes, whatever its items; torch CPU tensors too."""
    try:
        view = memoryview(buffer)
    except (TypeError, ValueError, BufferError):
        view = memoryview(_tensor_bytes(buffer, name))
    if view.nbytes != length:
        raise InvalidArgument(f"{name} is not as long as a block", bytes=view.nbytes, block=length)
    if not view.c_contiguous:
        raise InvalidArgument(f"{name} is not contiguous", hint="Pass x.contiguous() and copy it back.")
    if writable and view.readonly:
        raise InvalidArgument(f"{name} is read-only, and is to be read into")
    return view


def _tensor_bytes(tensor: Any, name: str) -> Any:
    """The memory of a torch CPU tensor, or of an array whose items have no name in C (bfloat16), without copying it."""
    if hasattr(tensor, "view") and hasattr(tensor, "dtype") and not hasattr(tensor, "data_ptr"):
        try:
            return tensor.view("u1")
        except (TypeError, ValueError):
            raise InvalidArgument(f"{name} is not contiguous", hint="Pass numpy.ascontiguousarray(x).") from None
    if not hasattr(tensor, "data_ptr"):
        raise InvalidArgument(f"{name} is not a buffer", type=type(tensor).__name__)
    if tensor.device.type != "cpu":
        raise InvalidArgument(f"{name} is a tensor that is not in host memory", device=tensor.device)
    if not tensor.is_contiguous():
        raise InvalidArgument(f"{name} is not contiguous", hint="Pass x.contiguous() and copy it back.")
    import ctypes

    size = tensor.numel() * tensor.element_size()
    return (ctypes.c_char * size).from_address(tensor.data_ptr())
