"""The order and the memory of a queue of keys."""

import sys

from p2pkv.agent.tiers.key_queue import SEGMENT_KEYS, KeyQueue


def test_segments_stay_small_and_ordered_and_shrink_with_their_keys():
    queue = KeyQueue()
    segments = [queue.append(key) for key in range(3 * SEGMENT_KEYS + 1)]
    assert len(set(segments)) == 4
    survivors = range(0, len(segments), 1_000)
    for key, segment in enumerate(segments):
        if key not in survivors:
            queue.remove(key, segment)
    assert list(queue) == list(survivors)
    assert sum(map(sys.getsizeof, queue._segments.values())) < 200 * len(survivors)
    for key in survivors:
        queue.remove(key, segments[key])
    assert not queue
