"""A release needs evidence of both the server and the end of the transaction."""

from __future__ import annotations

from itertools import product

from rendezvous_raft.base.proofs.lost_writes import (
    MissingWrite,
    Relation,
    Transaction,
    Verdict,
    judge,
    reporting_once,
)

WRITES = [
    MissingWrite("shop-1", is_closed=is_closed, may_be_open=may_be_open)
    for is_closed, may_be_open in product((False, True), repeat=2)
]


def test_nothing_is_proven_on_a_server_that_neither_took_the_write_nor_came_after():
    # semantics: E2
    strangers = product(WRITES, (Relation.UNKNOWN, Relation.OTHER), Transaction)
    assert Verdict.PROVEN not in {judge(*one) for one in strangers}


def test_a_context_without_an_open_transaction_proves_no_end():
    # semantics: E2.1
    write = MissingWrite("shop-1", may_be_open=False)
    assert judge(write, Relation.SAME, Transaction.UNKNOWN) is Verdict.UNPROVEN


def test_a_write_that_may_have_moved_to_the_successor_is_not_proven():
    verdicts = [judge(one, Relation.SUCCESSOR, Transaction.LEFT_BEHIND) for one in WRITES[:2]]
    assert verdicts == [Verdict.PROVEN, Verdict.UNPROVEN]


def test_a_repeated_release_reports_its_writes_once():
    report = reporting_once((reported := []).append)
    report(["a", "b"]), report(["b", "c"])
    assert reported == ["a", "b", "c"]
