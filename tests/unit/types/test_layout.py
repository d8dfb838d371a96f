"""Layouts are immutable values with stable namespaces, under which blocks are stored on disks and at peers."""

from __future__ import annotations

import copy

import msgspec
import pytest

from p2pkv.types import DIGEST_NAMESPACE_BIT, VLLM_ALGORITHMS, Layout

FIELDS: dict[str, str | int] = {
    "model": "m", "revision": "r", "kv_dtype": "bf16", "block_tokens": 16, "block_bytes": 1 << 20,
}  # fmt: skip
EVERY_FIELD: dict[str, str | int] = {
    "model": "meta-llama/Llama-3.1-8B",
    "revision": "0e9e39f2",
    "kv_dtype": "bfloat16",
    "block_tokens": 256,
    "block_bytes": 1 << 27,
    "rank": 3,
    "world": 8,
    "order": "NHD/layer-major",
    "hash_algo": "sha256_cbor",
    "hash_seed": "00" * 32,
    "hash_block_tokens": 16,
    "engine": "vllm",
    "engine_format": "1",
    "group": 2,
    "tenant": "t",
    "lora": "l",
    "cache_salt": "s",
}
OPTIONAL: dict[str, str | int] = {"window_tokens": 4096, "hash_lookahead_tokens": 1}
TEXTS: dict[str, str | int] = {
    "model": "ü" * 20, "revision": "語" * 100, "cache_salt": "x" * 512, "tenant": "y" * 31, "lora": "z" * 32,
    "order": "\0",
}  # fmt: skip
NUMBERS: dict[str, str | int] = {
    "block_tokens": 1 << 20, "block_bytes": 65_535, "rank": 127, "world": 128, "group": 255,
    "hash_block_tokens": 65_536,
}  # fmt: skip
EXTREMES: dict[str, str | int] = {
    "block_tokens": (1 << 64) - 1, "rank": -1, "world": -33, "group": -(1 << 63), "block_bytes": 1 << 32,
    "hash_block_tokens": -129,
}  # fmt: skip


def layout(**changes: object) -> Layout:
    return Layout(**(FIELDS | changes))  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("changes", "namespace"),
    [
        ({}, 0x8D776CC78740EB0E),
        (EVERY_FIELD, 0xBCBC1FB9E0F202BD),
        (TEXTS, 0x382D5EB7F16EF1EC),
        (NUMBERS, 0xCA93AB712EA48D26),
        (EXTREMES, 0x86D220643590A568),
    ],
    ids=["defaults", "every field", "texts", "numbers", "extremes"],
)
def test_a_namespace_never_changes(changes: dict[str, object], namespace: int) -> None:
    """A changed namespace would stop old and new agents from sharing blocks during an upgrade."""
    assert layout(**changes).namespace == namespace


def test_namespace_flags_vllm_digest_hashes() -> None:
    for algorithm in VLLM_ALGORITHMS:
        assert layout(hash_algo=algorithm).namespace & DIGEST_NAMESPACE_BIT
    for algorithm in ("", "sha256_base64", "sglang"):
        assert not layout(hash_algo=algorithm).namespace & DIGEST_NAMESPACE_BIT


@pytest.mark.parametrize("name", Layout.__struct_fields__)
def test_every_field_is_part_of_the_value_and_of_the_namespace(name: str) -> None:
    other = layout().replace(**{name: (EVERY_FIELD | OPTIONAL)[name]})
    assert other != layout()
    assert other.namespace != layout().namespace


def test_default_fields_are_omitted_on_wire() -> None:
    """This lets an older version decode every layout that does not use a newer field."""
    sent = msgspec.msgpack.encode
    assert msgspec.msgpack.decode(sent(layout(**EVERY_FIELD))) == EVERY_FIELD
    assert msgspec.msgpack.decode(sent(layout(window_tokens=1))) == FIELDS | {"window_tokens": 1}
    assert msgspec.msgpack.decode(sent(layout(window_tokens=1)), type=Layout) == layout(window_tokens=1)
    namespaces = {layout(**{name: 1}).namespace for name in OPTIONAL} | {layout().namespace}
    assert len(namespaces) == 1 + len(OPTIONAL)


def test_layouts_of_equal_fields_are_one_value() -> None:
    assert layout() == layout()
    assert len({layout(), layout(), layout(rank=1, world=2)}) == 2
    assert layout() != FIELDS and layout() != tuple(layout().asdict().values())


def test_fields_keep_declaration_order() -> None:
    backwards = Layout(**dict(reversed(EVERY_FIELD.items())))  # type: ignore[arg-type]
    assert list(backwards.asdict().items()) == list((EVERY_FIELD | dict.fromkeys(OPTIONAL, 0)).items())
    assert (*EVERY_FIELD, *OPTIONAL) == Layout.__struct_fields__
    assert repr(layout()).startswith("Layout(model='m', revision='r', kv_dtype='bf16', block_tokens=16, ")


def test_a_layout_is_frozen() -> None:
    frozen = layout()
    with pytest.raises(AttributeError, match="immutable"):
        frozen.model = "other"  # type: ignore[misc]
    with pytest.raises(AttributeError, match="immutable"):
        del frozen.model
    with pytest.raises(AttributeError, match="immutable"):
        frozen.unheard_of = 1  # type: ignore[attr-defined]
    frozen.asdict()["model"] = "other"
    assert frozen == layout()


@pytest.mark.parametrize(
    ("given", "complaint"),
    [
        ({"model": "m"}, "'revision'"),
        (FIELDS | {"colour": 1}, "'colour'"),
        (FIELDS | {"namespace": 1}, "'namespace'"),
    ],
)
def test_fields_that_are_missing_or_unknown_are_named(given: dict[str, object], complaint: str) -> None:
    with pytest.raises(TypeError, match=complaint):
        Layout(**given)  # type: ignore[arg-type]
    with pytest.raises(TypeError):
        Layout("m", "r", "bf16", 16, 1 << 20)  # type: ignore[misc]


def test_a_replaced_field_is_checked_like_a_given_one() -> None:
    assert layout().replace(rank=1, world=2) == layout(rank=1, world=2)
    with pytest.raises(TypeError, match="colour"):
        layout().replace(colour=1)


def test_copies_are_equal_and_stay_frozen() -> None:
    for copied in (copy.copy(layout()), copy.deepcopy(layout())):
        assert copied == layout() and hash(copied) == hash(layout())
        with pytest.raises(AttributeError):
            copied.model = "other"


def test_conflicts_lists_differences_only_within_same_cache() -> None:
    assert layout().conflicts(layout(block_tokens=32, order="HND")) == ("block_tokens", "order")
    assert layout().conflicts(layout(model="other", block_tokens=32)) == ()


def test_problems_describes_invalid_layouts() -> None:
    assert layout().problems() == []
    assert [problem.split()[0] for problem in layout(model="", block_bytes=0, rank=1).problems()] == [
        "model", "block_bytes", "rank",
    ]  # fmt: skip
    assert layout(tenant="x" * 513).problems() == ["tenant is longer than 512 characters"]
