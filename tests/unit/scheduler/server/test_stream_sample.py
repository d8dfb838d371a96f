"""Which streams the endpoint picker reads."""

import contextlib

from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.server.stream_sample import LONG_PREFILL_S, LONG_STREAMS_MAX, PER_ENGINE, STREAMS_MIN, StreamSample


def test_sample_is_bounded_and_covers_every_engine():
    sample, (a, b) = StreamSample(), (Endpoint(f"http://{name}", 0) for name in "ab")

    def read_of_many(endpoint, prefill_s):
        offered = (sample.includes(endpoint, prefill_s, "", 0.0) for _ in range(200))
        return len([streams.enter_context(sample.reading(endpoint)) for included in offered if included])

    for _ in range(2):
        with contextlib.ExitStack() as streams:
            assert read_of_many(a, 0.0) == STREAMS_MIN
            assert read_of_many(a, LONG_PREFILL_S) == LONG_STREAMS_MAX - STREAMS_MIN
            assert read_of_many(b, LONG_PREFILL_S) == PER_ENGINE
