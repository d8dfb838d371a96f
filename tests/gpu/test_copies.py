"""The tests of page copies, on a real GPU."""

from tests.gpu.copy_suite import *  # noqa: F403
