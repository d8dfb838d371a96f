"""Runs the tests of ``connector_suite.py`` with the pages in host memory."""

from tests.vllm.connector_suite import *  # noqa: F403
