"""The sessions of the capacity scenarios, and the traces that they follow."""

import itertools
import json
from statistics import fmean

import pytest

from p2pkv.bench.fleet import kv
from p2pkv.bench.fleet.capacity import profile
from p2pkv.bench.fleet.capacity.users import Population
from p2pkv.bench.fleet.client import random_prompt
from p2pkv.bench.fleet.layouts import Kind
from p2pkv.bench.fleet.sizing import Sizing
from p2pkv.errors import InvalidArgument

SIZING = Sizing(prompt_tokens=20_000, host_tokens=512_000, gpus=4, ttft_s=2.0, decode_per_s=20.0, window_s=30.0)


def users(population, count, content="a"):
    system_prompt = random_prompt("system", population.system_tokens)
    return [population.user(number, content, system_prompt) for number in range(count)]


@pytest.mark.parametrize("seed", "12")
def test_users_start_in_their_steady_state_with_the_long_tails(seed):
    population = Population(profile.AGENTIC, SIZING, seed)
    started = users(population, 100)
    sizes = [population.size_of(len(user.history.tokens)) for user in started]
    assert fmean(sizes) == pytest.approx(population.session_tokens, rel=0.04)
    assert sum(user.due_s < 1.5 for user in started) == pytest.approx(150 / population.cycle_s, rel=0.25)
    rounds = [[next(user.turns) for user in started] for _ in range(30)]
    later_tokens = fmean(population.size_of(len(turn.tokens)) for turn in itertools.chain(*rounds))
    assert later_tokens == pytest.approx(population.session_tokens, rel=0.08)
    assert fmean(turn.pause_s > 79 / 8 for turn in itertools.chain(*rounds)) == pytest.approx(0.1, abs=0.02)
    for turns in rounds:
        assert 8 <= sum(len(turn.answer) > 866 / 8 for turn in turns) <= 12
        assert max(len(turn.tokens) for turn in turns) <= SIZING.prompt_tokens


def test_users_send_at_their_steady_rate_from_the_start():
    population = Population(profile.AGENTIC, SIZING, "1")
    started = users(population, 150)
    window_s = 60
    sent = 0
    for user in started:
        due_s = user.due_s
        while due_s < window_s:
            sent += 1
            due_s += next(user.turns).cycle_s
    assert sent == pytest.approx(len(started) * window_s / population.cycle_s, rel=0.04)


def test_turns_include_their_answers_and_change_the_history_as_often_as_the_trace():
    population = Population(profile.AGENTIC, SIZING, "1")
    system_prompt = random_prompt("system", population.system_tokens)
    pairs = [pair for user in users(population, 40) for pair in itertools.pairwise(itertools.islice(user.turns, 60))]
    assert all(after.prompt.startswith(system_prompt) for _, after in pairs)
    assert all((before.session != after.session) == before.last for before, after in pairs)
    later = [(before, after) for before, after in pairs if not before.last]
    changed = [(before, after) for before, after in later if not after.prompt.startswith(before.tokens)]
    compacted = [after for before, after in changed if len(after.prompt) < len(before.tokens)]
    assert len(changed) / len(later) == pytest.approx(0.022, rel=0.15)
    assert len(compacted) / len(later) == pytest.approx(0.006, rel=0.4)
    own_start = len(system_prompt) + 64
    assert any(after.prompt.startswith(before.prompt[:own_start]) for before, after in changed)
    turn = later[0][0]
    assert "".join(kv.WORDS[index] for index in turn.answer) == kv.right_output(turn.prompt, len(turn.answer))


def test_only_the_seed_determines_lengths_and_pauses():
    def drawn(seed, content):
        (user,) = users(Population(profile.AGENTIC, SIZING, seed), 1, content)
        return [(len(turn.prompt), len(turn.answer), turn.pause_s) for turn in itertools.islice(user.turns, 50)]

    assert drawn("1", "a") == drawn("1", "b") != drawn("2", "a")


def test_a_hybrid_session_needs_one_checkpoint_and_no_system_prompt():
    windowed = Sizing(20_000, 512_000, 4, 2.0, 20.0, None, Kind.WINDOW)
    population = Population(profile.AGENTIC, windowed, "1")
    assert population.size_of(population.system_tokens + 1_000) == 1_000 + 5 * 128


def write_trace(directory, lines):
    path = directory / "trace.jsonl"
    path.write_text("\n".join(map(json.dumps, lines)))
    return path


def test_a_traces_pauses_and_inputs_exclude_its_answers(tmp_path):
    lines = [{"timestamp": 30_000 * turn, "hash_ids": list(range(5 + turn)), "output_length": 600} for turn in range(6)]
    found = profile.from_trace(write_trace(tmp_path, lines))
    means = map(fmean, (found.first_tokens, found.input_tokens, found.output_tokens, found.pause_s, found.turns))
    assert list(means) == pytest.approx([80_000, 15_400, 600, 20, 6])
    assert found.system_tokens == found.edit_rate == found.compaction_rate == 0
    with pytest.raises(InvalidArgument, match="sessions"):
        profile.from_trace(write_trace(tmp_path, lines[:1]))


def test_a_trace_that_names_its_sessions_shows_edits_compactions_and_the_system_prompt(tmp_path):
    lines = []
    for session in "ab":
        own = [f"{session}{number}" for number in range(8)]
        edited = [*own[:3], *(f"{session}-edit{number}" for number in range(5))]
        for turn, blocks in enumerate([own[:6], own[:7], own, edited, [f"{session}-summary"]]):
            hashes = ["system", "tools", *blocks]
            lines.append({"timestamp": 30_000 * turn, "session": session, "hash_ids": hashes, "output_length": 9})
    found = profile.from_trace(write_trace(tmp_path, lines))
    assert (found.system_tokens, found.edit_rate, found.compaction_rate) == (32_000, 0.25, 0.25)
    assert [fmean(found.edited_share), fmean(found.compacted_share)] == pytest.approx([0.5, 0.3])
