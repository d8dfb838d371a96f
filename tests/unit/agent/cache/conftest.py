"""Fixtures of the cache service's tests."""

from tests.unit.agent.cache.service_bench import bench  # noqa: F401
