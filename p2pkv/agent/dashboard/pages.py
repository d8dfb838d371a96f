"""Serves the dashboard's static files. A content security policy blocks all external resources."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from fastapi import FastAPI
from fastapi.responses import Response

STATIC: Final = Path(__file__).with_name("static")
TYPES: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
HEADERS: Final = {
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'",
    "x-content-type-options": "nosniff",
    "referrer-policy": "no-referrer",
    "cache-control": "no-cache",  # another version of the agent has other files under the same names
}


def add_pages(app: FastAPI) -> None:
    """Register a fixed route for each static file, so that no file path is derived from a request."""
    for file in sorted(STATIC.iterdir()):
        if file.suffix in TYPES:
            _add(app, "/" if file.name == "index.html" else f"/dashboard/{file.name}", file)


def _add(app: FastAPI, path: str, file: Path) -> None:
    content, kind = file.read_bytes(), TYPES[file.suffix]

    async def page() -> Response:
        return Response(content, headers=HEADERS, media_type=kind)

    app.get(path, include_in_schema=False, name=file.name)(page)
