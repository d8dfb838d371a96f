"""Tests for the metrics parser."""

from p2pkv.launch.metrics import parse, total

TEXT = r"""# TYPE hits counter
hits{source="peer",model="a} \"b\""} 2 1700000000
hits{resource="peer"} 3
hits_max +Inf
"""


def test_samples_keep_their_names_and_labels():
    assert parse(TEXT) == {
        r'hits{source="peer",model="a} \"b\""}': 2,
        'hits{resource="peer"}': 3,
        "hits_max": float("inf"),
    }
    assert list(parse(TEXT, "hits_")) == ["hits_max"]


def test_total_matches_whole_names():
    assert total(parse(TEXT), "hits") == 5
    assert total(parse(TEXT), "hits", source="peer") == total(parse(TEXT), "hits", model='a} "b"') == 2
