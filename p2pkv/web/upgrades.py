"""Ignores HTTP ``Upgrade`` headers and serves such requests over HTTP/1 (RFC 9110, 7.8).

Java's HTTP client offers an upgrade to HTTP/2 with every request. httptools stops parsing after the headers of such a
request, and uvicorn then passes the request to the application without its body. To keep the body, this module parses
the request again without the ``Upgrade`` header.
"""

from __future__ import annotations

from typing import Any

import httptools
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol


class _Parser(httptools.HttpRequestParser):
    """An HTTP request parser that does not raise on an ``Upgrade`` request. The input after the headers is saved in
    ``rest``.
    """

    def __init__(self, protocol: Any) -> None:
        super().__init__(protocol)
        self.set_dangerous_leniencies(lenient_data_after_close=True)  # like uvicorn, drop such data without an error
        self.rest = b""

    def feed_data(self, data: Any) -> None:
        try:
            super().feed_data(data)
        except httptools.HttpParserUpgrade as stopped:
            self.rest = data[stopped.args[0] :]


class WithoutUpgrades(HttpToolsProtocol):
    """Base class of a protocol that ignores upgrade requests. The subclass passes its input to :meth:`feed`."""

    parser: _Parser

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.parser = _Parser(self)
        self._head = b""  # a request head to parse again

    def feed(self, data: bytes) -> None:
        """Pass received bytes to the HTTP parser. The data may contain part of a request or several requests.

        Raises:
            httptools.HttpParserError: the input is not valid HTTP/1, or a parser callback raised an exception.
        """
        self.parser.feed_data(data)
        while self._head:
            data, self._head, self.parser = self._head + self.parser.rest, b"", _Parser(self)
            self.parser.feed_data(data)

    def on_headers_complete(self) -> None:
        """Parser callback for the end of the request headers. Starts the request.

        If the request has an ``Upgrade`` header, it is instead rebuilt without that header, to be parsed again.
        """
        if not self.parser.should_upgrade() or all(name != b"upgrade" for name, _ in self.headers):
            super().on_headers_complete()
            return
        first = b"%s %s HTTP/%s" % (self.parser.get_method(), self.url, self.parser.get_http_version().encode())
        self._head = b"\r\n".join(
            [first, *(b"%s: %s" % each for each in self.headers if each[0] != b"upgrade"), b"\r\n"]
        )

    def on_message_complete(self) -> None:
        """Parser callback for the end of an HTTP request.

        Ignored for an ``Upgrade`` request that will be parsed again, because httptools calls this before reading the
        body.
        """
        if not self._head:
            super().on_message_complete()
