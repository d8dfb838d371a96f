"""The bookkeeping of expiring pages, under virtual time."""

from array import array

import pytest

from p2pkv.connectors.pages.expiry import ASK_INTERVAL_S, BACKOFF_S, IN_FLIGHT_MAX, SAVE_S_MAX, ExpiryReports
from p2pkv.wire.pages import UPDATE_PAGES_MAX, ExpirePages, PagesExpired


def answer(reports, report, *, is_short=True, now=0.0):
    report.deliver(PagesExpired(is_short))
    reports.settle(now)


@pytest.fixture
def reports():
    started = ExpiryReports()
    started.on_attached(saves_late=True)
    answer(started, started.take(0.0))
    started.start()
    answer(started, started.take(0.0))
    return started


def test_engine_only_asks_once_memory_is_ample(reports):
    reports.update([1], [])
    answer(reports, reports.take(0.0), is_short=False)
    notice = reports.take(0.0)
    assert notice.message == ExpirePages(False)
    answer(reports, notice, is_short=False)
    reports.start()
    reports.update([2], [])
    assert reports.take(0.0) is None
    assert reports.take(ASK_INTERVAL_S).message == ExpirePages(False)


def test_reports_are_bounded_in_size_and_number(reports):
    pages = range(UPDATE_PAGES_MAX * IN_FLIGHT_MAX + 1)
    reports.update(pages, [])
    sent = list(iter(lambda: reports.take(0.0), None))
    assert len(sent) == IN_FLIGHT_MAX
    answer(reports, sent[1])
    sent.append(reports.take(0.0))
    assert list(array("I", b"".join(report.message.expiring for report in sent))) == list(pages)
    assert set(reports.unconfirmed) == set(pages) - set(sent[1].pages)


def test_old_response_does_not_confirm_the_new_contents_of_a_page(reports):
    reports.update([1, 2], [])
    old = reports.take(0.0)
    reports.forget([1])
    reports.update([1], [])
    answer(reports, old)
    assert list(reports.unconfirmed) == [1]


def test_page_is_not_renewed_after_it_has_expired_again(reports):
    pages = range(UPDATE_PAGES_MAX + 1)
    reports.update(pages, [])
    reports.update(pages[-1:], pages)
    assert not reports.take(0.0).pages
    last = reports.take(0.0).message
    assert last.renewed == last.expiring != b""


@pytest.mark.parametrize("unanswered", ["report", "update"])
def test_overdue_agent_is_not_awaited_for_a_while(reports, unanswered):
    reports.update([1], [])
    report = reports.take(0.0)
    if unanswered == "update":
        answer(reports, report)
        reports.update_sent_at = 0.0
    reports.settle(SAVE_S_MAX / 2)
    assert reports.keeps_up(SAVE_S_MAX / 2)
    reports.settle(SAVE_S_MAX)
    assert not reports.keeps_up(SAVE_S_MAX + BACKOFF_S / 2)
    assert reports.keeps_up(SAVE_S_MAX + BACKOFF_S)


def test_new_agent_gets_the_lead_again_and_nothing_without_late_saves(reports):
    reports.update([3, 2, 1], [])
    answer(reports, reports.take(0.0))
    reports.update([], [2])
    reports.on_attached(saves_late=True)
    assert reports.take(0.0).pages == [3, 1]
    reports.on_attached(saves_late=False)
    assert not reports.is_reporting
    assert reports.take(1e9) is None


def test_stop_reports_the_most_recently_used_pages_first_and_new_ones_before_the_rest(reports):
    pages = list(range(2 * UPDATE_PAGES_MAX))
    published = set(pages) - {0}
    reports.is_stopping = True
    assert reports.needs_all_pages
    reports.expire_all(pages.copy())
    sent = [reports.take(0.0, published)]
    reports.update([99_999], [])
    sent += iter(lambda: reports.take(0.0, published), None)
    assert [report.pages for report in sent] == [pages[UPDATE_PAGES_MAX:], [99_999], pages[1:UPDATE_PAGES_MAX]]
    for report in sent:
        assert not reports.is_settled
        answer(reports, report)
    assert reports.is_settled


def test_hit_does_not_renew_a_stopping_engine_s_page(reports):
    reports.update([1], [])
    answer(reports, reports.take(0.0))
    reports.is_stopping = True
    reports.update([], [1])
    assert not reports.has_unsent
