"""Tests of tokenizing text queries, and of rejecting invalid tokenizer settings at startup."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from p2pkv.errors import ConfigError, InvalidArgument
from p2pkv.query import tokenizers as module
from p2pkv.query.tokenizers import Tokenizers, UnknownModel

tokenizers = pytest.importorskip("tokenizers", reason="the tokenizers extra is not installed here")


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


@pytest.mark.skipif(not hasattr(tokenizers, "trainers"), reason="this version of tokenizers cannot train")
@pytest.mark.parametrize("style", ["byte level", "leading space"])
async def test_chunked_encoding_gives_the_same_tokens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, style: str
) -> None:
    text = Path(module.__file__).read_text(encoding="utf-8") * 3 + "缓存命中" * 900
    made = tokenizers.Tokenizer(tokenizers.models.BPE())
    made.pre_tokenizer = (
        tokenizers.pre_tokenizers.ByteLevel() if style == "byte level" else tokenizers.pre_tokenizers.Metaspace()
    )
    trainer = tokenizers.trainers.BpeTrainer(
        vocab_size=600, special_tokens=["<s>", "</s>"], max_token_length=12, show_progress=False
    )
    made.train_from_iterator([text], trainer)
    made.post_processor = tokenizers.processors.TemplateProcessing(
        single="<s> $A </s>", special_tokens=[("<s>", 0), ("</s>", 1)]
    )
    made.save(str(tmp_path / "tokenizer.json"))
    sizes, ids = list[int](), module._ids
    monkeypatch.setattr(module, "PIECE_CHARS", 1_000)
    monkeypatch.setattr(module, "_ids", lambda of, part, **more: sizes.append(len(part)) or ids(of, part, **more))
    assert await Tokenizers([f"m={tmp_path}"]).encode("m", text) == made.encode(text).ids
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
