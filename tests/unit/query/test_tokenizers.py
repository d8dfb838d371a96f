"""Tests of tokenizing text queries, and of rejecting invalid tokenizer settings at startup."""

from __future__ import annotations

import asyncio
import json
import re
from collections import Counter
from pathlib import Path

import pytest

from p2pkv.errors import ConfigError, InvalidArgument
from p2pkv.query import tokenizers as module
from p2pkv.query.tokenizers import Tokenizers, UnknownModel

pytest.importorskip("tokenizers", reason="the tokenizers extra is not installed here")


def save(path: Path, **fields: object) -> str:
    """Save a tokenizer, by default with three words. The library's classes for building one differ by version."""
    start, text = {"SpecialToken": {"id": "<s>", "type_id": 0}}, {"Sequence": {"id": "A", "type_id": 0}}
    defaults = {
        "version": "1.0",
        "added_tokens": [],
        "model": {"type": "WordLevel", "vocab": {"<s>": 0, "a": 1, "b": 2, "?": 3}, "unk_token": "?"},
        "pre_tokenizer": {"type": "Whitespace"},
        "post_processor": {
            "type": "TemplateProcessing",
            "single": [start, text],
            "pair": [text, {"Sequence": {"id": "B", "type_id": 1}}],
            "special_tokens": {"<s>": {"id": "<s>", "ids": [0], "tokens": ["<s>"]}},
        },
    }
    path.write_text(json.dumps(defaults | fields))
    return str(path)


@pytest.mark.parametrize("directory", [True, False])
async def test_text_is_tokenized_as_an_engine_would(tmp_path: Path, directory: bool) -> None:
    path = save(tmp_path / "tokenizer.json")
    made = Tokenizers([f"m={tmp_path if directory else path}"])
    assert await made.encode("m", "a b zebra b") == [0, 1, 2, 3, 2]
    assert await made.encode("m", "") == [0]
    assert len(made) == 1


async def test_truncation_and_padding_are_disabled(tmp_path: Path) -> None:
    truncation = {"direction": "Right", "max_length": 2, "strategy": "LongestFirst", "stride": 0}
    padding = {"direction": "Right", "strategy": {"Fixed": 8}, "pad_id": 3, "pad_type_id": 0, "pad_token": "?"}
    path = save(tmp_path / "tokenizer.json", truncation=truncation, padding=padding)
    assert await Tokenizers([f"m={path}"]).encode("m", "a b a") == [0, 1, 2, 1]


async def test_encoding_a_long_text_does_not_block_the_event_loop(tmp_path: Path) -> None:
    made = Tokenizers([f"m={save(tmp_path / 'tokenizer.json')}"])
    work = asyncio.create_task(made.encode("m", "a b " * (1 << 17)))
    turns = 0
    while not work.done():
        await asyncio.sleep(0)
        turns += 1
    assert turns > 100  # only a handful if the GIL were held


async def test_long_text_gets_its_special_tokens_once(tmp_path: Path) -> None:
    ends = {"type": "BertProcessing", "cls": ["<s>", 0], "sep": ["?", 3]}
    made = Tokenizers([f"m={save(tmp_path / 'tokenizer.json', post_processor=ends)}"])
    assert await made.encode("m", "a b " * 10_000) == [0, *[1, 2] * 10_000, 3]


BYTE_ALPHABET = [chr(code) for code in (*range(33, 127), *range(161, 173), *range(174, 324))]
BYTE_LEVEL = {"type": "ByteLevel", "add_prefix_space": True, "trim_offsets": True, "use_regex": True}
LEADING_SPACE = {"type": "Metaspace", "replacement": "▁", "prepend_scheme": "always", "split": True}


def bpe_of(text: str, space: str) -> dict[str, object]:
    """Return a BPE model in which the text's common words, with the symbol for a leading space, are single tokens."""
    tokens = dict.fromkeys(["<s>", space, *BYTE_ALPHABET, *text])
    merges = []
    for word, _ in Counter(re.findall("[a-z]+", text)).most_common(100):
        prefix = space
        for letter in word:
            if prefix + letter not in tokens:
                tokens[prefix + letter] = None
                merges.append([prefix, letter])
            prefix += letter
    return {"type": "BPE", "vocab": {token: index for index, token in enumerate(tokens)}, "merges": merges}


@pytest.mark.parametrize(("pre_tokenizer", "space"), [(BYTE_LEVEL, "Ġ"), (LEADING_SPACE, "▁")])
async def test_chunked_encoding_gives_the_same_tokens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pre_tokenizer: dict[str, object], space: str
) -> None:
    text = Path(module.__file__).read_text(encoding="utf-8") * 3 + "缓存命中" * 900
    path = save(tmp_path / "tokenizer.json", model=bpe_of(text, space), pre_tokenizer=pre_tokenizer)
    made = Tokenizers([f"m={path}"])
    assert len(text) <= module.PIECE_CHARS
    unchunked = await made.encode("m", text)

    sizes, ids = list[int](), module._ids
    monkeypatch.setattr(module, "PIECE_CHARS", 1_000)
    monkeypatch.setattr(module, "_ids", lambda of, part, **more: sizes.append(len(part)) or ids(of, part, **more))
    assert await made.encode("m", text) == unchunked
    assert max(sizes) <= 1_000 + module.CONTEXT_CHARS


async def test_text_with_too_many_tokens_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "TOKENS_MAX", 3)
    made = Tokenizers([f"m={save(tmp_path / 'tokenizer.json')}"])
    assert await made.encode("m", "a b") == [0, 1, 2]
    with pytest.raises(InvalidArgument, match="too many tokens"):
        await made.encode("m", "a b a")


async def test_model_without_a_tokenizer_is_rejected_with_a_hint() -> None:
    with pytest.raises(UnknownModel, match="no tokenizer") as caught:
        await Tokenizers([]).encode("m", "a")
    assert "http.tokenizers" in caught.value.hint


@pytest.mark.parametrize("content", [None, "", "{}", "not json", '{"model": 5}'])
def test_invalid_tokenizer_file_is_rejected(tmp_path: Path, content: str | None) -> None:
    path = tmp_path / "tokenizer.json"
    if content is not None:
        path.write_text(content)
    with pytest.raises(ConfigError, match=r"cannot read the tokenizer file|not a valid tokenizer"):
        Tokenizers([f"m={tmp_path}"])


@pytest.mark.parametrize("setting", ["", "m", "m=", "=path"])
def test_malformed_setting_is_rejected(setting: str) -> None:
    with pytest.raises(ConfigError, match="model=path"):
        Tokenizers([setting])


def test_without_the_extra_the_error_says_what_to_install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import sys

    monkeypatch.setitem(sys.modules, "tokenizers", None)
    with pytest.raises(ConfigError, match="needs the tokenizers package") as caught:
        Tokenizers([f"m={tmp_path}"])
    assert "pip install 'tokenizers" in caught.value.hint
