"""Expired ids: none is forgotten early, whatever their number, and each takes little space."""

from __future__ import annotations

from types import SimpleNamespace

from rendezvous_raft.cluster.core import memory, results
from rendezvous_raft.cluster.core.memory import PAGE_IDS_MAX, ExpiredIds


def ids(time_ms: int, count: int) -> list[str]:
    return [f"branch-{time_ms}-{number}" for number in range(count)]


def test_ids_are_forgotten_by_their_time_only() -> None:
    expired = ExpiredIds()
    counts = [1, PAGE_IDS_MAX, 3 * PAGE_IDS_MAX + 1, 5]
    for time_ms, count in enumerate(counts):
        expired.add(ids(time_ms, count), time_ms)
    for forgotten in range(len(counts)):
        expired.forget(forgotten - 1, pages_max=1_000)
        assert len(expired) == sum(counts[forgotten:])
        for time_ms, count in enumerate(counts):
            remembered = [name in expired for name in ids(time_ms, count)]
            assert remembered == [time_ms >= forgotten] * count
        assert "never added" not in expired
    expired.forget(len(counts), pages_max=1_000)
    assert (len(expired), list(expired.pages)) == (0, [])


def test_pages_are_short_and_make_an_equal_set() -> None:
    expired, copy = ExpiredIds(), ExpiredIds()
    for number in range(2 * PAGE_IDS_MAX):
        expired.add((f"r{number}",), 1)
    expired.add(ids(1, 10 * PAGE_IDS_MAX), 1)
    assert len(expired.pages) == 12
    assert sum(len(page.hashes) for page in expired.pages) == 10 * len(expired)
    for page in expired.pages:
        copy.add_page(page)
    assert len(copy) == len(expired)
    assert all(name in copy for name in ids(1, 10 * PAGE_IDS_MAX))
    copy.forget(1, pages_max=3)
    assert len(copy) == 9 * PAGE_IDS_MAX


def test_an_id_is_not_found_across_two_hashes(monkeypatch) -> None:
    unhashed = SimpleNamespace(blake2b=lambda name, **_: SimpleNamespace(digest=lambda: name))
    monkeypatch.setattr(memory, "hashlib", unhashed)
    (expired := ExpiredIds()).add(["..01234567", "..89abcdeX", "..XXXXXXXX"], 1)
    assert [name in expired for name in ("..12345678", "..XXXXXXXX")] == [False, True]
    assert expired.size_bytes == 90


def test_answers_leave_oldest_first_and_give_their_memory_back() -> None:
    answers, two = (
        memory.Answers(),
        results.BranchesRegistered("r", ("a", "b"), already_existed=False),
    )
    kinds = (
        results.Nothing(),
        two,
        results.ManyRegistered(1, ((0, two),)),
        results.BranchesClosed((None,) * 2),
    )
    for time_ms, result in enumerate(kinds):
        answers.add(memory.Answer(time_ms, b"same", result))
    for time_ms, size in enumerate([400, 600, 1_000, 416]):
        assert [answers.has_from(time_ms - 1), answers.has_from(time_ms)] == [False, True]
        assert answers.get(b"same").time_ms == 3
        before = answers.size_bytes
        answers.forget(3, 1)
        assert before - answers.size_bytes == size
    assert (answers.size_bytes, answers.get(b"same"), answers.has_from(9)) == (0, None, False)


def test_a_recent_answer_does_not_keep_the_older_ones():
    answers = memory.Answers()
    for time_ms in (1, 2, 3):
        answers.add(memory.Answer(time_ms, bytes([time_ms]), results.Nothing()))
    answers.forget(2, 10)
    assert [answer.time_ms for answer in answers.entries] == [3]
