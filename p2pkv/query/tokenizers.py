"""Converts text to token ids for text queries, with the tokenizer that is configured for each model.

This needs the ``tokenizers`` extra and local tokenizer files. Nothing is downloaded.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Any, Final

from p2pkv.config.files import read_limited
from p2pkv.errors import ConfigError, InvalidArgument
from p2pkv.extras import install_hint
from p2pkv.query.types import TOKENS_MAX
from p2pkv.web.thread_pool import ThreadPool, never_disconnected

FILE_BYTES_MAX: Final = 256 << 20
FILE: Final = "tokenizer.json"
PIECE_CHARS: Final = 1 << 15
CONTEXT_CHARS: Final = 256
"""Number of preceding characters that are tokenized along with each chunk of a long text, so that the tokenizer does
not treat the chunk as the start of a prompt.
"""
TRIES: Final = 16
_WORD_END: Final = re.compile(r"\w(?=\W)")


class UnknownModel(InvalidArgument):
    """Raised for a text query about a model that has no configured tokenizer."""


class Tokenizers:
    """The configured tokenizers, by model name.

    Args:
        settings: ``model=path`` entries. The path is a ``tokenizer.json`` or a directory that contains one.

    Raises:
        ConfigError: the ``tokenizers`` extra is not installed, or a file is missing or is not a tokenizer.
    """

    def __init__(self, settings: Iterable[str]) -> None:
        self._by_model: dict[str, Any] = {}
        self._workers = ThreadPool(1)
        for setting in settings:
            model, separator, path = setting.partition("=")
            if not (model and separator and path):
                hint = "tokenizers: [my-model=/models/my-model]"
                raise ConfigError("a tokenizer must be given as model=path", value=setting, hint=hint)
            self._by_model[model] = _load(Path(path))

    def __len__(self) -> int:
        return len(self._by_model)

    def __contains__(self, model: str) -> bool:
        return model in self._by_model

    async def encode(
        self, model: str, text: str, is_disconnected: Callable[[], Awaitable[bool]] = never_disconnected
    ) -> list[int]:
        """Tokenize a prompt as an engine's completions endpoint does, including special tokens.

        Raises:
            UnknownModel: no tokenizer is configured for this model.
            Gone, Busy: the client disconnected, or the tokenizer thread pool is overloaded. See
                :meth:`p2pkv.web.thread_pool.ThreadPool.run`.
            InvalidArgument: the text has too many tokens.
        """
        tokenizer = self._by_model.get(model)
        if tokenizer is None:
            hint = "Add its tokenizer to http.tokenizers, or query /v1/score with token_ids."
            raise UnknownModel("no tokenizer is configured for this model", model=model, hint=hint)
        ids = await self._workers.run(lambda: _encode(tokenizer, text), is_disconnected)
        if len(ids) > TOKENS_MAX:
            raise InvalidArgument("the prompt has too many tokens", limit=TOKENS_MAX)
        return ids


def _encode(tokenizer: Any, text: str) -> list[int]:
    """Tokenize a text. A long text is split into chunks, because the ``tokenizers`` library uses hundreds of bytes of
    memory per input byte.

    Tokenization stops early once there are more than ``TOKENS_MAX`` tokens.
    """
    if len(text) <= PIECE_CHARS:
        return _ids(tokenizer, text, special=True)
    ids, suffix = _special_tokens(tokenizer)
    shared: dict[int, int] = {}  # one object for each distinct ID, instead of 32 bytes for each token
    begin = 0
    while begin < len(text) and len(ids) <= TOKENS_MAX:
        end = _boundary(tokenizer, text, begin + PIECE_CHARS)
        context = text[max(0, begin - CONTEXT_CHARS) : begin]
        chunk = _ids(tokenizer, context + text[begin:end])[len(_ids(tokenizer, context)) :]
        ids += map(shared.setdefault, chunk, chunk)
        begin = end
    ids += suffix
    return ids


def _special_tokens(tokenizer: Any) -> tuple[list[int], list[int]]:
    """Return the tokens that a tokenizer adds before and after every text."""
    plain, whole = _ids(tokenizer, "a"), _ids(tokenizer, "a", special=True)
    at = next((at for at in range(len(whole)) if plain and whole[at : at + len(plain)] == plain), len(whole))
    return whole[:at], whole[at + len(plain) :]


def _boundary(tokenizer: Any, text: str, near: int) -> int:
    """Return a position at or shortly before ``near`` at which the text can be split without changing its tokens.

    Word ends are tried first. If no safe position is found, as inside a very long word, the split may change the tokens
    and cause a cache miss.
    """
    if near >= len(text):
        return len(text)
    word_ends = [found.end() for found in _WORD_END.finditer(text, near - PIECE_CHARS // 8, near)]
    cuts: list[int] = word_ends[::-1][:TRIES] + list(range(near, near - TRIES, -1))
    for cut in cuts:
        before = _ids(tokenizer, text[cut - CONTEXT_CHARS : cut])
        if _ids(tokenizer, text[cut - CONTEXT_CHARS : cut + CONTEXT_CHARS])[: len(before)] == before:
            return cut
    return near


def _ids(tokenizer: Any, text: str, *, special: bool = False) -> list[int]:
    # A batch of one, because encode() holds the GIL and the batch methods release it.
    encode = getattr(tokenizer, "encode_batch_fast", tokenizer.encode_batch)  # 1.x has only the latter
    ids: list[int] = encode([text], add_special_tokens=special)[0].ids
    return ids


def _load(path: Path) -> Any:
    try:
        from tokenizers import Tokenizer, __version__
    except ImportError as error:
        hint = install_hint("tokenizers")
        raise ConfigError("a configured tokenizer needs the tokenizers package", hint=hint) from error
    file = path / FILE if path.is_dir() else path
    try:
        tokenizer: Any = Tokenizer.from_str(read_limited(file, "the tokenizer file", FILE_BYTES_MAX).decode())
        # Engines neither truncate nor pad, regardless of the file's settings.
        if hasattr(tokenizer, "compile"):  # 1.x
            tokenizer.truncation = tokenizer.padding = None
            return tokenizer.compile()
        tokenizer.no_truncation()
        tokenizer.no_padding()
        return tokenizer
    except ConfigError:
        raise
    except OSError as error:
        raise ConfigError("cannot read the tokenizer file", path=file, reason=error.strerror) from error
    except Exception as error:  # the library raises plain Exception
        problem = f"the file is not a valid tokenizer for tokenizers {__version__}"
        hint = f"Use the model's {FILE}, and the version of the tokenizers package that the engines have."
        raise ConfigError(problem, path=file, reason=str(error), hint=hint) from error
