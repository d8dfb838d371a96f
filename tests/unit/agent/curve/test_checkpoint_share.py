"""Each conversation needs one checkpoint, however many turns it has."""

from __future__ import annotations

from p2pkv.agent.curve import checkpoint_share
from p2pkv.agent.curve.checkpoint_share import CheckpointShare
from tests.unit.agent.curve.prompts import prompt

AMPLE_BYTES = 1 << 40


def test_turns_replace_each_other_and_shared_prefixes_count_once() -> None:
    conversations = CheckpointShare()
    for blocks in 10, 20, 30, 20:
        for name in range(5):
            conversations.add(prompt("system", 100) + prompt(name, 30)[: 8 * blocks], 1, 10, AMPLE_BYTES)
    assert conversations.share == 5 * 10 / (100 + 5 * 30 + 5 * 10)


def test_share_follows_the_conversations_that_memory_could_hold() -> None:
    conversations = CheckpointShare()
    for name in range(100):
        conversations.add(prompt(name, 10), 1, 10, 1_000)
    assert conversations.share == 0.5
    for name in range(100, 110):
        conversations.add(prompt(name, 90), 1, 10, 1_000)
    assert conversations.share == 0.1


def test_oldest_prompts_are_forgotten_although_memory_could_hold_them() -> None:
    conversations = CheckpointShare()
    conversations.add(prompt("hybrid", 10), 1, 10, AMPLE_BYTES)
    for name in range(checkpoint_share.PROMPTS_MAX):
        conversations.add(prompt(name, 1), 1, 0, AMPLE_BYTES)
    assert conversations.share == 0
