"""SGLang's waiting queue before a radix tree with a linker."""

import itertools
import random
import threading
from array import array

from p2pkv.testing.cell import wait_until
from tests.conformance.replicas.sglang import BEFORE_1_0, PAGE
from tests.conformance.replicas.sglang_ranks import Req

# isort: split
from sglang.srt.mem_cache.base_prefix_cache import EvictParams, InitLoadBackParams
from sglang.srt.sampling.sampling_params import SamplingParams

from p2pkv.connectors.sglang import lookups, pin_budget


class Queue:
    def __init__(self, tree):
        self.tree = tree
        self.waiting = []
        self._numbers = itertools.count()

    def add(self, tokens):
        request = Req(f"request {next(self._numbers)}", "", array("q", tokens), SamplingParams())
        if BEFORE_1_0:  # its scheduler is hooked instead
            self.tree.linker.cache_linker.enqueue(self.tree.linker, request)
        else:
            self.tree.linker.prefetch(request)
        self.waiting.append(request)
        return request

    def step(self):
        """Return the requests that the scheduler could admit."""
        self.tree.check_hicache_events()
        return [request for request in self.waiting if self.tree.check_prefetch_progress(request.cache_request_handle)]

    def wait_for(self, request):
        """Run steps until a request is ready, and return all that are."""
        ready = []

        def is_ready():
            ready[:] = self.step()
            return request in ready

        wait_until(is_ready, "a request is never admitted")
        return ready

    def admit(self, request):
        """Load a request's hit, and return its number of tokens."""
        self.waiting.remove(request)
        request.init_next_round_input(self.tree)
        if not request.host_hit_length:
            return 0
        params = InitLoadBackParams(request.best_match_node, request.host_hit_length, req=request)
        loaded, _ = self.tree.init_load_back(params)
        self.tree.ready_to_load_host_cache()
        assert not self.tree.linker.finish_loads(), "SGLang aborts the request"
        return loaded

    def abort(self, request):
        self.waiting.remove(request)
        self.tree.linker.release_request(request.rid if BEFORE_1_0 else request.cache_request_handle)

    def evict(self, tokens):
        self.tree.evict(EvictParams(num_tokens=tokens))


def run_random_queue(rank, prompts):
    """Serve requests on a rank whose fetches are delayed and fail at random. Return each admission's step and hit."""
    shared, own = random.Random(0), random.Random(rank.rank)
    hold = rank.p2pkv.store.hold

    def unreliable_hold(layout, keys):
        threading.Event().wait(own.random() / 200)
        return hold(layout, [bytes(32) if own.random() < 0.05 else key for key in keys])

    rank.p2pkv.store.hold = unreliable_hold
    pin_budget.REQUESTS_MAX = lookups.RUNNING_MAX = 3
    lookups.STALE_TOKENS_MIN = PAGE
    queue, admitted = Queue(rank.tree), []
    for step in itertools.count():
        lookups.STALE_S = 0 if own.random() < 0.1 else 60
        lookups.PIN_TTL_S = 0 if own.random() < 0.02 else 60
        if len(admitted) >= 60 and not queue.waiting:
            break
        if len(admitted) < 60 and len(queue.waiting) < 8 and shared.random() < 0.5:
            queue.add(shared.choice(prompts))
        if queue.waiting and shared.random() < 0.01:
            queue.abort(shared.choice(queue.waiting))
        if shared.random() < 0.02:
            shared.shuffle(queue.waiting)
        ready = queue.step()
        if ready and shared.random() < 0.5:
            admitted.append((step, ready[0].rid, queue.admit(ready[0])))
            rank.allocator.clear()
            rank.requests.clear()
    return admitted
