"""Generates the scenario of a seed.

Each seed enables only some kinds of operations, so that the remaining ones interact more often.
"""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from tests.vllm.schedules.scenario import (
    Abort,
    Ask,
    Audit,
    Delete,
    FailLoad,
    Finish,
    LoadAdapter,
    Operation,
    OtherLoad,
    Pause,
    Read,
    Repeat,
    Reset,
    ResetEncoder,
    RestartAgent,
    Resume,
    Scenario,
    Settings,
    Shortage,
    Step,
    Update,
    WriteAdapter,
)
from tests.vllm.schedules.texts import IMAGE_TOKENS, TEXT_TOKENS, TEXTS, TOKENS_MAX

MODELS: Final = (
    *[("full",)] * 5, ("window",), ("full", "window"), ("full", "fine"), ("state",), ("state", "full"),
    ("state", "full"),
)  # fmt: skip
ADAPTERS: Final = 2
COPIED_PAGES: Final = 3
"""The further pages that a request takes for copies of partial blocks, and for a checkpoint inside a step."""
FRESH_TEXT: Final = 1_000
"""The first of the texts that only :func:`_with_turns_and_stalls` uses."""
FIRST_SEED_WITH_DELETIONS: Final = 10_000
"""Lower seeds have none, because tests rely on what their cached blocks reveal."""
FIRST_SEED_WITH_REPLICATED_HEADS: Final = 20_000
"""Likewise."""


def generate(seed: int) -> Scenario:
    """Return the scenario of a seed."""
    rng = random.Random(seed)
    overloaded = rng.random() < 0.35  # preemptions need several flags and kinds of requests at once
    settings = _settings(rng)
    if overloaded:
        settings = replace(
            settings,
            kinds=(kinds := rng.choice((("full",), settings.kinds))),
            pages=_pages_of_one_request(kinds) + 1,
            asynchronous=settings.asynchronous and rng.random() < 0.5,  # vLLM cannot preempt a request in flight
            priorities=rng.random() < 0.85,
            step_tokens=256,
            chunk_tokens=rng.choice((24, 32, 48, 48)),
        )
    operations = list(_Operations(rng, settings).generate(overloaded=overloaded))
    if rng.random() < 0.5:
        settings = replace(settings, kinds=tuple("uneven" if kind == "window" else kind for kind in settings.kinds))
    if settings.chunk_blocks > 1:
        settings = replace(settings, chunk_blocks=rng.choice((2, 3)), pool_chunks=rng.choice((8, settings.pool_chunks)))
    can_save_late = settings.connector == "paged" and settings.save
    if can_save_late and rng.random() < 0.7:
        operations = list(_with_shortages(rng, len(settings.nodes), operations))
    if rng.random() < 0.4:
        operations = list(_with_training(rng, len(settings.nodes), operations))
    if settings.connector == "paged" and settings.kinds == ("full",) and rng.random() < 0.5:
        settings = replace(settings, hosts=2)
        operations = list(_on_two_hosts(rng, operations))
    if settings.connector == "paged" and settings.kinds == ("state", "full") and rng.random() < 0.6:
        scenario = _with_partial_hits(rng, settings, operations)
    else:
        scenario = Scenario(settings, operations)
    if settings.connector == "paged" and rng.random() < (0.1 if settings.kinds == ("full",) else 0.7):
        settings = _hybrid_settings(rng, scenario.settings)
        scenario = Scenario(settings, list(_with_turns_and_stalls(rng, settings, scenario.operations)))
    if seed >= FIRST_SEED_WITH_DELETIONS and rng.random() < 0.5:
        operations = list(_with_deletions(rng, scenario.settings, scenario.operations))
        scenario = Scenario(scenario.settings, operations)
    if seed >= FIRST_SEED_WITH_REPLICATED_HEADS and scenario.settings.connector == "paged" and rng.random() < 0.6:
        scenario = Scenario(_with_replicated_heads(rng, scenario.settings), scenario.operations)
    return scenario


def _with_replicated_heads(rng: random.Random, settings: Settings) -> Settings:
    """Give the replicas more ranks than heads, often different numbers, and let the model's statement be wrong."""
    heads = rng.choice((1, 1, 2))
    fewest = -(-heads // settings.hosts)
    ranks = rng.choice(((2 * fewest,), (2 * fewest, fewest), (fewest, 2 * fewest)))
    unequal = [group for group in range(len(settings.kinds)) if rng.random() < 0.25]
    return replace(settings, ranks=ranks, heads=heads, unequal=tuple(unequal))


def _with_deletions(rng: random.Random, settings: Settings, operations: list[Operation]) -> Iterator[Operation]:
    """Yield the operations, and delete some prompts while their requests wait, run or have ended."""
    for operation in operations:
        yield operation
        if not isinstance(operation, Ask | Read) or rng.random() > 0.2:
            continue
        replica = operation.replica
        yield from rng.choice(([], [Step(replica)], [Step(replica, rng.randint(2, 6))], [Finish(replica)]))
        yield Delete(replica, rng.random() < 0.5, rng.random() < 0.1, rng.randrange(settings.hosts))
        yield from rng.choice(([], [Step(replica, rng.randint(1, 3))], [Finish(replica)]))
        if rng.random() < 0.05:
            yield RestartAgent(replica)
        if rng.random() < 0.8:
            yield Repeat(rng.choice((replica, rng.randrange(len(settings.nodes)))))


def _hybrid_settings(rng: random.Random, settings: Settings) -> Settings:
    """Add a drafter, a group that is not shared or a second host, or leave no page to spare."""
    settings = replace(settings, retention=rng.choice((0, settings.retention)))
    if settings.kinds == ("full", "fine") and rng.random() < 0.35:
        step_tokens = rng.choice((8, 63))  # too few to hold an answer's window, and chunks that end inside blocks
        window_pages = math.ceil((31 + step_tokens) / 4) + 1  # as vLLM reserves them
        pages = 1 + TOKENS_MAX // 16 + window_pages  # with the null page
        alone = {"asynchronous": False, "lagging": False, "drafts": 0, "other": "", "encoder_tokens": 0}
        return replace(settings, pages=pages, step_tokens=step_tokens, chunk_tokens=0, **alone)
    kinds = settings.kinds
    if rng.random() < 0.5:
        kinds = tuple("narrow" if kind == "fine" else kind for kind in kinds)
    # A drafter's window of whole blocks would keep vLLM from ending hits inside a block.
    has_drafter = kinds == ("full",) or (not settings.match_unit and rng.random() < 0.3)
    added = ("drafter",) * has_drafter + ("ring",) * (rng.random() < 0.2)
    lookahead = rng.random() < 0.3
    return replace(
        settings,
        kinds=kinds + added,
        pages=settings.pages + _pages_of_one_request(added),
        drafts=rng.choice((1, 3)) if has_drafter or lookahead else settings.drafts,
        lookahead=lookahead,
        hosts=2 if rng.random() < 0.2 else settings.hosts,
    )


def _with_turns_and_stalls(rng: random.Random, settings: Settings, operations: list[Operation]) -> Iterator[Operation]:
    """Yield the operations with next turns, with saves that a request overtakes, and with steps without an agent."""
    fresh_texts = itertools.count(FRESH_TEXT, 2)
    for operation in operations:
        if isinstance(operation, Ask) and operation.text < TEXTS and rng.random() < 0.2:
            conversation = _turns_in_one_block if settings.match_unit and rng.random() < 0.7 else _turn_after_answer
            first = replace(operation, text=next(fresh_texts), tokens=rng.randint(1, 150), turn=False)
            yield from (operation, *conversation(rng, settings, first))
        elif isinstance(operation, Read) and rng.random() < 0.25:
            yield operation
            outputs = rng.randint(60, 190)  # only a running request takes pages without waiting for their saves
            yield Ask(operation.replica, next(fresh_texts), rng.randint(1, 16), outputs)
            yield from (Step(operation.replica, 2), Step(operation.replica, outputs, stalls=True))
            yield replace(operation, replica=_next_replica(settings, operation.replica), blocks=rng.choice((1, 2)))
        elif isinstance(operation, RestartAgent):
            yield replace(operation, host=rng.randrange(settings.hosts), steps=rng.choice((0, 8, 48)))
        elif isinstance(operation, Shortage) and settings.hosts > 1:
            yield from _on_two_hosts(rng, [operation])
        else:
            yield operation
    if settings.save and rng.random() < 0.3:
        yield from _after_superseded_checkpoint(rng, rng.randrange(len(settings.nodes)), fresh_texts)


def _after_superseded_checkpoint(rng: random.Random, replica: int, texts: Iterator[int]) -> Iterator[Operation]:
    """Let vLLM hit or reuse the pages of a superseded checkpoint before they have moved to the head of its queue."""
    yield from (Reset(replica), Shortage(replica))  # they move only once vLLM runs out of empty pages
    first = Ask(replica, next(texts), rng.randint(17, 48))
    for ask in (first, replace(first, tokens=first.tokens + 48), Ask(replica, next(texts), 1)):
        yield from (ask, Finish(replica))
    yield rng.choice((replace(first, outputs=8), Update(replica, 3)))  # after an update, no request waits for saves
    for _ in range(3):
        yield Ask(replica, next(texts), TEXT_TOKENS)


def _next_replica(settings: Settings, replica: int) -> int:
    return (replica + 1) % len(settings.nodes)


def _turn_after_answer(rng: random.Random, settings: Settings, first: Ask) -> Iterator[Operation]:
    """Let another replica continue an answer that ends near a block boundary. Its last token has no KV."""
    outputs = -first.tokens % 16 + rng.choice((16, 32)) + rng.choice((-1, 0, 0, 1))
    yield from (replace(first, outputs=outputs), Finish(first.replica))
    reader = _next_replica(settings, first.replica)
    yield from (replace(first, replica=reader, turn=True), Finish(reader))


def _turns_in_one_block(rng: random.Random, settings: Settings, first: Ask) -> Iterator[Operation]:
    """Let another replica ask for a prompt that ends at or just after the last of two close checkpoints."""
    unit = settings.match_unit
    second = replace(first, tokens=first.tokens + unit, outputs=rng.choice((1, 20)))  # which replaces its page's hash
    yield from (replace(first, outputs=1), Finish(first.replica), second, Finish(first.replica))
    checkpoint = (second.tokens - 1) // unit * unit
    reader = _next_replica(settings, first.replica)
    yield from (replace(first, replica=reader, tokens=checkpoint + rng.choice((0, 1, unit))), Finish(reader))


def _with_partial_hits(rng: random.Random, settings: Settings, operations: list[Operation]) -> Scenario:
    """Let hits end inside a block, and let other replicas continue many prompts by a few tokens."""
    has_window = rng.random() < 0.2  # whose blocks must be one unit
    settings = replace(
        settings,
        kinds=settings.kinds + ("fine",) * has_window,
        pages=settings.pages + COPIED_PAGES + _pages_of_one_request(("fine",)) * has_window,
        match_unit=4 if has_window else rng.choice((1, 2, 4, 8)),
        kernel_checkpoints=rng.random() < 0.4,
        hosts=rng.choice((1, 1, 2)),
    )
    extended: list[Operation] = []
    for operation in operations:
        extended.append(operation)
        while isinstance(operation, Ask) and operation.text < TEXTS and rng.random() < 0.5:
            wait = Finish(operation.replica) if rng.random() < 0.5 else Step(operation.replica, rng.randint(2, 8))
            tokens = min(TEXT_TOKENS, operation.tokens + rng.choice((0, rng.randint(1, 8), rng.randint(1, 40))))
            operation = replace(operation, replica=rng.randrange(len(settings.nodes)), tokens=tokens)
            extended += (wait, operation)
    return Scenario(settings, extended)


def has_partial_hits(seed: int) -> bool:
    """Return whether a seed's hits may end inside a block."""
    return bool(generate(seed).settings.match_unit)


def _on_two_hosts(rng: random.Random, operations: list[Operation]) -> Iterator[Operation]:
    """Yield the operations, with those on an agent applied to either host of the replica or to both."""
    for operation in operations:
        if isinstance(operation, Shortage | RestartAgent):
            for host in rng.choice(((0,), (1,), (0, 1))):
                yield replace(operation, host=host)
        else:
            yield operation


def _with_training(rng: random.Random, replicas: int, operations: list[Operation]) -> Iterator[Operation]:
    """Yield the operations between the updates of an asynchronous trainer, which never resets a cache.

    Most requests have the number of the last update as their salt. Others continue an older rollout, or have the next
    salt too early.
    """
    step = 0
    for operation in operations:
        if isinstance(operation, Ask | Read):
            salt = max(0, step + rng.choice((0, 0, 0, -1, -1, 1)))
            yield replace(operation, salt=salt)
            continue
        yield operation
        if not isinstance(operation, Step | Finish) or rng.random() > 0.15:
            continue
        step += 1
        for replica in range(replicas):
            if rng.random() < 0.9:
                yield from (Pause(replica, "keep", clear=False), Update(replica, step), Resume(replica))


def _with_shortages(rng: random.Random, replicas: int, operations: list[Operation]) -> Iterator[Operation]:
    """Yield the operations while memory is mostly short. It changes between steps, when requests may be held."""
    restart_rate = 0.1 if rng.random() < 0.1 else 0.0
    for replica in range(replicas):
        yield Shortage(replica, rng.random() < 0.8)
    for operation in operations:
        yield operation
        if not isinstance(operation, Step):
            continue
        if rng.random() < 0.2:
            yield Shortage(operation.replica, rng.random() < 0.7)
        if rng.random() < 0.05:
            yield Abort(operation.replica, rng.randrange(4))
        if rng.random() < restart_rate:
            yield RestartAgent(operation.replica)


def has_shortage(seed: int) -> bool:
    """Return whether a seed's scenario switches late saves."""
    return any(isinstance(operation, Shortage) for operation in generate(seed).operations)


def _pages_of_one_request(kinds: tuple[str, ...]) -> int:
    return sum({"full": 14, "window": 14, "fine": 54, "state": 4, "drafter": 14, "ring": 1}[kind] for kind in kinds)


def _settings(rng: random.Random) -> Settings:
    kinds, asynchronous = rng.choice(MODELS), rng.random() < 0.4
    if rng.random() < 0.6:
        transfer = {"save": rng.random() < 0.7}
    else:
        sizes = {"chunk_blocks": 1 if "fine" in kinds else rng.choice((1, 1, 2)), "pool_chunks": rng.choice((24, 128))}
        transfer = {"connector": "offloading", **sizes}
    return Settings(
        nodes=rng.choice(((0, 1), (0, 1), (0, 0), (0, 1, 2), (0, 0, 1))),
        kinds=kinds,
        pages=_pages_of_one_request(kinds) + rng.choice((1, 1, 4, 8, 48)),
        priorities=rng.random() < 0.5,
        step_tokens=rng.choice((40, 80, 256)),
        chunk_tokens=rng.choice((0, 0, 16, 40, 64)),
        reserve_prompt=rng.random() < 0.6,
        retention=rng.choice((None, None, 0)),
        asynchronous=asynchronous,
        lagging=asynchronous and rng.random() < 0.6,
        drafts=rng.choice((0, 0, 0, 1, 3)),
        encoder_tokens=IMAGE_TOKENS * rng.choice((0, 0, 2, 8)),
        adapter_slots=rng.choice((0, 0, 0, 0, 0, 1, ADAPTERS)),
        other=rng.choice(("", "", "", "", "", "first", "last")),
        transfer_steps=rng.choice((0, 1, 1, 1, 2, 4)),
        **transfer,
    )


class _Operations:
    """The generator of one scenario's operations."""

    def __init__(self, rng: random.Random, settings: Settings) -> None:
        self._rng, self._settings = rng, settings
        self._replicas = range(len(settings.nodes))
        self._texts = rng.sample(range(TEXTS), rng.randint(2, TEXTS))
        self._new_texts = itertools.count(TEXTS, 2)  # even texts share no prefix
        self._weights = [0 for _ in self._replicas]
        self._asked: dict[tuple[int, int], None] = {}  # texts and their adapters, oldest first

    def generate(self, *, overloaded: bool) -> Iterator[Operation]:
        """Yield the operations."""
        rng = self._rng
        rates = {self._burst: 6, self._steps: 2, self._finish: 2, self._read: 1, self._overload: 12 * overloaded}
        optional = {self._abort: 2, self._reset: 2, self._pause: 1, self._update: 3, self._fail_load: 1}
        rates |= {kind: rate for kind, rate in optional.items() if rng.random() < 0.45}
        if self._settings.encoder_tokens and not overloaded:  # the encoder cache matters only with updates
            rates[self._update] = 3
        if self._settings.adapter_slots:
            rates[self._replace_adapter] = 3
        if rng.random() < 0.06:  # a restart takes as long as several scenarios
            rates[self._restart] = 1
        replica = 0
        for kind in rng.choices(list(rates), list(rates.values()), k=rng.randint(6, 20)):
            if rng.random() < 0.3:
                replica = rng.choice(self._replicas)
            yield from kind(replica)
            if rng.random() < 0.6:
                yield Audit()
        yield from self._read_back()

    def _read_back(self) -> Iterator[Operation]:
        """Let an empty replica read what the others have published last, under the weights of one of them."""
        rng = self._rng
        for replica in self._replicas:
            yield Finish(replica)
        yield Audit()
        reader = rng.choice(self._replicas)
        yield from (Pause(reader), Update(reader, rng.choice(self._weights)), Resume(reader))
        for text, adapter in list(self._asked)[-2:]:
            yield Read(reader, text, rng.randint(1, 3), rng.random() < 0.4, adapter)

    def _adapter(self) -> int:
        return self._rng.randint(0, ADAPTERS) if self._settings.adapter_slots else 0

    def _burst(self, replica: int) -> Iterator[Operation]:
        for _ in range(self._rng.choice((1, 2, 3, 6))):
            yield self._ask(replica)
            if self._rng.random() < 0.8:
                yield Step(replica, self._rng.randint(1, 3))

    def _overload(self, replica: int) -> Iterator[Operation]:
        """Let short urgent requests arrive during a long prompt, all of them new."""
        rng = self._rng
        if rng.random() < 0.7:
            yield Finish(replica)
        if rng.random() < 0.8:  # vLLM does not split a prompt that has the engine to itself
            yield Ask(replica, next(self._new_texts), rng.randint(1, 16), outputs=rng.randint(4, 8))
        yield Ask(replica, next(self._new_texts), TEXT_TOKENS, rng.randint(1, 4), 2 * self._settings.priorities)
        for _ in range(rng.choice((1, 1, 2))):
            yield Step(replica, rng.choice((1, 1, 2, 3)))
            yield Ask(replica, next(self._new_texts), rng.randint(49, 100), rng.randint(1, 2))
        yield Finish(replica)

    def _ask(self, replica: int) -> Ask:
        rng, text, adapter, other = self._rng, self._rng.choice(self._texts), self._adapter(), None
        self._asked[text, adapter] = self._asked.pop((text, adapter), None)
        if self._settings.other and rng.random() < 0.4:
            blocks = rng.randint(1, 6)
            other = OtherLoad(blocks, rng.randint(0, blocks), rng.random() < 0.5, rng.random() < 0.85)
        return Ask(
            replica,
            text,
            tokens=rng.choice((TEXT_TOKENS, rng.randint(1, TEXT_TOKENS), 16 * rng.randint(1, 12) + rng.randint(0, 1))),
            outputs=rng.choice((1, rng.randint(1, 8), rng.randint(8, 40))),
            priority=rng.randrange(3) if self._settings.priorities else 0,
            turn=rng.random() < 0.2,
            adapter=adapter,
            inplace=bool(adapter) and rng.random() < 0.15,
            other=other,
        )

    def _steps(self, replica: int) -> Iterator[Operation]:
        yield Step(replica, self._rng.randint(1, 12))

    def _finish(self, replica: int) -> Iterator[Operation]:
        yield Finish(replica)

    def _read(self, replica: int) -> Iterator[Operation]:
        rng = self._rng
        yield Read(replica, rng.choice(self._texts), rng.randint(1, 6), rng.random() < 0.3, self._adapter())

    def _abort(self, replica: int) -> Iterator[Operation]:
        yield Abort(replica, self._rng.randrange(4))

    def _reset(self, replica: int) -> Iterator[Operation]:
        rng = self._rng
        if rng.random() < 0.8:
            yield Reset(replica, running=rng.random() < 0.6, connector=rng.random() < 0.7)
        if self._settings.encoder_tokens and rng.random() < 0.3:
            yield ResetEncoder(replica)

    def _pause(self, replica: int, *meanwhile: Operation) -> Iterator[Operation]:
        rng = self._rng
        yield Pause(replica, rng.choice(("abort", "keep")), clear := rng.random() < 0.7, clear and rng.random() < 0.3)
        yield from meanwhile
        yield Resume(replica)

    def _update(self, first: int) -> Iterator[Operation]:
        rng, weights = self._rng, self._rng.randrange(3)
        for replica in self._replicas:
            if replica != first and rng.random() < 0.3:
                continue
            self._weights[replica] = weights
            update = Update(replica, weights, rng.choice(("update_weights", "reload_weights")))
            if rng.random() < 0.3:
                yield from self._pause(replica, update)
                continue
            for optional in (self._finish, self._reset):
                if rng.random() < 0.5:
                    yield from optional(replica)
            yield update
            if rng.random() < 0.75:
                yield from self._reset(replica)

    def _replace_adapter(self, replica: int) -> Iterator[Operation]:
        rng, adapter = self._rng, self._rng.randint(1, ADAPTERS)
        if rng.random() < 0.8:
            yield WriteAdapter(adapter, rng.randint(1, 3))
        for each in self._replicas:
            if rng.random() < 0.6:
                yield LoadAdapter(each, adapter, unload=rng.random() < 0.3)

    def _fail_load(self, replica: int) -> Iterator[Operation]:
        yield FailLoad(replica)

    def _restart(self, replica: int) -> Iterator[Operation]:
        yield RestartAgent(replica)
