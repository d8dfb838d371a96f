"""Compares the public interfaces with the stored snapshots of the releases, and the snapshots with the releases."""

import pytest

from tests.upgrade import interfaces

KINDS = {
    "chart", "client", "command", "error", "extension", "flag", "import", "metric", "option", "package", "route",
    "router", "setting",
}  # fmt: skip


@pytest.mark.cluster
def test_every_released_interface_is_still_there():
    released = set().union(*map(interfaces.stored, interfaces.PROMISED))
    assert {item.split()[0] for item in released} == KINDS
    assert interfaces.removed() <= released
    broken = interfaces.broken(released - interfaces.removed(), interfaces.of_this_tree())
    assert not broken, "removed or changed since a release (see docs/compatibility.md):\n" + "\n".join(broken)


@pytest.mark.parametrize(
    ("now", "is_compatible"),
    [
        ({"f(a=)", "f(b=)", "f() requires a"}, True),
        ({"f(a=)", "f() requires"}, True),
        ({"f(a=)", "f(b=)", "f() requires a b"}, False),
        ({"f(b=)", "f() requires"}, False),
    ],
)
def test_a_version_may_offer_more_and_require_less(now, is_compatible):
    assert (not interfaces.broken({"f(a=)", "f() requires a"}, now)) is is_compatible


@pytest.mark.e2e
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("version", interfaces.PROMISED)
def test_snapshot_matches_the_release(version):
    assert interfaces.stored(version) == interfaces.added_by(version)
