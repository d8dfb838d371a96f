"""Encrypts and authenticates gossip datagrams with the cell's shared key, and rejects replayed datagrams. This module
performs no I/O; the caller sends and receives the datagrams, which have this format:

    offset  size  field
    0       1     version of this format
    1       1     flags (none defined yet; receivers ignore unknown flags)
    2       4     id of the shared key
    6       8     sender's node id
    14      4     sender's epoch
    18      8     instance: a random number generated at every start of the node
    26      8     counter: increases with every datagram of this (node, epoch, instance), and is never reused
    34      n     payload, encrypted with AES-256-GCM; the preceding 34 bytes are the associated data
    34 + n  16    authentication tag

Fields are little-endian. A datagram is encrypted once for all its recipients. The AES key is derived with HKDF-SHA256
(RFC 5869) from the shared key, the cell's name and (node, epoch, instance), and the nonce is the counter. No two
datagrams therefore share a key and nonce, even if a copied state directory gives two processes the same node id and
epoch.

Cell members are trusted: any holder of the shared key can impersonate any node. Outsiders cannot read, modify, forge or
replay datagrams, but they can drop datagrams or send garbage. Each garbage datagram costs the receiver at most one key
derivation, and key derivations are rate-limited.
"""

from __future__ import annotations

import enum
import itertools
import struct
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from p2pkv.gossip._gossip import ReplayWindow
from p2pkv.gossip.auth.keyring import Key, Keyring

VERSION: Final = 1
HEADER: Final = struct.Struct("<BBIQIQQ")
TAG_BYTES: Final = 16
FRAME_BYTES_MAX: Final = 1_400
"""Maximum size of an encrypted gossip datagram in bytes, chosen to fit common MTUs, including those of tunnels."""
SENDERS_MAX: Final = 8_192
"""Maximum number of senders whose cipher and replay window are cached. This is twice the maximum number of nodes in a
cell. The least recently seen senders are evicted first.
"""
NEW_SENDERS_PER_S: Final = 2_000.0
"""Maximum number of datagrams per second to process from unknown senders, each of which costs a key derivation. The
limit is high enough for all nodes of a cell to start at once.
"""

_NONCE: Final = struct.Struct("<4xQ")
_PREFIX_BYTES: Final = HEADER.size - 8
_SALT: Final = b"p2pkv frame 1"


class Incarnation(NamedTuple):
    """The identity of one run of a node's process: the node id, the epoch (which increases at every start) and a random
    instance number.
    """

    node: int
    epoch: int
    instance: int


def cipher(key: Key, cell: str, incarnation: Incarnation) -> AESGCM:
    """Derive the AES-GCM cipher for a sender's datagrams from the shared key, the cell name and the sender's
    incarnation (node id, epoch and instance).
    """
    info = struct.pack("<QIQ", *incarnation) + cell.encode()
    return AESGCM(HKDF(SHA256(), 32, _SALT, info).derive(key.secret))


class Sealer:
    """Encrypts and authenticates outgoing gossip datagrams. Not thread-safe, because concurrent calls could reuse a
    nonce.

    Args:
        keyring: the shared encryption keys. The keyring may be replaced at any time, and the next datagram is then
            encrypted with the new keyring's active key.
    """

    def __init__(self, keyring: Keyring, cell: str, incarnation: Incarnation) -> None:
        self.keyring = keyring
        self._cell = cell
        self.begin(incarnation)

    def begin(self, incarnation: Incarnation) -> None:
        """Switch to a new incarnation (node id, epoch and instance) of this node. Later datagrams use a newly derived
        key, and the nonce counter restarts at 0.
        """
        self._incarnation = incarnation
        self._counters = itertools.count()
        self._key: Key | None = None
        self._cipher: AESGCM

    def seal(self, payload: bytes) -> bytes:
        """Encrypt a payload with the active key and return the complete datagram."""
        key = self.keyring.in_use
        if key is not self._key:
            self._key, self._cipher = key, cipher(key, self._cell, self._incarnation)
        counter = next(self._counters)
        header = HEADER.pack(VERSION, 0, key.id, *self._incarnation, counter)
        return header + self._cipher.encrypt(_NONCE.pack(counter), payload, header)


class RejectReason(enum.Enum):
    """The reason why a received datagram was rejected."""

    MALFORMED = "malformed"  # too short or too long to be a frame
    VERSION = "version"
    UNKNOWN_KEY = "unknown_key"  # sealed with a key that is not in the keyring
    FORGED = "forged"  # authentication failed: another cell, a forgery, or corruption in transit
    REPLAYED = "replayed"  # the counter was already used, or is older than the replay window
    FLOODED = "flooded"  # from an unknown sender, above the rate limit for those


class OpenedFrame(NamedTuple):
    """A decrypted gossip datagram that passed authentication and the replay check."""

    incarnation: Incarnation
    payload: bytes


class _Sender:
    """The cached decryption state of one sender: the cipher and the anti-replay window for one run of the sending node
    and one shared key.
    """

    __slots__ = ("decrypt", "incarnation", "key", "last_seen", "window")

    def __init__(self, incarnation: Incarnation, key: Key, cell: str) -> None:
        self.incarnation = incarnation
        self.key = key
        self.decrypt = cipher(key, cell, incarnation).decrypt
        self.window = ReplayWindow()
        self.last_seen = 0.0


class Opener:
    """Decrypts and authenticates incoming gossip datagrams. ``now`` is monotonic time in seconds. Not thread-safe.

    Verifies the sender's identity and rejects replayed datagrams. Datagrams from an earlier run of a restarted node are
    not rejected here, because the gossip protocol handles them.

    Args:
        keyring: the accepted keys. May be replaced at any time.
    """

    def __init__(self, keyring: Keyring, cell: str, now: float) -> None:
        self.keyring = keyring
        self._cell = cell
        self._senders: dict[bytes, _Sender] = {}  # keyed by the frame header without the counter
        self._allowance = NEW_SENDERS_PER_S
        self._allowance_at = now

    def open(self, datagram: bytes, now: float) -> OpenedFrame | RejectReason:
        """Decrypt a datagram and return its sender and payload, or the reason for rejecting it."""
        if not HEADER.size + TAG_BYTES <= len(datagram) <= FRAME_BYTES_MAX:
            return RejectReason.MALFORMED
        header = datagram[: HEADER.size]
        prefix = header[:_PREFIX_BYTES]
        known = self._senders.get(prefix)
        sender = known or self._new_sender(header, now)
        if isinstance(sender, RejectReason):
            return sender
        if sender.key not in self.keyring:
            return RejectReason.UNKNOWN_KEY
        counter = int.from_bytes(header[_PREFIX_BYTES:], "little")
        if not sender.window.fresh(counter):
            return RejectReason.REPLAYED
        try:
            payload = sender.decrypt(_NONCE.pack(counter), datagram[HEADER.size :], header)
        except InvalidTag:
            return RejectReason.FORGED
        # Update state only after the frame is authenticated.
        sender.window.use(counter)
        sender.last_seen = now
        if known is None:
            self._remember(prefix, sender)
        return OpenedFrame(sender.incarnation, payload)

    def _new_sender(self, header: bytes, now: float) -> _Sender | RejectReason:
        """Derive the decryption cipher for a sender that has not yet sent an authenticated datagram. Return a rejection
        reason instead if the format version or key is unknown, or if the rate limit on key derivations is exceeded.
        """
        version, _, key_id, node, epoch, instance, _ = HEADER.unpack(header)
        if version != VERSION:
            return RejectReason.VERSION
        key = self.keyring.get(key_id)
        if key is None:
            return RejectReason.UNKNOWN_KEY
        self._allowance = min(NEW_SENDERS_PER_S, self._allowance + (now - self._allowance_at) * NEW_SENDERS_PER_S)
        self._allowance_at = now
        if self._allowance < 1.0:
            return RejectReason.FLOODED
        self._allowance -= 1.0
        return _Sender(Incarnation(node, epoch, instance), key, self._cell)

    def _remember(self, prefix: bytes, sender: _Sender) -> None:
        if len(self._senders) >= SENDERS_MAX:  # evict in batches to amortize the sort
            by_age = sorted(self._senders, key=lambda prefix: self._senders[prefix].last_seen)
            for oldest in by_age[: max(1, SENDERS_MAX // 16)]:
                del self._senders[oldest]
        self._senders[prefix] = sender
