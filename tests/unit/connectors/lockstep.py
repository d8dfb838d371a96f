"""Runs the registrations of a replica's ranks under virtual time, on a model of the driver."""

import heapq
import itertools
import random
import threading
from types import SimpleNamespace
from typing import NamedTuple

from p2pkv.gpu_costs import REGISTRATION_S_PER_BYTE

CALLS_S = 2.4
"""The time that all calls of one rank take, if none waits."""
START_SPREAD_S = 0.4
CLOCK_SKEW_S = 0.003
SLOW_CALL = 10
TIMEOUT_S = 60
UNMAPPED = 1 << 60


class Calls(NamedTuple):
    """The times of registering, or of unregistering."""

    own_s: float  # of one rank's calls, if none waits
    stalled_s: float  # during which any rank was in a call
    duration_s: float

    @property
    def stalled_share(self):
        return self.stalled_s / self.duration_s


class _Scheduler:
    """Runs one thread at a time, and advances the time when that thread sleeps or leaves."""

    def __init__(self, threads):
        self.now = 0.0
        self.finished = threading.Event()
        self._running = threads
        self._sleepers = []
        self._order = itertools.count()
        self._lock = threading.Lock()

    def sleep(self, seconds):
        woken = threading.Event()
        with self._lock:
            heapq.heappush(self._sleepers, (self.now + seconds, next(self._order), woken))
        self.leave()
        assert woken.wait(TIMEOUT_S)

    def leave(self):
        with self._lock:
            self._running -= 1
            if self._running:
                return
            if not self._sleepers:
                self.finished.set()
                return
            self.now, _, woken = heapq.heappop(self._sleepers)
            self._running = 1
            woken.set()


class Ranks:
    """Ranks that start at different times. The hosts' wall clocks nearly agree, and their monotonic clocks do not.

    Args:
        runtime: a private copy of ``cuda_runtime``, whose calls go to ``driver``.
        serial_share: the share of each call that holds a lock of the whole host.
        slow_s: the additional time of one call of the first rank.
    """

    def __init__(self, runtime, driver, count, chunk_bytes, *, hosts=1, serial_share=0.0, slow_s=0.0):
        self._runtime = runtime
        self._count = count
        self._call_s = chunk_bytes * REGISTRATION_S_PER_BYTE
        self._chunks = round(CALLS_S / self._call_s)
        self._serial_share = serial_share
        self._slow_s = slow_s
        self._unlocked_at = [0.0] * hosts
        self._rng = random.Random(0)
        self._starts = [self._rng.uniform(0, START_SPREAD_S) for _ in range(count)]
        self._thread = threading.local()
        self._scheduler = None
        self._intervals = []
        runtime.CHUNK_BYTES = chunk_bytes
        runtime.time = self
        runtime.enter_device = self._enter
        runtime._registering = threading.Semaphore(count)  # each rank is a process, and has its own lock
        driver.cudaHostRegister = self._call
        driver.cudaHostUnregister = self._call

    def register_and_release(self):
        """Return the times of registering an arena on all ranks, and then those of unregistering it."""
        length = self._chunks * self._runtime.CHUNK_BYTES
        self._scheduler = _Scheduler(self._count)
        registrations = [self._runtime.HostRegistration(rank, UNMAPPED, length) for rank in range(self._count)]
        assert all(each.wait(TIMEOUT_S) for each in registrations)
        registering = self._finish()
        self._scheduler = _Scheduler(self._count)
        for each in registrations:
            each.release()
        return [registering, self._finish()]

    def monotonic(self):
        return self._join().now + 1_234.567 * self._thread.host

    def time(self):
        return self._join().now + 1.8e9 + CLOCK_SKEW_S * self._thread.host

    def sleep(self, seconds):
        if self._thread.calls < self._chunks:
            self._scheduler.sleep(seconds)

    def _enter(self, rank):
        self._thread.rank = rank
        self._thread.host = rank % len(self._unlocked_at)
        self._thread.scheduler = None

    def _join(self):
        if self._thread.scheduler is not self._scheduler:
            self._thread.scheduler = self._scheduler
            self._thread.calls = 0
            self._scheduler.sleep(self._starts[self._thread.rank])
        return self._scheduler

    def _call(self, *arguments):
        scheduler = self._join()
        thread = self._thread
        began = scheduler.now
        call_s = self._call_s * self._rng.uniform(0.9, 1.1)
        locked_s = self._serial_share * call_s
        self._unlocked_at[thread.host] = max(began, self._unlocked_at[thread.host]) + locked_s
        ended = self._unlocked_at[thread.host] + call_s - locked_s
        if thread.rank == 0 and thread.calls == SLOW_CALL:
            ended += self._slow_s
        self._intervals.append((began, ended))
        scheduler.sleep(ended - began)
        thread.calls += 1
        if thread.calls == self._chunks:
            scheduler.leave()
        return SimpleNamespace(value=0)

    def _finish(self):
        assert self._scheduler.finished.wait(TIMEOUT_S)
        stalled_s = 0.0
        stalled_until = 0.0
        for began, ended in self._intervals:
            stalled_s += max(0.0, ended - max(began, stalled_until))
            stalled_until = max(stalled_until, ended)
        self._intervals.clear()
        self._unlocked_at = [0.0] * len(self._unlocked_at)
        return Calls(self._chunks * self._call_s, stalled_s, stalled_until)
