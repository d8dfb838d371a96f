"""What the agent said about the keys of each waiting request. Sans-IO: no vLLM, no client, no clock.

vLLM asks for every key of a waiting request on every scheduler step. The agent is asked once per request and run of
keys; every later question is answered from here. Rules:

1. An answer holds until the request is scheduled, preempted or finished; then a new question is sent.
2. A request waits for an answer for as long as computing what it asks for would take, and no longer than the deadline.
   Then these keys are misses for it, also if the answer comes later. Requests do not wait one by one for an agent that
   hangs: while a question is open past the deadline, none is asked (:meth:`LookupTable.silent`).
3. A key whose load failed for a request stays a miss for that request to its end, or it would be tried for ever.
4. A request is promised no more blocks than the primary tier has slots, and each one once: what was loaded and is
   looked up again has been evicted meanwhile, and would push the next one out.
5. All requests together are promised no more than that either: else the blocks of one would push out those of another
   before they are used. Who finds no room waits until others are scheduled, in the order of asking
   (:meth:`LookupTable.has_room`). An engine may have reasons of its own to leave these aside (too many adapters, say),
   so once nobody has moved for twice as long as computing a request takes, it is computed. Where that is not known,
   the next that asks is let in after as long as a load may take.
6. Everything is bounded: requests, and questions in flight (the oldest is forgotten, its keys time out).
"""

from __future__ import annotations

import enum
import math
from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

STUCK_AFTER: Final = 2.0
"""Times what computing takes: loads that are worth it are quicker, so whoever has room should have moved by then."""


class Answer(enum.Enum):
    """What is known of one key for one request."""

    UNKNOWN = "unknown"  # not asked yet
    PENDING = "pending"
    LOCAL = "local"  # the node's own agent has it
    PEER = "peer"  # a live peer has it
    MISS = "miss"

    @property
    def is_hit(self) -> bool:
        return self in (Answer.LOCAL, Answer.PEER)


class _Question(NamedTuple):
    request_id: str
    keys: tuple[bytes, ...]
    asked_at: float


class _Request:
    __slots__ = ("answers", "asked_from", "deadlines", "failed", "hits", "loaded", "promised", "room", "worth_s")

    def __init__(self) -> None:
        self.answers: dict[bytes, Answer] = {}
        self.deadlines: dict[bytes, float] = {}  # keys whose answer is awaited -> until when
        self.failed: set[bytes] = set()
        self.promised: set[bytes] = set()
        self.loaded: set[bytes] = set()
        self.asked_from: dict[int, int] = {}  # by group: the position of its first question
        self.hits = 0
        self.room = 0  # slots of the primary tier that are left to it
        self.worth_s = 0.0  # what computing all that was asked for would take


class LookupTable:
    """Answers per (request, key). For one thread: the scheduler's.

    Args:
        deadline_s: after so long without an answer the agent counts as hanging.
        promised_max: blocks that may be promised at once: the slots of the primary tier.
        turn_s: how long a request waits for room while no other one gets or leaves any.
        requests_max: requests that may have answers at once; beyond it, the oldest request's answers are forgotten.
        questions_max: questions that may be in flight at once.
    """

    def __init__(
        self,
        *,
        deadline_s: float,
        promised_max: int,
        turn_s: float,
        requests_max: int = 8192,
        questions_max: int = 4096,
    ) -> None:
        self._deadline_s = deadline_s
        self._promised_max = promised_max
        self._turn_s = turn_s
        self._requests_max = requests_max
        self._questions_max = questions_max
        self._requests: OrderedDict[str, _Request] = OrderedDict()
        self._questions: OrderedDict[int, _Question] = OrderedDict()
        self._room_taken = 0
        self._waits_for_room: str | None = None  # who comes next
        self._stuck_since: float | None = None  # somebody waits for room, and since then nobody got or left any
        self.timeouts = 0  # keys that became a miss by rule 2; the caller takes and clears it

    def check(self, request_id: str, key: bytes, now: float) -> Answer:
        """What is known of ``key``; a question past its deadline turns into a miss here."""
        request = self._requests.get(request_id)
        if request is None:
            return Answer.UNKNOWN
        if key in request.failed:
            return Answer.MISS
        answer = request.answers.get(key)
        if answer is not None:
            return answer
        deadline = request.deadlines.get(key)
        if deadline is None:
            return Answer.UNKNOWN
        if now < deadline:
            return Answer.PENDING
        late = [other for other, until in request.deadlines.items() if until <= now]
        self.timeouts += self._resolve(request, late, Answer.MISS)
        return Answer.MISS

    def to_ask(
        self, request_id: str, key: bytes, positions: Mapping[bytes, int], group: int, *, windowed: bool = False
    ) -> list[bytes]:
        """Return an unknown key and the unknown keys that vLLM will look up after it, in the order of ``positions``.

        vLLM scans a full-attention group forward from the first block that the engine lacks, and a windowed group
        backward. A key below the group's first question also shows a backward scan.

        Args:
            positions: end token of each key of the request and group, as far as the engine tells; may lack ``key``.
            group: the KV-cache group that ``key`` and ``positions`` belong to.
        """
        request = self._request(request_id)
        start = positions.get(key)
        if start is None:
            return [key]
        backward = windowed or start < request.asked_from.setdefault(group, start)
        return [
            k
            for k, position in positions.items()
            if (position <= start if backward else position >= start)
            and not (k in request.answers or k in request.deadlines or k in request.failed)
        ]

    def expects_answer(self, now: float) -> bool:
        """Return whether a question is in flight and none is past the deadline."""
        return bool(self._questions) and not self.silent(now)

    def silent(self, now: float) -> bool:
        """Whether the agent owes an answer for longer than the deadline."""
        oldest = next(iter(self._questions.values()), None)
        return oldest is not None and now - oldest.asked_at > self._deadline_s

    def asked(
        self, request_id: str, keys: Iterable[bytes], question: int, now: float, wait_s: float = math.inf
    ) -> None:
        """A question for ``keys`` is on its way as number ``question``; its answer is worth waiting for so long."""
        keys = tuple(keys)
        self._questions[question] = _Question(request_id, keys, now)
        if len(self._questions) > self._questions_max:
            self._questions.popitem(last=False)
        request = self._request(request_id)
        request.worth_s += wait_s
        for key in keys:
            request.deadlines[key] = now + min(wait_s, self._deadline_s)

    def refused(self, request_id: str, keys: Iterable[bytes]) -> None:
        """The question could not be sent: misses, until the request is scheduled or ends."""
        self._resolve(self._request(request_id), keys, Answer.MISS)

    def answered(self, question: int, sources: Sequence[str | None], now: float) -> float | None:
        """The agent answered: per key of the question ``"local"``, ``"peer"`` or None for nobody.

        Returns:
            How long the answer took, in seconds; None if nobody waits for it any more.
        """
        asked = self._questions.pop(question, None)
        request = self._requests.get(asked.request_id) if asked is not None else None
        if asked is None or request is None:
            return None
        awaited = False
        for key, source in zip(asked.keys, sources, strict=True):
            # A key that is not awaited any more was settled by its deadline (rule 2).
            if request.deadlines.pop(key, None) is not None:
                request.answers[key] = Answer(source) if source is not None else Answer.MISS
                request.hits += source is not None
                awaited = True
        return now - asked.asked_at if awaited else None

    def lost(self, question: int) -> int:
        """The agent went away with the question: its keys are misses. Returns how many."""
        asked = self._questions.pop(question, None)
        request = self._requests.get(asked.request_id) if asked is not None else None
        if asked is None or request is None:
            return 0
        return self._resolve(request, [key for key in asked.keys if key in request.deadlines], Answer.MISS)

    def has_room(self, request_id: str, now: float) -> bool:
        """Whether the request's hits may be brought now: rule 5. A request that is alone always has room.

        If they will not be, they are misses from now on.
        """
        request = self._request(request_id)
        if request.room:
            return True
        wanted = max(1, min(request.hits, self._promised_max))
        fits = self._room_taken + wanted <= self._promised_max and self._waits_for_room in (None, request_id)
        if self._room_taken and not fits:
            self._waits_for_room = self._waits_for_room or request_id
            self._stuck_since = now if self._stuck_since is None else self._stuck_since
            stuck_s = now - self._stuck_since
            if stuck_s > STUCK_AFTER * request.worth_s:
                self._resolve(request, [key for key, answer in request.answers.items() if answer.is_hit], Answer.MISS)
                self._leave_line(request_id)
                return False
            if stuck_s <= self._turn_s:
                return False
            self._waits_for_room = None  # who is held up, too, or it would have been let in
        request.room = wanted
        self._room_taken += wanted
        self._stuck_since = None
        self._leave_line(request_id)
        return True

    def promise(self, request_id: str, key: bytes) -> bool:
        """Whether a hit on ``key`` may be told to the engine, which then allocates a slot and loads it: rule 4."""
        request = self._request(request_id)
        if key in request.promised:
            return key not in request.loaded
        if len(request.promised) >= self._promised_max:
            return False
        request.promised.add(key)
        return True

    def loaded(self, request_id: str, keys: Iterable[bytes]) -> None:
        """``keys`` are in the primary tier now, for this request."""
        request = self._requests.get(request_id)
        if request is not None:
            request.loaded.update(keys)

    def load_failed(self, request_id: str, keys: Iterable[bytes]) -> None:
        """Loading ``keys`` for this request failed: rule 3."""
        request = self._requests.get(request_id)
        if request is not None:
            request.failed.update(keys)

    def loading(self, request_id: str) -> None:
        """A load for this request begins; makes sure that its failure will be remembered."""
        self._request(request_id)

    def scheduled(self, request_id: str) -> None:
        """The request left or re-entered the waiting queue: rule 1. Failed loads stay known."""
        request = self._requests.get(request_id)
        if request is None:
            return
        self._leave_room(request_id, request)
        if request.failed:
            request.hits, request.worth_s = 0, 0.0
            for table in (request.answers, request.deadlines, request.asked_from, request.promised, request.loaded):
                table.clear()
        else:
            del self._requests[request_id]

    def running(self, request_ids: Iterable[str]) -> None:
        """These are being computed, and need no room. Not every vLLM names requests that go on after they were
        preempted among those that were scheduled."""
        if not self._room_taken:
            return
        for request_id in request_ids:
            request = self._requests.get(request_id)
            if request is not None:
                self._leave_room(request_id, request)

    def finished(self, request_id: str) -> None:
        """The request ended; nothing of it is kept. An answer still on its way will be dropped."""
        request = self._requests.pop(request_id, None)
        if request is not None:
            self._leave_room(request_id, request)

    def _leave_room(self, request_id: str, request: _Request) -> None:
        if request.room:
            self._room_taken -= request.room
            self._stuck_since = None
        request.room = 0
        self._leave_line(request_id)

    def _leave_line(self, request_id: str) -> None:
        if self._waits_for_room == request_id:
            self._waits_for_room = None

    def __len__(self) -> int:
        return len(self._requests)

    def _request(self, request_id: str) -> _Request:
        request = self._requests.get(request_id)
        if request is None:
            request = self._requests[request_id] = _Request()
            if len(self._requests) > self._requests_max:
                self._leave_room(*self._requests.popitem(last=False))
        return request

    @staticmethod
    def _resolve(request: _Request, keys: Iterable[bytes], answer: Answer) -> int:
        keys = tuple(keys)
        for key in keys:
            request.deadlines.pop(key, None)
            request.answers[key] = answer
        return len(keys)
