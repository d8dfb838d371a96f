"""Discovers seed nodes from the addresses and DNS names in the configuration.

An entry can be an IP address, a hostname or an SRV name. A hostname, such as the headless Service
``p2pkv.default.svc:7841``, yields all of its A and AAAA records. An SRV name, such as
``_peers._udp.p2pkv.default.svc``, also yields the ports.

A node without live peers repeats its DNS lookups often. A node with live peers repeats them rarely, because it learns
of new members through gossip. Lookups are also costly: resolving a short name in a Kubernetes cluster can take a dozen
queries.

DNS may list the address of a deleted pod until its caches expire. An address that does not respond is therefore
*unconfirmed*, and its name is resolved often, until the address disappears or has outlasted the caches.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Iterable
from time import monotonic
from typing import TYPE_CHECKING, Final

from p2pkv.config import parse_address
from p2pkv.file_threads import FileThreads
from p2pkv.gossip.addresses import format_address
from p2pkv.gossip.discovery.base import SEEDS_MAX, Found
from p2pkv.gossip.net import sockets
from p2pkv.gossip.tasks import Tasks
from p2pkv.wire.peer import Address

if TYPE_CHECKING:
    from dns.asyncresolver import Resolver

ALONE_S: Final = 10.0
"""Seconds between seed lookups while no peer is alive. Cluster DNS caches records for 5 to 30 s anyway."""
SETTLED_S: Final = 300.0
"""Interval in seconds between DNS lookups of seed nodes while this node has live peers. These lookups only serve to
merge groups of nodes that started without discovering each other.
"""
CACHE_S: Final = 35.0
"""Time in seconds for which DNS may return outdated records: the 30 s of cluster DNS, plus the time to update them."""
RECHECK_S: Final = 2.0
"""Seconds between seed lookups while the records may be outdated."""
RECHECKS_PER_S: Final = 20
"""Limit on such lookups by all nodes together, which lengthens the interval in a large cell."""
POLL_INTERVAL_S: Final = 1.0
"""Seconds between checks for whether the next seed lookup is due."""
LOOKUP_S: Final = 5.0
WARN_INTERVALS: Final = 3
"""Time between warnings about a name that does not resolve while this node has no live peers, in multiples of
:data:`ALONE_S`. A few failures are normal when the first pod of a cell starts.
"""
TARGETS_MAX: Final = 16
"""Maximum number of SRV targets to resolve individually when the DNS response does not include their addresses."""

_RESOLVER_THREADS: Final = FileThreads("dns", 4)

log = logging.getLogger("p2pkv.gossip.dns")


async def resolve(address: Address) -> list[Address]:
    """Resolve a hostname to all its IP addresses with the system resolver."""
    hosts = {str(info[4][0]) for info in await sockets.resolve(address)}
    return [Address(host, address.port) for host in sorted(hosts)]


def _new_resolver() -> Resolver:
    """Read the system's DNS configuration, and import what dnspython would import during a lookup. Blocking."""
    from dns import asyncbackend, asyncresolver, exception, rdata  # imported lazily because it takes 60 ms

    asyncbackend.set_default_backend("asyncio")
    rdata.load_all_types(disable_dynamic_load=False)  # type: ignore[no-untyped-call]
    try:
        return asyncresolver.Resolver()
    except exception.DNSException as error:
        raise OSError(str(error)) from error


async def resolve_services(name: str) -> list[Address]:
    """Resolve an SRV name (RFC 2782) to IP addresses and ports with the system's DNS servers, ignoring weights.

    Raises:
        OSError: the lookup fails or yields no address.
    """
    resolver = await _RESOLVER_THREADS.run(_new_resolver)
    from dns.exception import DNSException
    from dns.rdatatype import AAAA, A
    from dns.resolver import NXDOMAIN

    try:
        answer = await resolver.resolve(name, "SRV", search=True, lifetime=LOOKUP_S)
    except NXDOMAIN as error:
        raise OSError(f"DNS name {name} does not exist") from error
    except DNSException as error:
        raise OSError(str(error) or type(error).__name__) from error
    # Cluster DNS includes the targets' addresses in the response, so even a large cell needs only one query.
    additional: dict[str, list[str]] = {}
    for records in answer.response.additional:
        if records.rdtype in (A, AAAA):
            additional.setdefault(records.name.to_text(omit_final_dot=True), []).extend(r.address for r in records)
    targets = [Address(record.target.to_text(omit_final_dot=True), int(record.port)) for record in answer]
    found = {(host, target.port) for target in targets for host in additional.get(target.host, ())}
    unknown = [target for target in targets if target.host not in additional]
    for addresses in await asyncio.gather(*map(resolve, unknown[:TARGETS_MAX]), return_exceptions=True):
        if not isinstance(addresses, BaseException):
            found.update((address.host, address.port) for address in addresses)
    if not found:
        raise OSError(f"no target of SRV record {name} has an IP address")
    return [Address(host, port) for host, port in sorted(found)]


class NamedSeeds:
    """A seed discovery source that resolves the configured DNS names periodically. If a lookup fails, the previous
    result is kept.

    Args:
        names: the names to resolve, each of the form ``host:port`` or ``_service._proto.name``.
        key: name of the configuration setting that lists the names, for use in messages.
        alone: callback that returns True if this node has no live peers.
        unmet: callback that returns the seed addresses at which no member is known.

    Raises:
        ConfigError: a name is neither ``host:port`` nor an SRV name.
    """

    def __init__(
        self, names: Iterable[str], *, key: str, alone: Callable[[], bool], unmet: Callable[[], Iterable[str]] = tuple
    ) -> None:
        self._names = {
            name: None if name.startswith("_") and "._" in name else Address(*parse_address(name, key=key))
            for name in names
        }
        self._key = key
        self._alone = alone
        self._answers: dict[str, list[Address]] = {}
        self._failures = dict.fromkeys(self._names, 0)
        self._warn_at = dict.fromkeys(self._names, monotonic() + ALONE_S)
        self._unmet = unmet
        self._literal = {name: [at] for name, at in self._names.items() if at is not None and sockets.numeric(at)}
        self._resolved: set[str] = set()
        self._unmet_since: dict[str, float] = {}
        self._looked_at: float | None = None
        self._tasks = Tasks()

    @property
    def in_doubt(self) -> bool:
        """Whether the first lookup is still running, or an address is unconfirmed."""
        return self._looked_at is None or bool(self.unconfirmed())

    @property
    def has_unresolved_names(self) -> bool:
        """Whether a name has no address, or its latest lookup failed."""
        return any(self._failures[name] or not self._answers.get(name) for name in self._names)

    def unconfirmed(self) -> set[str]:
        """Return the resolved addresses that do not respond, and that may come from an outdated record."""
        now, looked_at = monotonic(), self._looked_at or 0.0
        self._unmet_since = {at: self._unmet_since.get(at, now) for at in self._resolved.intersection(self._unmet())}
        return {at for at, since in self._unmet_since.items() if looked_at < since + CACHE_S}

    async def start(self, found: Found) -> None:
        """Report the seeds given as IP addresses immediately, and start resolving the names in the background."""
        self._answers = dict(self._literal)
        if self._answers:
            found(self._seeds())
        self._tasks.start(self._run(found), "p2pkv-named-seeds")

    async def stop(self) -> None:
        """Stop the periodic DNS lookups."""
        await self._tasks.stop()

    async def _run(self, found: Found) -> None:
        had_peers_at = monotonic()
        while True:
            await asyncio.gather(*(self._look_up(name, found) for name in self._names))
            self._looked_at = monotonic()
            settled_s = SETTLED_S * random.uniform(0.75, 1.25)  # jitter spreads the cell's queries over time
            interval_s = settled_s
            while monotonic() - self._looked_at < interval_s:
                await asyncio.sleep(POLL_INTERVAL_S)
                if not (alone := self._alone()):
                    had_peers_at = monotonic()
                interval_s = ALONE_S if alone else settled_s
                if self.unconfirmed() or (alone and monotonic() - had_peers_at < CACHE_S):
                    interval_s = min(interval_s, max(RECHECK_S, len(self._resolved) / RECHECKS_PER_S))

    async def _look_up(self, name: str, found: Found) -> None:
        address = self._names[name]
        try:
            async with asyncio.timeout(LOOKUP_S):
                answer = await (resolve_services(name) if address is None else resolve(address))
        except OSError as error:
            self._failures[name] += 1
            # Without peers, warn every 30 s: the others may still be starting, or the name may be wrong.
            if warn := self._alone() and monotonic() >= self._warn_at[name]:
                self._warn_at[name] = monotonic() + WARN_INTERVALS * ALONE_S
            level = logging.WARNING if warn else logging.INFO if self._failures[name] == 1 else logging.DEBUG
            log.log(
                level, "cannot resolve seed name %s: %s. Check %s, and that at least one agent is running.",
                name, str(error) or "timed out", self._key,
            )  # fmt: skip
            return
        self._failures[name] = 0
        if answer != self._answers.get(name):
            self._answers[name] = answer
            named = self._answers.keys() - self._literal.keys()
            self._resolved = {format_address(at) for each in named for at in self._answers[each]}
            found(self._seeds())

    def _seeds(self) -> list[Address]:
        return list(dict.fromkeys(seed for answer in self._answers.values() for seed in answer))[:SEEDS_MAX]
