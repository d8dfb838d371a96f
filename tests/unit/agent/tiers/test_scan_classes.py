"""Each class of traffic on a disk that resists scans, compared with LRU on the same seeded requests."""

import pytest

from tests.unit.agent.tiers import scan_traffic
from tests.unit.agent.tiers.scan_traffic import CHATS, DISK_BLOCKS, SimulatedDisk, Traffic, hit_rates

LARGER_BLOCKS = CHATS.replace(model="larger", block_bytes=2 * CHATS.block_bytes)
VARIANTS = ["plain", "system prompt", "batch of another model", "two block sizes", "quota"]


def rates_of(scenario, variant, questions=1, **options):
    """Return the hit rates of a scenario, by class."""
    traffic = Traffic(
        system_blocks=4 if variant == "system prompt" else 0,
        batch_layout=LARGER_BLOCKS if variant == "batch of another model" else CHATS,
        questions=questions,
    )
    scenario(traffic)
    disk = SimulatedDisk(blocks=DISK_BLOCKS * (3 if variant in ("two block sizes", "quota") else 1), **options)
    if variant == "quota":
        disk.quota_blocks = DISK_BLOCKS

    def serve_both_groups(request):
        return min(disk.serve(request), disk.serve(request._replace(layout=LARGER_BLOCKS)))

    rates = hit_rates(traffic.requests, serve_both_groups if variant == "two block sizes" else disk.serve)
    disk.core.check_integrity()
    return rates


@pytest.mark.parametrize(
    ("scenario", "variant"),
    [
        (scan_traffic.chats_beside_batch, "plain"),
        (scan_traffic.chats_pause_during_batch, "plain"),
        (scan_traffic.chats_pause_during_batch, "batch of another model"),
        (scan_traffic.growing_chats_beside_batch, "system prompt"),
        (scan_traffic.large_chats_beside_batch, "plain"),
        *((scan_traffic.new_chats_beside_batch, variant) for variant in VARIANTS),
    ],
)
def test_chats_keep_hitting_where_lru_loses_them(scenario, variant):
    assert rates_of(scenario, variant, share_max=0)["later turn"] < 30
    assert min(rates_of(scenario, variant).values()) >= 99


@pytest.mark.parametrize(
    ("scenario", "variant", "questions"),
    [
        (scan_traffic.established_chats_beside_batch, "plain", 3),
        *((scan_traffic.established_chats_pause_during_batch, variant, 2) for variant in VARIANTS),
    ],
)
def test_several_questions_per_document_do_not_displace_chats(scenario, variant, questions):
    assert min(rates_of(scenario, variant, questions).values()) >= 99


@pytest.mark.parametrize(
    ("scenario", "variant", "loss_max"),
    [
        (scan_traffic.sessions_fill_the_disk, "plain", 0.5),
        (scan_traffic.slow_new_chats_beside_batch, "batch of another model", 1),
        *((scan_traffic.new_chats_after_ended_ones, variant, 3) for variant in VARIANTS),
        # Until their second turns arrive, these sessions cannot be told from a batch job.
        (scan_traffic.sessions_after_ended_ones, "plain", 8),
    ],
)
def test_no_class_loses_more_than_a_few_points_to_lru(scenario, variant, loss_max):
    rates = rates_of(scenario, variant)
    for kind, with_lru in rates_of(scenario, variant, share_max=0).items():
        assert with_lru > 90
        assert rates[kind] >= with_lru - loss_max, kind


def test_no_prefix_is_evicted_before_its_suffix():
    traffic = Traffic(system_blocks=4)
    traffic.rounds(traffic.chats(0.6), 4, batch=1, growth=2)
    traffic.sessions(1.2, 300)
    disk = SimulatedDisk()
    for number, request in enumerate(traffic.requests):
        disk.serve(request)
        earlier = traffic.requests[traffic.random.randrange(max(0, number - 200), number + 1)]
        assert b"\0\1" not in disk.core.present(CHATS.namespace, earlier.hashes)


def test_another_block_size_gets_the_room_between_returned_blocks():
    traffic = Traffic(batch_layout=LARGER_BLOCKS)
    chats = []
    for _ in range(DISK_BLOCKS // 40):
        traffic.first_turn()
        chats.append(traffic.first_turn())
        traffic.turn(chats[-1])
    traffic.batch(3)
    traffic.rounds(chats, 1)
    disk = SimulatedDisk()
    assert hit_rates(traffic.requests, disk.serve) == {"later turn": 100}
    assert disk.moved_blocks
    assert 2 * disk.core.count(LARGER_BLOCKS.namespace) > 0.55 * DISK_BLOCKS
    disk.core.check_integrity()
