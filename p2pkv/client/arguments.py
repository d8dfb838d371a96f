"""Validates the arguments of client calls and converts them to the types used in protocol messages.

If a client sends a malformed message, the agent closes the connection and all of the client's in-flight jobs fail. The
client therefore rejects invalid arguments before sending, with an error that names the argument and the fix.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from p2pkv.errors import InvalidArgument
from p2pkv.types import BLOCK_HASH_BYTES_MAX, BLOCK_HASH_BYTES_MIN, MASK64, Layout
from p2pkv.wire.engine_types import PrefillRate
from p2pkv.wire.limits import KEYS_MAX, NAME_CHARS_MAX, REPLICAS_MAX

U32_MAX: Final = 0xFFFFFFFF
UNKNOWN_PACE: Final = PrefillRate()
_NOT_LISTS: Final = (str, bytes, bytearray, memoryview)
_PACE_NAMES: Final = tuple(f"pace.{name}" for name in PrefillRate._fields)


def block_keys(keys: Iterable[Any], others: Sequence[Any] | None = None, of: str = "buffers") -> list[bytes]:
    """Validate KV block hashes and return them as a list of ``bytes`` objects.

    ``others`` is an optional list of buffers or slot indexes that accompanies the hashes. It must have one entry per
    hash.
    """
    found = _as_list(keys, "keys", "Pass a list, [key] for one.")
    if others is not None and _count(others, of) != len(found):
        raise InvalidArgument(f"the number of {of} must equal the number of keys: {len(others)} for {len(found)} keys")
    if len(found) > KEYS_MAX:
        raise InvalidArgument("too many keys in one call", keys=len(found), limit=KEYS_MAX)
    for i, key in enumerate(found):
        if type(key) is not bytes:
            found[i] = key = _key(key, i)
        if not BLOCK_HASH_BYTES_MIN <= len(key) <= BLOCK_HASH_BYTES_MAX:
            raise InvalidArgument(f"keys[{i}] is not 8 to 64 bytes long", bytes=len(key))
    return found


def preceding_keys(before: Iterable[Any]) -> list[bytes]:
    """Validate the hashes that precede a call's blocks in their prompt, and return the last ``KEYS_MAX`` of them."""
    return block_keys(_as_list(before, "before", "Pass a list, [key] for one.")[-KEYS_MAX:])


def _key(key: Any, i: int) -> bytes:
    if isinstance(key, str):
        raise InvalidArgument(f"keys[{i}] is text, not bytes", hint="Convert a hexdigest() with bytes.fromhex(key).")
    try:
        return memoryview(key).tobytes()
    except TypeError:
        hint = "Convert an integer with key.to_bytes(8, 'big')." if isinstance(key, int) else ""
        raise InvalidArgument(f"keys[{i}] is not bytes", type=type(key).__name__, hint=hint) from None


def _as_list(values: Iterable[Any], name: str, hint: str) -> list[Any]:
    if not isinstance(values, _NOT_LISTS):
        try:
            return list(values)
        except TypeError:
            pass
    raise InvalidArgument(f"{name} is not a list", type=type(values).__name__, hint=hint)


def _count(values: Sequence[Any], name: str) -> int:
    try:
        return len(values)
    except TypeError:
        raise InvalidArgument(f"{name} is not a list", type=type(values).__name__) from None


def whole(value: Any, name: str, most: int = U32_MAX) -> int:
    """Convert any integer-like value to an int, and check that it is between 0 and ``most``."""
    try:
        number = int(value.__index__())
    except (AttributeError, TypeError):
        raise InvalidArgument(f"{name} is not an integer", value=repr(value)[:80]) from None
    if not 0 <= number <= most:
        raise InvalidArgument(f"{name} is not within 0..{most}", value=number)
    return number


def slots_of(slots: Iterable[Any]) -> list[int]:
    """Validate a list of slot indexes into a shared-memory region, and return it as a list of ints."""
    found = _as_list(slots, "slots", "Pass a list, [slot] for one.")
    for i, slot in enumerate(found):
        if type(slot) is not int or not 0 <= slot <= U32_MAX:
            found[i] = whole(slot, f"slots[{i}]")
    return found


def milliseconds(value: Any, name: str = "deadline_ms") -> int:
    """Validate a duration in milliseconds, at most 2**32 - 1 (seven weeks), and round it down to an int."""
    try:
        if 0 <= value <= U32_MAX:
            return int(value)
    except (TypeError, ValueError):
        pass
    raise InvalidArgument(
        f"{name} is not a valid duration",
        value=repr(value)[:80],
        limit=U32_MAX,
        hint="Pass a non-negative number of milliseconds.",
    )


def lease_id_of(lease_id: Any) -> str:
    """Validate the ID of a retention lease."""
    if not isinstance(lease_id, str) or not 0 < len(lease_id) <= NAME_CHARS_MAX:
        raise InvalidArgument(f"lease_id is not text of 1 to {NAME_CHARS_MAX} characters", value=repr(lease_id)[:80])
    try:
        lease_id.encode()
    except UnicodeEncodeError:
        raise InvalidArgument("lease_id is not valid Unicode") from None
    return lease_id


def ttl_ms_of(ttl_s: Any) -> int:
    """Convert a positive number of seconds to milliseconds, at least 1 and at most 2**32 - 1."""
    if isinstance(ttl_s, bool) or not isinstance(ttl_s, int | float) or not ttl_s > 0:
        raise InvalidArgument("ttl_s is not a positive number of seconds", value=repr(ttl_s)[:80])
    return max(1, round(min(ttl_s * 1000, U32_MAX)))


def clamped_ms(value: Any) -> int:
    """Convert a duration in milliseconds to an int, clamping it to the range 0 to 2**32 - 1."""
    try:
        return int(min(max(0, value), U32_MAX))
    except (TypeError, ValueError):
        return milliseconds(value)


def pace_of(pace: PrefillRate) -> PrefillRate:
    """Validate an engine's prefill rate."""
    if pace is UNKNOWN_PACE:
        return pace
    if not isinstance(pace, tuple) or len(pace) != len(PrefillRate._fields):
        raise InvalidArgument("pace is not a prefill rate tuple", value=repr(pace)[:80])
    return PrefillRate(*map(whole, pace, _PACE_NAMES))


def node_numbers(nodes: Iterable[Any]) -> list[int]:
    """Convert hexadecimal node IDs, as returned by :meth:`Cache.match`, to ints."""
    found = [_node(node) for node in _as_list(nodes, "nodes", "Pass a list, [node] for one.")]
    if len(found) > REPLICAS_MAX:
        hint = "Split the nodes over several calls."
        raise InvalidArgument("too many nodes in one call", nodes=len(found), limit=REPLICAS_MAX, hint=hint)
    return found


def _node(node: Any) -> int:
    try:
        number = int(node, 16)
    except (TypeError, ValueError):
        number = -1
    if not 0 <= number <= MASK64:
        raise InvalidArgument("not a node id", node=node, hint="Pass 16 hexadecimal digits, as match() returns them.")
    return number


def layout_of(layout: Any) -> Layout:
    """Check that the argument is a valid :class:`Layout`, and return it."""
    if not isinstance(layout, Layout):
        hint = "Pass a p2pkv.client.Layout(model=..., revision=..., ...)."
        raise InvalidArgument("layout is not a Layout", type=type(layout).__name__, hint=hint)
    if problems := layout.problems():
        raise InvalidArgument("invalid layout: " + "; ".join(problems))
    return layout


def buffer_of(buffer: Any, name: str, length: int, *, writable: bool) -> memoryview:
    """Return a memoryview of a contiguous buffer or torch CPU tensor, which must be exactly ``length`` bytes."""
    try:
        view = memoryview(buffer)
    except (TypeError, ValueError, BufferError):
        view = memoryview(_tensor_bytes(buffer, name))
    if view.nbytes != length:
        raise InvalidArgument(f"{name} does not match the block size", bytes=view.nbytes, block=length)
    if not view.c_contiguous:
        raise InvalidArgument(f"{name} is not contiguous", hint="Pass x.contiguous() and copy it back.")
    if writable and view.readonly:
        raise InvalidArgument(f"{name} is read-only, so a block cannot be read into it")
    return view


def _tensor_bytes(tensor: Any, name: str) -> Any:
    """Return a zero-copy byte view of a torch CPU tensor, or of an array whose dtype the buffer protocol does not
    support, such as bfloat16.
    """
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
