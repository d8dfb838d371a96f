"""A log formatter that keeps each record on one line, even if a model, tenant or engine name contains line breaks."""

from __future__ import annotations

import logging
import re
from typing import Final

_CONTROL: Final = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]")


class SingleLineFormatter(logging.Formatter):
    """A log formatter that escapes line breaks, terminal control characters and lone surrogates in the message. Line
    breaks in tracebacks are preserved.
    """

    def formatMessage(self, record: logging.LogRecord) -> str:
        """Return the record's line, without its traceback."""
        return _CONTROL.sub(lambda found: ascii(found[0])[1:-1], super().formatMessage(record))
