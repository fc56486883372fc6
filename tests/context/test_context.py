"""Context propagation: X1, X2 and X4 of docs/monitor-rules.txt."""

from __future__ import annotations

import asyncio
import gc
import string
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from rendezvous_raft.client import Client
from rendezvous_raft.context import (
    CONTEXT_HEADER,
    RendezvousContext,
    RequestScope,
    Session,
    bind_context,
    current_context,
    current_session,
    fold_revision,
    use_context,
)
from rendezvous_raft.errors import InvalidArgument, LimitExceeded
from rendezvous_raft.protocol.limits import CONTEXT_BYTES_MAX
from rendezvous_raft.tracking.blocks import confirm_writes, is_confirming, is_suppressed, suppress
from rendezvous_raft.types import identity_text

ids = st.text(string.ascii_letters + string.digits + "_.:/@-", min_size=1, max_size=40)
zones = st.none() | st.text(st.characters(exclude_categories=("Cs", "Cc")), max_size=30).filter(
    lambda text: len(text.encode()) <= 128
)
contexts = st.builds(
    RendezvousContext,
    request_id=ids,
    zone=zones,
    min_revision=st.integers(0, 2**63 - 1),
    unacknowledged=st.lists(ids, max_size=16, unique=True).map(tuple),
    cluster_identity=st.just("") | st.integers(1, 2**64 - 1).map(identity_text),
)


@given(contexts)
@example(RendezvousContext("r" * 128, "", 2**63 - 1, tuple("b" * 60 + str(n) for n in range(16))))
@example(RendezvousContext("r", "ü;=,%&", 0, ("a/b:c@d",)))
def test_text_form_round_trips(context: RendezvousContext) -> None:
    text = context.encode()
    assert text.isascii()
    assert len(text) <= CONTEXT_BYTES_MAX
    assert RendezvousContext.decode(text) == context
    assert RendezvousContext.decode(text.encode()) == context
    assert RendezvousContext.from_headers(context.to_headers()) == context


def test_text_form_is_the_documented_one() -> None:
    context = RendezvousContext("r1", "a;b", 12, ("post-1", "post-2"))
    assert context.encode() == "1;r=r1;z=a%3Bb;v=12;q=post-1,post-2"


def test_absent_and_empty_zone_differ() -> None:
    absent = RendezvousContext.decode("1;r=r1;v=3")
    empty = RendezvousContext.decode("1;r=r1;z=;v=3")
    assert absent == RendezvousContext("r1", None, 3)
    assert empty == RendezvousContext("r1", "", 3)
    assert absent != empty


def test_unknown_fields_are_ignored() -> None:
    assert RendezvousContext.decode("1;future=x;r=r1;n=;q=") == RendezvousContext("r1")


fragments = st.lists(
    st.sampled_from(
        ["1", "2", "r=", "r=a", "r=%FF", "z=", "z=%00", "v=", "v=-1", "v=9", "v=²", "q=", "q=a",
         "q=,a", "q=%", ";", "=", "%", "\x00", "ü", "\ud800", "r=r1", "v=99999999999999999999"]
    ),
    max_size=8,
).map(";".join)  # fmt: skip


@given(
    st.one_of(st.text(), st.binary(), fragments, st.integers(), st.floats(), st.lists(st.none()))
)
@example("1;r=a;v=" + "9" * 5_000)
@example("1;r=a;v=" + "9" * 2_000)
@example("1;r=a;r=b")
@example(bytearray(b"1;r=a\xff"))
def test_decoding_never_raises_on_foreign_input(value: object) -> None:
    reasons: list[str] = []
    context = RendezvousContext.decode(value, on_dropped=reasons.append)
    if context is None:
        assert len(reasons) == 1
        assert reasons[0] in {"too_long", "version", "malformed"}
    else:
        assert not reasons
        assert RendezvousContext.decode(context.encode()) == context


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "malformed"),
        ("1", "malformed"),
        ("1;r=", "malformed"),
        ("1;r=a b", "malformed"),
        ("1;r=a;v=x", "malformed"),
        ("1;r=a;v=-1", "malformed"),
        ("1;r=a;z=%00", "malformed"),
        ("1;r=a;z=%FF", "malformed"),
        ("1;r=a;r=b", "malformed"),
        ("1;r=a;q=" + ",".join("abcdefghijklmnopq"), "malformed"),
        ("2;r=a", "version"),
        ("x;r=a", "malformed"),
        ("1;r=a;n=" + "x" * 2_048, "too_long"),
        (b"1;r=\xff", "malformed"),
        (7, "malformed"),
    ],
)
def test_what_is_dropped_says_why(text: object, reason: str) -> None:
    reasons: list[str] = []
    assert RendezvousContext.decode(text, on_dropped=reasons.append) is None
    assert reasons == [reason]


def test_no_value_is_no_context_and_not_a_dropped_one() -> None:
    reasons: list[str] = []
    assert RendezvousContext.decode(None, on_dropped=reasons.append) is None
    assert RendezvousContext.from_headers({"other": "1"}, on_dropped=reasons.append) is None
    assert reasons == []


@pytest.mark.parametrize(
    "headers",
    [
        {"Rendezvous-Context": "1;r=r1"},
        {"RENDEZVOUS_CONTEXT": b"1;r=r1"},
        [("a", "b"), (CONTEXT_HEADER, "1;r=r1")],
    ],
)
def test_headers_are_found_in_any_case(headers: object) -> None:
    found = RendezvousContext.from_headers(headers)  # type: ignore[arg-type]
    assert found == RendezvousContext("r1")


@pytest.mark.parametrize(
    "fields",
    [
        {"request_id": ""},
        {"request_id": "a b"},
        {"request_id": "a\n"},
        {"request_id": "r", "zone": "x\ny"},
        {"request_id": "r", "zone": "\ud800"},
        {"request_id": "r", "zone": "ü" * 65},
        {"request_id": "r", "min_revision": -1},
        {"request_id": "r", "unacknowledged": ("",)},
    ],
)
def test_a_context_that_could_not_travel_is_refused(fields: dict[str, object]) -> None:
    with pytest.raises(InvalidArgument):
        RendezvousContext(**fields)  # type: ignore[arg-type]


def test_encoding_refuses_to_leave_branches_out() -> None:
    """A branch that is left out could hide a write from its reader."""
    seventeen = RendezvousContext("r", unacknowledged=tuple(f"b{n}" for n in range(17)))
    with pytest.raises(LimitExceeded, match="context_branches_max"):
        seventeen.encode()
    long_ids = RendezvousContext("r", unacknowledged=tuple(f"{n:0128}" for n in range(16)))
    with pytest.raises(LimitExceeded, match="context_bytes_max"):
        long_ids.to_headers()


@given(st.lists(st.integers(0, 2**70)))
def test_folding_keeps_the_highest_revision(revisions: list[int]) -> None:
    with use_context(RendezvousContext("r", min_revision=5)):
        for revision in revisions:
            fold_revision(revision)
        context = current_context()
        assert context is not None
        assert context.min_revision == min(max([5, *revisions]), 2**63 - 1)


def test_outside_of_a_request_there_is_nothing() -> None:
    assert current_context() is None
    assert current_session() is None
    fold_revision(3)
    assert current_context() is None


def test_blocks_nest_and_can_be_empty() -> None:
    with use_context(RendezvousContext("outer")):
        with use_context(RendezvousContext("inner")):
            assert current_context() == RendezvousContext("inner")
        with use_context(None):
            assert current_context() is None
        assert current_context() == RendezvousContext("outer")
    assert current_context() is None


async def test_tasks_of_a_request_share_what_they_learn() -> None:
    """The parent sends the notification, so it must know what its child registered."""

    async def child() -> None:
        session = current_session()
        assert session is not None
        session.writes.begin(["b1"])
        session.writes.fold(9)

    with use_context(RendezvousContext("r")):
        await asyncio.create_task(child())
        assert current_context() == RendezvousContext("r", None, 9, ("b1",))


def test_threads_of_a_request_share_what_they_learn() -> None:
    with use_context(RendezvousContext("r")):
        context = copy_context()
        thread = threading.Thread(target=context.run, args=(fold_revision, 4))
        thread.start()
        thread.join()
        assert current_context() == RendezvousContext("r", min_revision=4)


def test_acknowledged_branches_are_covered_by_the_revision() -> None:
    with use_context(RendezvousContext("r", unacknowledged=("a",))) as session:
        assert session is not None
        session.writes.begin(["a", "b"])
        assert session.writes.unacknowledged == ("a", "b")
        session.writes.acknowledge(["a"], revision=8)
        assert session.context == RendezvousContext("r", None, 8, ("b",))


def test_a_branch_is_on_its_way_until_the_last_call_that_registers_it_has_failed() -> None:
    # semantics: R1.1
    with use_context(RendezvousContext("r", unacknowledged=("sent",))) as session:
        assert session is not None
        session.writes.begin(["b", "sent"])
        session.writes.begin(["b"])
        session.writes.withdraw(["b", "sent"])
        assert session.writes.unacknowledged == ("sent", "b")
        session.writes.withdraw(["b"])
        assert session.writes.unacknowledged == ("sent",)
        session.writes.withdraw(["b"])
        assert session.writes.unacknowledged == ("sent",)


def test_branches_on_their_way_are_bounded() -> None:
    with use_context(RendezvousContext("r")) as session:
        assert session is not None
        session.writes.begin(str(n) for n in range(10_000))
        with pytest.raises(LimitExceeded):
            session.writes.begin(["one-more"])
        session.writes.begin(["0"])  # no new one
        assert len(session.writes.unacknowledged) == 10_000


IDENTITY, OTHER = "9f3a51c07be2d486", "0000000000000abc"


def test_the_identity_of_the_cluster_travels() -> None:
    context = RendezvousContext("r", "", 7, ("b",), IDENTITY)
    assert context.encode() == f"1;r=r;z=;v=7;c={IDENTITY};q=b"
    assert RendezvousContext.decode(context.encode()) == context


@pytest.mark.parametrize("text", ["abc", IDENTITY.upper(), IDENTITY + "0"])
def test_a_malformed_identity_is_refused(text: str) -> None:
    assert RendezvousContext.decode(f"1;r=r;c={text}") is None
    with pytest.raises(InvalidArgument, match="cluster_identity"):
        RendezvousContext("r", cluster_identity=text)


def test_a_context_keeps_its_first_identity_and_its_revisions() -> None:
    with use_context(RendezvousContext("r", min_revision=5)) as session:
        assert session is not None
        session.writes.fold(6)  # an older node does not say to which cluster it belongs
        session.writes.fold(4, IDENTITY)
        session.writes.fold(9, OTHER)
        assert session.context == RendezvousContext("r", None, 6, (), IDENTITY)
        session.writes.fold(7, IDENTITY)
        session.writes.fold(8)
        assert session.context == RendezvousContext("r", None, 8, (), IDENTITY)


def test_branches_of_another_cluster_keep_waits_from_ending() -> None:
    """Their ids would not do: a monitor of the own cluster may find their data and close them."""
    with use_context(RendezvousContext("r", cluster_identity=IDENTITY)) as session:
        assert session is not None
        session.writes.begin(["a", "b", "c", "d"])
        session.writes.acknowledge(["a", "b"], revision=3, cluster_identity=OTHER)
        session.writes.acknowledge(["c"], revision=4, cluster_identity=OTHER)
        session.writes.acknowledge(["d"], revision=2, cluster_identity=IDENTITY)
        elsewhere = (f"written-in-cluster-{OTHER}",)
        assert session.context == RendezvousContext("r", None, 2, elsewhere, IDENTITY)


def test_a_nested_request_does_not_inherit_the_cluster() -> None:
    """After a restore, every request that began in an old context got WrongCluster for ever."""
    old = RendezvousContext("outer", None, 5, (), IDENTITY)
    with use_context(old) as outer:
        assert outer is not None
        with RequestScope("first", zone=None) as inner:
            assert inner.context == RendezvousContext("first")
            fold_revision(3, OTHER)
            assert inner.context == RendezvousContext("first", None, 3, (), OTHER)
        assert outer.context == old
        with RequestScope("second", zone=None):
            fold_revision(9, IDENTITY)
        assert outer.context == RendezvousContext("outer", None, 9, (), IDENTITY)


def begin_a_write(branch_id: str) -> None:
    session = current_session()
    assert session is not None
    session.writes.begin([branch_id])


def test_the_context_of_a_new_request_lets_the_reader_s_own_node_answer() -> None:
    """It names all writes of the request. An id from elsewhere may belong to earlier writes."""
    client = Client("127.0.0.1:1")
    with client.request("known") as outer:
        begin_a_write("b1")
        with client.request() as inner:
            begin_a_write("b2")
    assert inner.context == RendezvousContext(inner.request_id, None, 1, ("b2",))
    assert outer.context == RendezvousContext("known", None, 0, ("b1",))


def test_a_nested_request_does_not_choose_the_cluster_of_the_outer_one() -> None:
    with use_context(RendezvousContext("outer")) as outer:
        assert outer is not None
        with RequestScope("inner", zone=None):
            fold_revision(9, OTHER)
        assert outer.context == RendezvousContext("outer")


async def test_another_task_may_end_a_block() -> None:
    """As the second half of a FastAPI dependency or of a pytest fixture does."""
    with use_context(RendezvousContext("outer")):
        block = use_context(RendezvousContext("r"))
        block.__enter__()
        may_end = asyncio.Event()

        async def outlive() -> RendezvousContext | None:
            await may_end.wait()
            return current_context()

        async def end() -> RendezvousContext | None:
            block.__exit__(None, None, None)
            return current_context()

        started_in_the_block = asyncio.create_task(outlive())
        assert await asyncio.create_task(end()) == RendezvousContext("outer")
        assert current_context() == RendezvousContext("outer")
        may_end.set()
        assert await started_in_the_block == RendezvousContext("r")
    assert current_context() is None


def test_ending_a_block_leaves_an_unrelated_thread_alone() -> None:
    block = use_context(RendezvousContext("r"))
    block.__enter__()

    def end() -> RendezvousContext | None:
        with use_context(RendezvousContext("other")):
            block.__exit__(None, None, None)
            return current_context()

    with ThreadPoolExecutor() as pool:
        assert pool.submit(end).result() == RendezvousContext("other")
    assert current_context() is None


async def test_blocks_of_interleaved_generators_may_end_in_any_order() -> None:
    async def stream(request_id: str) -> AsyncIterator[None]:
        with use_context(RendezvousContext(request_id)):
            yield

    first, second = stream("first"), stream("second")
    await anext(first)
    await anext(second)
    assert current_context() == RendezvousContext("second")
    await anext(first, None)
    assert current_context() == RendezvousContext("second")
    await anext(second, None)
    assert current_context() is None


def sessions_in_memory(request_id):
    """Counts those of one request, because the garbage of other tests holds sessions too."""
    sessions = [found for found in gc.get_objects() if type(found) is Session]
    return sum(session.request_id == request_id for session in sessions)


async def test_a_chain_of_requests_does_not_grow_in_memory() -> None:
    """Each starts the next one before its own block ends."""

    async def start(left: int) -> asyncio.Task[Any] | int:
        with use_context(RendezvousContext("chained")):
            if left:
                return asyncio.create_task(start(left - 1))
            return sessions_in_memory("chained")

    found = await start(100)
    while isinstance(found, asyncio.Task):
        found = await found
    assert 1 <= found < 10


def test_a_bound_function_belongs_to_the_request_in_every_thread() -> None:
    both_run = threading.Barrier(2, timeout=10)

    def register(branch_id: str) -> str | None:
        both_run.wait()
        session = current_session()
        assert session is not None
        session.writes.begin([branch_id])
        both_run.wait()
        return session.request_id

    with ThreadPoolExecutor(2) as pool:
        with use_context(RendezvousContext("r")) as session:
            bound = bind_context(register)
            assert list(pool.map(bound, ["a", "b"])) == ["r", "r"]
        assert session is not None
        assert set(session.writes.unacknowledged) == {"a", "b"}
        assert pool.submit(current_context).result() is None


def test_a_function_bound_outside_of_a_request_runs_outside_of_any() -> None:
    bound = bind_context(current_context)
    with use_context(RendezvousContext("r")):
        assert bound() is None


def test_a_function_that_runs_after_its_call_cannot_be_bound() -> None:
    async def coroutine() -> None: ...

    def generator() -> Iterator[None]:
        yield

    for function in (coroutine, generator, partial(coroutine)):
        with pytest.raises(TypeError, match="after the call"):
            bind_context(function)


def test_a_session_learns_what_a_called_service_has_written() -> None:
    with use_context(RendezvousContext("r", "zone", 5, ("own",), IDENTITY)) as session:
        assert session is not None
        session.learn(RendezvousContext("r", "", 4, ("theirs", "own"), IDENTITY))
        assert session.context == RendezvousContext("r", "zone", 5, ("own", "theirs"), IDENTITY)
        session.learn(RendezvousContext("r", "", 8, (), IDENTITY))
        session.learn(RendezvousContext("another", None, 99, ("b",), IDENTITY))
        assert session.context.min_revision == 8
        session.writes.withdraw(["own"])
        assert session.writes.unacknowledged == ("theirs",)


def test_what_was_written_in_another_cluster_keeps_waits_from_ending() -> None:
    """Both services began without a cluster, and then talked to different ones."""
    with use_context(RendezvousContext("r", None, 5, (), IDENTITY)) as session:
        assert session is not None
        session.learn(RendezvousContext("r", None, 70, (), OTHER))
        expected = RendezvousContext("r", None, 5, (f"written-in-cluster-{OTHER}",), IDENTITY)
        assert session.context == expected


def test_baggage_carries_the_context_through_services_that_do_not_know_it() -> None:
    context = RendezvousContext("r", "a;b,c=ü", 7, ("b1", "b2"), IDENTITY)
    headers = context.to_headers(baggage="user=ann;secret,rendezvous=old, tenant=7")
    own = headers.pop(CONTEXT_HEADER)
    assert own == context.encode()
    assert headers["baggage"].startswith("user=ann;secret, tenant=7,rendezvous=1%3B")
    assert RendezvousContext.from_headers(headers) == context
    assert RendezvousContext.from_headers([(b"Baggage", headers["baggage"].encode())]) == context
    # Its own header goes first, wherever it stands.
    assert RendezvousContext.from_headers(headers | {CONTEXT_HEADER: "1;r=newer"}) == (
        RendezvousContext("newer")
    )


def test_baggage_stays_within_its_limit() -> None:
    context = RendezvousContext("r")
    assert "baggage" in context.to_headers(baggage="x=" + "y" * 8_000)
    assert "baggage" not in context.to_headers(baggage="x=" + "y" * 8_190)


@pytest.mark.parametrize("value", ["", "rendezvous", "rendezvous=", "a=1,,b", "other=1%3Br%3Da"])
def test_baggage_without_a_context_is_none(value: str) -> None:
    reasons: list[str] = []
    found = RendezvousContext.from_headers({"baggage": value}, on_dropped=reasons.append)
    assert (found, reasons) == (None, [])


def test_blocks_that_end_elsewhere_do_not_pile_up() -> None:
    """As when a task leaves the generators of many messages early."""

    def messages() -> Iterator[None]:
        with use_context(RendezvousContext("piled-up")):
            yield

    for _ in range(50):
        stream: Any = messages()
        next(stream)
        copy_context().run(stream.close)
    assert sessions_in_memory("piled-up") <= 2
    assert current_context() is None  # leaves the last block, which the next test would inherit


def test_each_call_of_a_decorated_function_gets_its_own_session():
    @use_context(RendezvousContext("r1", min_revision=3))
    def handle(revision):
        before = current_context().min_revision
        fold_revision(revision)
        return before

    assert [handle(7), handle(9)] == [3, 3]
    assert current_context() is None


async def test_a_decorated_coroutine_function_runs_within_the_blocks():
    @use_context(RendezvousContext("r1"))
    @confirm_writes()
    @suppress()
    async def handle():
        await asyncio.sleep(0)
        return current_context().request_id, is_confirming(), is_suppressed()

    assert await asyncio.gather(handle(), handle()) == [("r1", True, True)] * 2
    assert (current_context(), is_confirming(), is_suppressed()) == (None, False, False)
