"""Skips tests that need NIXL."""

from __future__ import annotations

import importlib.util

import pytest

HAVE_NIXL = any(importlib.util.find_spec(name) for name in ("nixl_cu12", "nixl_cu13"))
needs_nixl = pytest.mark.skipif(not HAVE_NIXL, reason="NIXL IS NOT INSTALLED (make nixl): its process is not tested")
