"""Tests of the router's HTTP server settings."""

from __future__ import annotations

import asyncio

from starlette.applications import Starlette

from p2pkv.scheduler.server.shutdown import GracefulServer


def test_idle_connections_outlast_those_of_load_balancers() -> None:
    server = GracefulServer(Starlette(), leave_s=0, finish_s=0, beside=asyncio.sleep)
    assert server.config.timeout_keep_alive > 600
