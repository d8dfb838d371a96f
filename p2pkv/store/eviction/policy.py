"""The eviction policy interface, and lookup of policies by name."""

from __future__ import annotations

import importlib
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Final

from p2pkv.errors import InvalidArgument

Key = int
"""A 64-bit KV block ID, derived from the block's tokens and all preceding tokens. A given block ID therefore has the
same predecessor in every prompt.
"""

POLICIES: Final = {
    "lru": "p2pkv.store.eviction.lru:Lru",
    "s3-fifo": "p2pkv.store.eviction.s3fifo:S3Fifo",
    "reuse": "p2pkv.store.eviction.reuse:ReuseAware",
}
"""Maps the name of each built-in eviction policy, as shown in reports, to the import path of its class."""

LRU: Final = "lru"
NONE: Final = "none"
ALIASES: Final = {"ours": "reuse"}
"""Former policy names, which are accepted but not shown."""


class Policy(ABC):
    """Base class of eviction policies, which select the blocks to evict. Not thread-safe.

    A store has one policy instance, which sees the blocks of all models and KV groups. A policy must be
    deterministic: the same sequence of calls must evict the same blocks. A randomized policy must therefore seed its
    own random number generator.
    """

    @abstractmethod
    def __init__(self, capacity: int) -> None:
        """Create a policy for a cache that holds ``capacity`` blocks."""

    @abstractmethod
    def use(self, chain: Sequence[Key], now: float) -> None:
        """Record that a request used the KV blocks in ``chain``. The eviction policy then considers these blocks
        cached.

        ``chain`` lists the block keys of one prompt in order, and is never empty. ``now`` is a monotonic time in
        seconds.
        """

    def extend(self, chain: Sequence[Key], first: int, now: float) -> None:
        """Record that an engine stores blocks that its lookup did not name: those of ``chain`` from index ``first``.

        The whole chain is then cached. This is no new request, so a policy that counts uses should override the
        default, which calls :meth:`use`.
        """
        self.use(chain, now)

    @abstractmethod
    def evict(self, count: int, now: float) -> Sequence[Key]:
        """Select ``count`` cached blocks for eviction and return them. The policy no longer considers these blocks
        cached.

        A policy can deny admission to a block from the latest :meth:`use` call by returning it here. A store that
        consults the policy before writing can then skip the write.
        """


def policy_class(name: str) -> type[Policy]:
    """Return the policy class for a name in :data:`POLICIES` or :data:`ALIASES`, or for a custom ``module:Class``.

    Raises:
        InvalidArgument: the name is unknown, cannot be imported, or is not a :class:`Policy`.
    """
    import_path = POLICIES.get(ALIASES.get(name, name), name)
    module, _, attribute = import_path.partition(":")
    if not module or not attribute:
        hint = f"Use one of {', '.join(POLICIES)}, or module:Class for a custom policy."
        raise InvalidArgument("unknown eviction policy", policy=name, hint=hint)
    try:
        found = getattr(importlib.import_module(module), attribute)
    except Exception as error:  # a custom module may raise anything
        hint = "Is its directory in PYTHONPATH?"
        raise InvalidArgument("cannot import the eviction policy", policy=name, reason=error, hint=hint) from error
    if not (isinstance(found, type) and issubclass(found, Policy)):
        hint = "Derive the class from p2pkv.store.eviction.policy.Policy."
        raise InvalidArgument("the eviction policy is not a subclass of Policy", policy=name, hint=hint)
    if missing := ", ".join(sorted(found.__abstractmethods__)):
        raise InvalidArgument(f"the eviction policy does not define {missing}", policy=name)
    return found
