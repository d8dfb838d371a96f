"""Runs the steps of the hardware self-test, acting as the scheduler of a simulated engine. Every transfer is verified
byte for byte.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import random
import tempfile
import time
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Final, Literal, NamedTuple

import msgspec

from p2pkv.client import AgentClient, Layout
from p2pkv.client.cache import Cache
from p2pkv.client.connection import Connection
from p2pkv.config import Config, Store
from p2pkv.connectors.pages.attached import request_deadline
from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.errors import P2PKVError
from p2pkv.launch.agent import LocalAgent
from p2pkv.launch.child import ProcessFailed
from p2pkv.launch.progress import EVERY_S, Progress, working
from p2pkv.selftest import messages, traffic
from p2pkv.selftest.agents import temporary_agent
from p2pkv.selftest.messages import SHAPES, Done, Group, SelfTestFailed, Timed
from p2pkv.selftest.ranks import Ranks
from p2pkv.types import Status, Tier
from p2pkv.wire.pages import AskFabric, Fabric

ROUNDS: Final = 3
HOLD_POLL_S: Final = 0.5
BLOCKS_MIN: Final = 2
ARENA_SHARE: Final = 8
"""The self-test's blocks may occupy at most 1/``ARENA_SHARE`` of the agent's arena. This limits the evictions that the
test causes on a node that is serving traffic.
"""
SAVE_MS: Final = 30_000
VISIBLE_S: Final = 15.0
POLL_S: Final = 0.02
REGISTER_S: Final = 120.0
REGISTER_S_PER_GB: Final = 1.0
"""Additional timeout for registering the agent's shared-memory arena with the GPUs, in seconds per GB of arena and per
rank. The value is 25 times the time that the driver takes on an H200, and pauses multiply that time by up to four. The
timeout scales with the rank count because the driver may serialize the ranks' calls.
"""
PAIR_EXTRA_BYTES: Final = 128 << 20

Route = Literal["scatter", "save", "load", "page to page", "peer"]


class Peer(NamedTuple):
    """The peer node from which the self-test reads KV blocks, and the transport that the local agent uses to reach that
    peer.
    """

    node: str
    transport: str


@dataclass(frozen=True, kw_only=True)
class Options:
    """The parameters of a self-test run.

    Args:
        python: the Python interpreter that runs the rank processes.
        socket: the socket path of a running agent. If empty, a temporary agent is started with the store and transport
            settings of ``config``.
        gpus: the indexes of the CUDA devices to test. If empty, all devices are tested.
        host_ranks: the number of rank processes to run with KV cache pages in host memory. If 0, GPUs are used.
        size_bytes: the number of bytes per rank in one transfer. The size is reduced if the agent's arena is too small.
        hold_s: if nonzero, measure no transfers, and instead offer test blocks to another node's self-test for this
            many seconds.
    """

    config: Config
    python: str
    socket: str
    gpus: Sequence[int]
    host_ranks: int
    size_bytes: int
    hold_s: float = 0.0
    peer: Peer | None = None


class Transfer(msgspec.Struct, kw_only=True):
    """The measurements of one verified transfer. Sizes are per rank, and throughput is that of the slowest rank."""

    route: Route
    layers: int
    page_bytes: int
    bytes: int
    gb_per_s: float
    copy_gb_per_s: float  # of one large pinned copy in the same direction
    transport: str = ""  # between nodes: "direct", or the agents' "tcp" or "nixl"
    received_bytes: dict[str, int] = {}  # from a peer, by network port


class AgentInfo(msgspec.Struct):
    """Information about the agent that the self-test ran against."""

    socket: str
    temporary: bool
    node: str
    arena_bytes: int
    nixl: bool


class Failed(msgspec.Struct):
    """The step at which the self-test failed, with a description of the problem and a hint for fixing it."""

    step: str
    problem: str
    hint: str


class Results(msgspec.Struct):
    """All measurements of a self-test run, up to any failure. The device-related lists have one entry per rank."""

    environment: messages.Environment | None = None
    gpus: list[int] = []
    devices: list[messages.Allocated] = []
    agent: AgentInfo | None = None
    registrations: list[messages.Registration] = []
    transfers: list[Transfer] = []
    summaries: list[messages.Summary] = []
    warnings: list[str] = []
    failed: Failed | None = None


class _Engine(NamedTuple):
    """A simulated engine that is attached to one agent. ``workers`` has one worker id per rank process. ``caches`` has
    one client cache handle per KV cache group. ``pool`` makes the workers' KV cache pages available to the agent.
    """

    node: str
    workers: list[str]
    pool: SharedPool
    caches: list[Cache]


def run_self_test(options: Options, progress: Progress) -> Results:
    """Run the self-test and return its results. Test blocks and processes are cleaned up even after a failure."""
    with tempfile.TemporaryDirectory(prefix="p2pkv-doctor-") as directory, contextlib.ExitStack() as cleanup:
        test = _SelfTest(options, Path(directory), cleanup, progress)
        try:
            test.run()
        except P2PKVError as error:
            test.results.failed = Failed(test.step, error.problem, error.hint)
        finally:
            progress("cleaning up")
            test.ranks.close()  # before the blocks are deleted, so that no save is in flight
    return test.results


def plan_groups(ranks: int, size_bytes: int, arena_bytes: int) -> list[Group]:
    """Choose the number of test blocks and their KV cache pages for each KV cache shape. The pages are shuffled and
    never adjacent, to simulate the fragmentation of a long-running engine.

    Raises:
        SelfTestFailed: the agent's arena is too small for the test blocks.
    """
    groups: list[Group] = []
    for number, shape in enumerate(SHAPES):
        block_bytes = ranks * shape.rank_bytes
        if (fit := arena_bytes // ARENA_SHARE // block_bytes) < BLOCKS_MIN:
            hint = f"Set store.capacity to {(BLOCKS_MIN * ARENA_SHARE * block_bytes) >> 20}MiB or more."
            raise SelfTestFailed(f"the arena of {arena_bytes >> 20} MiB is too small for {ranks} ranks", hint=hint)
        blocks = min(fit, max(BLOCKS_MIN, size_bytes // shape.rank_bytes))
        layout = Layout(
            model="p2pkv-doctor",
            revision=f"tp{ranks}",
            kv_dtype="bfloat16",
            block_tokens=16,
            block_bytes=block_bytes,
            engine="doctor",
            group=number,
        )
        first = groups[-1].pages if groups else 0
        source, target = (
            random.Random(side).sample(range(first + side, first + 2 * blocks, 2), blocks) for side in (0, 1)
        )
        groups.append(Group(shape, layout, source, target))
    return groups


def _name(gpu: int) -> str:
    return f"the process for GPU {gpu}"


def _keys(name: str, group: Group) -> list[bytes]:
    """Derive the keys of a KV cache group's test blocks from ``name``. When a node offers test blocks to a peer's
    self-test, ``name`` is the offering node's ID, so that the peer can derive the same keys.
    """
    return [hashlib.sha256(f"{name}/{n}".encode()).digest() for n in range(len(group.source_pages))]


def _delete(cache: Cache, keys: list[bytes], progress: Progress) -> None:
    try:
        cache.delete(keys)
    except P2PKVError as error:
        progress(f"the test blocks were not deleted, and stay until they are evicted: {error.problem}")


class _SelfTest:
    def __init__(self, options: Options, directory: Path, cleanup: contextlib.ExitStack, progress: Progress) -> None:
        self._options = options
        self._directory = directory
        self._cleanup = cleanup
        self._progress = progress
        self._groups: list[Group] = []
        self._copy_gb_per_s: dict[bool, float] = {}  # by whether the copy is to the device
        self.ranks = Ranks(options.python, directory)
        self.results = Results()
        self.step = ""

    def run(self) -> None:
        options, results = self._options, self.results
        with self._step("environment", "checking the Python environment"):
            self._start_ranks()
        with self._step("agent", "connecting to the agent" if options.socket else "starting a temporary agent"):
            results.agent = agent = self._find_agent()
            self._groups = plan_groups(len(self.ranks), options.size_bytes, agent.arena_bytes)
        if options.peer:  # before the registration, which can take minutes
            with self._step("peer", f"looking for test blocks at node {options.peer.node}"):
                self._find_holder(agent.socket, options.peer.node)
        with self._step("devices", f"allocating pages in {len(self.ranks)} processes"):
            results.devices = self.ranks.ask(
                lambda n: messages.Allocate(results.gpus[n] if results.gpus else None, self._groups), messages.Allocated
            )
        with self._step("registration", "registering the arena"):
            engine = self._attach(agent)
            results.registrations = self._await_registration(agent.arena_bytes)
        if options.hold_s:
            self._hold(engine)
        else:
            with self._step("plain copy", "measuring the device's own copy rate"):
                self._plain_copies()
            for group in range(len(self._groups)):
                self._through_arena(engine, group)
        if options.peer:
            for group in range(len(self._groups)):
                self._read(engine, group, "peer", options.peer, options.peer.node)
        # Before the local pair: its holder and reader share processes, which an engine's never do.
        results.summaries = self.ranks.ask(messages.Summarize(), messages.Summary)
        if not options.peer and not options.hold_s:
            self._page_to_page()
        lines = (line for each in self.ranks.ask(messages.Summarize(), messages.Summary) for line in each.warnings)
        results.warnings += dict.fromkeys(lines)

    @contextlib.contextmanager
    def _step(self, name: str, doing: str) -> Iterator[None]:
        self.step = name
        with working(self._progress, doing):
            yield

    # --- setup

    def _start_ranks(self) -> None:
        options = self._options
        names = [f"rank {n}" for n in range(options.host_ranks)] or [_name(n) for n in options.gpus or [0]]
        for name in names:
            self.ranks.start(name)
        found = self.ranks.ask(messages.Inspect(gpu=not options.host_ranks), messages.Environment)[0]
        if absent := [index for index in options.gpus if index >= found.gpus]:
            hint = "--devices counts from 0 among those in CUDA_VISIBLE_DEVICES."
            raise SelfTestFailed(f"there is no GPU {absent[0]}: PyTorch sees {found.gpus}", hint=hint)
        self.results.environment, self.results.gpus = found, list(options.gpus or range(found.gpus))
        for index in self.results.gpus[len(self.ranks) :]:
            self.ranks.start(_name(index))

    def _find_agent(self) -> AgentInfo:
        options, config = self._options, self._options.config
        socket = options.socket
        if not socket:
            agent = temporary_agent(self._directory, "agent", config.store, config.transport)
            socket = self._cleanup.enter_context(agent).socket
        with contextlib.closing(Connection(socket, name="p2pkv doctor", deadline=request_deadline())) as connection:
            ready, fabric = connection.ready, connection.request(AskFabric(), Fabric, deadline=request_deadline())
        return AgentInfo(socket, not options.socket, f"{ready.node:016x}", ready.arena_bytes, fabric.nixl)

    def _find_holder(self, socket: str, node: str) -> None:
        group = self._groups[-1]
        with AgentClient(socket, name="p2pkv doctor") as client:
            if not _wait_visible(client.open(group.layout), _keys(node, group), node, BLOCKS_MIN):
                hint = f"Run `p2pkv doctor --gpu --hold 600` on that node first, also with {len(self.ranks)} ranks."
                raise SelfTestFailed(f"node {node} holds no test blocks", hint=hint)

    def _attach(self, agent: AgentInfo | LocalAgent, shift: int = 0) -> _Engine:
        """Attach a simulated engine to an agent, with one worker per rank process. The engine's rank 0 runs in process
        number ``shift``.
        """
        socket, count, layouts = agent.socket, len(self.ranks), [group.layout for group in self._groups]
        workers = [uuid.uuid4().hex for _ in range(count)]
        client = self._cleanup.enter_context(AgentClient(socket, name="p2pkv doctor"))
        caches = [client.open(layout) for layout in layouts]
        self.ranks.ask(lambda n: messages.Attach(workers[n], socket, (n - shift) % count), Done)
        by_rank = workers[shift:] + workers[:shift]
        pool = SharedPool(socket, "p2pkv doctor", layouts, by_rank, pages=self._groups[-1].pages, save=False)
        self._cleanup.callback(pool.close)
        return _Engine(agent.node, workers, pool, caches)

    def _await_registration(self, arena_bytes: int) -> list[messages.Registration]:
        limit_s = REGISTER_S + REGISTER_S_PER_GB * len(self.ranks) * arena_bytes / 1e9
        while True:
            states = self.ranks.ask(messages.AwaitRegistration(EVERY_S), messages.Registration)
            if all(state.finished for state in states):
                return states
            done = f"{min(state.registered_bytes for state in states) / arena_bytes:.0%} of the arena is registered"
            if max(state.seconds for state in states) > limit_s:
                hint = "See the agent's log. Huge pages (store.huge_pages) make registration faster."
                raise SelfTestFailed(f"only {done} after {limit_s:.0f} s", hint=hint)
            self._progress(f"  {done}")

    def _start_pair(self, transport_kind: Literal["tcp", "nixl"], capacity: int) -> list[LocalAgent]:
        transport = msgspec.structs.replace(self._options.config.transport, kind=transport_kind, serve_max="")
        agents: list[LocalAgent] = []
        for name in ("holder", "reader"):
            agent = temporary_agent(self._directory, name, Store(capacity=str(capacity)), transport, agents)
            agents.append(self._cleanup.enter_context(agent))
        return agents

    # --- transfers

    def _plain_copies(self) -> None:
        length = max(len(group.source_pages) * group.shape.rank_bytes for group in self._groups)
        for to_device in (True, False):
            self._copy_gb_per_s[to_device] = length / self._slowest(messages.PlainCopy(length, to_device)) / 1e9

    def _through_arena(self, engine: _Engine, group: int) -> None:
        """Test transfers through the local agent: save KV blocks from device pages to the agent's shared-memory arena,
        and load them back into different device pages.
        """
        cache = engine.caches[group]
        workers = engine.workers
        keys = _keys(uuid.uuid4().hex, self._groups[group])
        with self._transfer_step("scatter", group):
            self.ranks.ask(messages.ClearTargets(group), Done)
            times = self.ranks.ask(lambda n: messages.Scatter(workers[n], group, keys), Timed)
            self.ranks.ask(lambda n: messages.VerifyPages(workers[n], group, keys), Done)
            self._record("scatter", group, len(keys), [max(each.seconds for each in times)])
        with contextlib.ExitStack() as held:
            with self._transfer_step("save", group):
                seconds = []
                for number in range(ROUNDS):  # the first one may fault the arena's memory in
                    if number:  # a deletion also empties the pages, so each round has new blocks
                        held.close()
                        cache.delete(keys)
                        keys = _keys(uuid.uuid4().hex, self._groups[group])
                    self._cleanup.callback(_delete, cache, keys, self._progress)
                    self._publish(engine, group, keys)
                    began = time.monotonic()
                    # A hold has the workers save the blocks, and keeps a full arena from evicting them.
                    statuses = set(held.enter_context(cache.hold(keys, deadline_ms=SAVE_MS)).statuses) - {Status.OK}
                    seconds.append(time.monotonic() - began)
                    if statuses:
                        cause = ", ".join(sorted(status.name for status in statuses))
                        raise SelfTestFailed(f"saving the test blocks failed: {cause}", hint="See the agent's log.")
                    self._verify_arena(engine, group, keys)
                self._record("save", group, len(keys), seconds)
            with self._transfer_step("load", group):
                engine.pool.clear()
                self._record("load", group, len(keys), [self._load(engine, group, keys)[0] for _ in range(ROUNDS)])
        cache.delete(keys)

    def _verify_arena(self, engine: _Engine, group: int, keys: list[bytes]) -> None:
        self.ranks.ask(lambda n: messages.VerifyArena(engine.workers[n], group, keys), Done)

    def _page_to_page(self) -> None:
        """Test direct transfers between the KV cache pages of two simulated engines.

        Each engine gets its own temporary agent, because engines on the same agent would exchange blocks through the
        agent's arena instead.
        """
        capacity = PAIR_EXTRA_BYTES + 2 * max(len(g.source_pages) * g.layout.block_bytes for g in self._groups)
        with self._step("page to page", "starting two temporary agents"):
            nixl = self.results.devices[0].nixl and self._options.config.transport.kind != "tcp"
            try:
                pair = self._start_pair("nixl" if nixl else "tcp", capacity)
            except ProcessFailed as error:
                self.results.warnings.append(f"a temporary agent cannot run NIXL: {error.problem}")
                pair = self._start_pair("tcp", capacity)
            holder = self._attach(pair[0], shift=1 % len(self.ranks))
            self._await_registration(capacity)
            reader = self._attach(pair[1])
            self._await_registration(capacity)
        name, transport = uuid.uuid4().hex, "nixl" if "nixl" in pair[1].ready.transports else "tcp"
        for group, spec in enumerate(self._groups):
            self._publish(holder, group, _keys(name, spec))
            self._read(reader, group, "page to page", Peer(pair[0].node, transport), name)

    def _hold(self, engine: _Engine) -> None:
        node = engine.node
        with self._step("hold", "seeding the pages"):
            for group, spec in enumerate(self._groups):
                self._cleanup.callback(_delete, engine.caches[group], keys := _keys(node, spec), self._progress)
                self._publish(engine, group, keys)
        seconds = self._options.hold_s
        self._progress(f"holding pages for {seconds:g} s. On the other node, run: p2pkv doctor --gpu --peer {node}")
        ends_at = time.monotonic() + seconds
        while time.monotonic() < ends_at:
            time.sleep(min(HOLD_POLL_S, max(0.0, ends_at - time.monotonic())))
            for group, spec in enumerate(self._groups):  # each peer deletes the blocks that it has read
                pages = set(spec.source_pages)
                if engine.pool.published(pages) != pages:
                    engine.pool.fill(zip(spec.source_pages, itertools.repeat(group), _keys(node, spec)))

    def _read(self, engine: _Engine, group: int, route: Route, holder: Peer, name: str) -> None:
        """Load test blocks from the KV cache pages of an engine that is attached to a different agent, and record the
        throughput.
        """
        cache, keys = engine.caches[group], _keys(name, self._groups[group])
        with self._transfer_step(route, group):
            enough = BLOCKS_MIN if route == "peer" else len(keys)  # a peer may hold fewer, with its own --size
            if (count := _wait_visible(cache, keys, holder.node, enough)) < enough:
                hint = "If its --hold has ended, give it more time." if route == "peer" else ""
                raise SelfTestFailed(f"the test blocks of node {holder.node} are not available", hint=hint)
            keys = keys[:count]
            # Only at the end, because the holder would also remove the other groups' pages with these keys.
            self._cleanup.callback(_delete, cache, keys, self._progress)
            seconds, transport = [], "direct"
            for _ in range(ROUNDS):
                took_s, received = self._load(engine, group, keys, untimed=1)  # the first block opens the connections
                seconds.append(took_s)
                if "local" in cache.match(keys).present:  # a direct read bypasses the arena
                    transport = holder.transport
                    break  # another round would find the blocks here
            self._record(route, group, count - 1, seconds, transport, received if route == "peer" else {})

    def _publish(self, engine: _Engine, group: int, keys: list[bytes]) -> None:
        """Write the test blocks into the simulated engine's KV cache pages, announce the blocks to the agent, and wait
        until the agent's prefix index lists them.
        """
        self.ranks.ask(lambda n: messages.Seed(engine.workers[n], group, keys), Done)
        engine.pool.fill((page, group, key) for page, key in zip(self._groups[group].source_pages, keys, strict=True))
        if _wait_visible(engine.caches[group], keys, engine.node, len(keys)) < len(keys):
            raise SelfTestFailed(
                "the test blocks in the simulated engine's KV cache did not appear in the agent's index",
                hint="See the agent's log.",
            )

    def _load(self, engine: _Engine, group: int, keys: list[bytes], untimed: int = 0) -> tuple[float, dict[str, int]]:
        """Load test blocks into their destination KV cache pages and verify them. Return the load time of the slowest
        rank, and the number of bytes received by each network port that carried the transfer.
        """
        workers = engine.workers
        self.ranks.ask(messages.ClearTargets(group), Done)
        if untimed:
            self.ranks.ask(lambda n: messages.Load(workers[n], group, keys, 0, untimed), Timed)
        before = traffic.received_bytes()
        times = self.ranks.ask(lambda n: messages.Load(workers[n], group, keys, untimed, len(keys)), Timed)
        size = (len(keys) - untimed) * self._groups[group].layout.block_bytes
        received = traffic.carriers(before, traffic.received_bytes(), size)
        self.ranks.ask(lambda n: messages.VerifyPages(workers[n], group, keys), Done)
        return max(each.seconds for each in times), received

    def _slowest(self, command: messages.Message) -> float:
        return max(each.seconds for each in self.ranks.ask(command, Timed))

    def _transfer_step(self, route: Route, group: int) -> contextlib.AbstractContextManager[None]:
        return self._step(route, f"{route}: pages of {self._groups[group].shape.page_bytes >> 10} KiB")

    def _record(
        self,
        route: Route,
        group: int,
        blocks: int,
        seconds: Sequence[float],
        transport: str = "",
        received: dict[str, int] | None = None,
    ) -> None:
        shape = self._groups[group].shape
        self.results.transfers.append(
            Transfer(
                route=route,
                layers=shape.layers,
                page_bytes=shape.page_bytes,
                bytes=blocks * shape.rank_bytes,
                gb_per_s=blocks * shape.rank_bytes / median(seconds) / 1e9,
                copy_gb_per_s=self._copy_gb_per_s[route != "save"],
                transport=transport,
                received_bytes=received or {},
            )
        )


def _wait_visible(cache: Cache, keys: list[bytes], node: str, enough: int) -> int:
    """Wait up to 15 s until the index shows that ``node`` holds the first ``enough`` blocks of ``keys``. Return the
    number of leading blocks that the index shows for the node.
    """
    deadline = time.monotonic() + VISIBLE_S
    while True:
        depth = cache.match(keys).nodes.get(node, {}).get(Tier.GONE, 0)
        if depth >= enough or time.monotonic() > deadline:
            return depth
        time.sleep(POLL_S)
