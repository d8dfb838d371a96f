"""The contents of key files."""

from __future__ import annotations

from p2pkv.gossip.auth.keyring import Key, Keyring

A, B = (Key(bytes([n]) * 32) for n in (1, 2))
ONE, BOTH, ROTATED = Keyring([A]), Keyring([A, B]), Keyring([B, A])
