"""The exceptions that p2pkv raises, grouped by how the caller can handle them.

Each exception accepts diagnostic context as keyword arguments, which are shown after the message. It also accepts a
``hint`` that tells the user how to fix the problem. This module imports no other p2pkv module.
"""

from __future__ import annotations


class P2PKVError(Exception):
    """Base class of all p2pkv errors.

    Args:
        message: one-sentence description of the error.
        hint: suggested fix for the user. The CLI prints the hint on a separate line.
        context: keyword arguments with the values needed to diagnose the error. Must not include secrets or KV block
            contents.
    """

    def __init__(self, message: str, *, hint: str = "", **context: object) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.context = context

    @property
    def problem(self) -> str:
        """The error message with its context but without the hint."""
        shown = ", ".join(f"{k}={v}" for k, v in self.context.items())
        return f"{self.message} ({shown})" if shown else self.message

    def __str__(self) -> str:
        return f"{self.problem}. {self.hint}" if self.hint else self.problem


class ConfigError(P2PKVError):
    """Raised when a setting is unknown, malformed or unusable on this host. The user must fix the configuration."""


class HostNotReady(ConfigError):
    """A valid setting needs something that the host lacks now, but may have later: a user, a port or free space."""


class LayoutMismatch(P2PKVError):
    """Raised when two KV cache layouts have the same cache identity, such as the model name, but are incompatible.
    ``fields`` lists the layout fields that differ.
    """

    def __init__(self, message: str, *, fields: tuple[str, ...] = (), hint: str = "", **context: object) -> None:
        super().__init__(message, hint=hint, **context)
        self.fields = fields


class Unavailable(P2PKVError):
    """A resource is temporarily unavailable. Retry later or continue without it."""


class AgentUnavailable(Unavailable):
    """The agent is not running, or does not respond."""


class PeerUnavailable(Unavailable):
    """A peer is unreachable, has disconnected, or missed its deadline."""


class TransportUnavailable(Unavailable):
    """This host cannot run the requested transport because a library, device or permission is missing."""


class Busy(Unavailable):
    """Raised when a bounded queue is full. The operation was not queued, and the caller should back off and retry."""


class OutOfSpace(Unavailable):
    """Raised when no space can be freed for a new KV block, because all cached blocks are pinned or the cache is too
    small.
    """


class DeadlineExceeded(P2PKVError):
    """Raised when a response does not arrive before the deadline. The timed-out operation has no effect that is visible
    to the caller.
    """


class IntegrityError(P2PKVError):
    """Data failed checksum verification and was discarded."""


class RemoteProtocolError(P2PKVError):
    """Raised when the remote end of a connection violates the protocol. The connection is then closed."""


class LocalProtocolError(P2PKVError):
    """This process attempted an operation that the protocol forbids in the current state. This indicates a bug."""


class InvalidArgument(P2PKVError, ValueError):
    """The caller passed an invalid argument, such as a wrong size, an empty key or a closed region."""
