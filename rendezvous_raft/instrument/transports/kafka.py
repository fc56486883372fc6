"""Carries the context through Kafka, with confluent-kafka and aiokafka.

A consumer has no callback around a message. So the request of a message is the current one from the
call that returns it until the next such call. A batch gets a new request whose reads wait for all
of its messages, and a loop over the batch enters the request of each.

`propagate.py` installs the hooks in `SENDERS`, and `receive.py` those in `RECEIVERS`. A hook runs
in place of the library's method, and `Always` marks those that also run outside of a request. A
`Session` is the state of a request. `prepare_switch()` returns a function that sets the current
request of the code that has prepared it, even if another task or thread calls the function.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from types import MethodType
from typing import Any

from rendezvous_raft.context import (
    CONTEXT_HEADER,
    RendezvousContext,
    Session,
    current_session,
    prepare_switch,
    use_session,
    workload,
)
from rendezvous_raft.instrument.patching.function_proxy import FunctionProxy
from rendezvous_raft.instrument.patching.imports import after_import
from rendezvous_raft.instrument.patching.patcher import Always, Hook, Hooks
from rendezvous_raft.instrument.patching.versions import check_version, warn_not_instrumented
from rendezvous_raft.instrument.request.incoming import IncomingPolicy, new_request_id
from rendezvous_raft.propagation.calls import context_to_send, context_to_send_async, note_message

EXTENSION = "confluent_kafka.cimpl"
FETCHES = {"AIOKafkaConsumer.getone", "AIOKafkaConsumer.getmany", "AIOKafkaConsumer.__anext__"}
"""The methods that need to be a `FetchMethod`."""


@cache
def make_patchable() -> None:
    """Replaces the classes of confluent-kafka with subclasses, because those in C are immutable.

    It happens before the package derives its own classes from them, unless it is imported already.
    """
    after_import(EXTENSION, _derive_classes)


def _derive_classes() -> None:
    patched = {"Producer": ["produce"], "Consumer": ["poll", "consume", "close"]}
    derived = {}
    try:
        check_version("confluent-kafka")
        for name, methods in patched.items():
            base = getattr(sys.modules[EXTENSION], name)
            members = {one: getattr(base, one) for one in (*methods, "__doc__", "__module__")}
            derived[name] = type(name, (base,), members)
    except (AttributeError, RuntimeError, TypeError) as error:
        warn_not_instrumented("confluent-kafka", error)
        return
    for name, kind in derived.items():
        for module in (sys.modules[EXTENSION], sys.modules["confluent_kafka"]):
            if getattr(module, name, None) is kind.__base__:
                setattr(module, name, kind)


class FetchMethod(FunctionProxy):
    """Wraps a fetch of aiokafka, so that the message's request becomes current in the caller.

    Before Python 3.12, `asyncio.wait_for` runs a coroutine in another task, which has its own
    context variables. Only the attribute access (`__get__`) always happens in the caller's task,
    even if OpenTelemetry wraps the method. So `__get__` prepares the switch.
    """

    def __init__(self, function: Hook) -> None:
        super().__init__(function, function)
        self._function = function

    def __get__(self, consumer: object, owner: type | None = None) -> Hook:
        if consumer is None:
            return self._function
        switch = prepare_switch()

        async def fetch(*arguments: Any, **options: Any) -> Any:
            fetched = await self._function(*arguments, **options)
            switch(current_session())
            return fetched

        return MethodType(FunctionProxy(fetch, self._function), consumer)


class _Batch(list[Any]):
    """A list of messages. A loop over it makes the request of each message current in turn."""

    def __init__(self, incoming: IncomingPolicy, messages: Sequence[Any]) -> None:
        super().__init__(messages)
        self.sessions = {id(message): _request_of(incoming, message) for message in messages}
        self.whole: Session | None = None
        """The request for the whole batch, which is current before and after a loop."""

    def __iter__(self) -> Iterator[Any]:
        for message in super().__iter__():
            switch = prepare_switch()
            switch(self.sessions.get(id(message), self.whole))
            try:
                yield message
            # The loop has ended early. Any thread may close the generator, so only the switch that
            # was prepared in the loop's thread is safe.
            except GeneratorExit:
                switch(self.whole)
                raise
        prepare_switch()(self.whole)

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (self.copy(),)


def _request_of(incoming: IncomingPolicy, message: Any) -> Session | None:
    if message is None or (hasattr(message, "error") and message.error()):
        return None
    with use_session(None):  # Each message has a separate session.
        return incoming.of_message(message)


def _request_of_all(batches: Sequence[_Batch]) -> Session | None:
    """Returns a new request whose reads wait for the writes of all messages in these batches."""
    found = [one for batch in batches for one in batch.sessions.values() if one]
    if not found:
        return None
    session = workload.queued(Session.private(new_request_id()))
    session.needs.follow(found)
    for batch in batches:
        batch.whole = session
    return session


def _call_with_header(
    original: Hook,
    context: RendezvousContext | None,
    at: int,
    arguments: Sequence[Any],
    options: Any,
) -> Any:
    """Calls a function whose argument number `at` is `headers`, with the context among them.

    `self` is number 0. If the call has no argument at that position, `headers` is a keyword.
    """
    own = arguments[at] if len(arguments) > at else options.get("headers")
    if context is None or not isinstance(own, Mapping | list | tuple | None):
        return original(*arguments, **options)
    note_message()
    text = context.encode().encode()
    # Headers that the application forwards from a received message have an older context.
    headers: Any
    if isinstance(own, Mapping):
        headers = {**own, CONTEXT_HEADER: text}
    else:
        headers = [*(one for one in own or () if one[0] != CONTEXT_HEADER), (CONTEXT_HEADER, text)]
    if len(arguments) > at:
        return original(*arguments[:at], headers, *arguments[at + 1 :], **options)
    return original(*arguments, **{**options, "headers": headers})


def _produce(_: object, original: Hook, *arguments: Any, **options: Any) -> Any:
    return _call_with_header(original, context_to_send(blocks_loop=False), 8, arguments, options)


async def _send(_: object, original: Hook, *arguments: Any, **options: Any) -> Any:
    return await _call_with_header(original, await context_to_send_async(), 6, arguments, options)


def _append(_: object, original: Hook, *arguments: Any, **options: Any) -> Any:
    """Adds the context to a message that enters a batch, as needed for `send_batch`.

    Messages of `send` pass through here too, and their context is replaced with the current one.
    """
    return _call_with_header(original, context_to_send(blocks_loop=False), 1, arguments, options)


def _poll(incoming: IncomingPolicy, original: Hook, *arguments: Any, **options: Any) -> Any:
    message = original(*arguments, **options)
    prepare_switch()(_request_of(incoming, message))
    return message


def _consume(incoming: IncomingPolicy, original: Hook, *arguments: Any, **options: Any) -> Any:
    batch = _Batch(incoming, original(*arguments, **options))
    prepare_switch()(_request_of_all([batch]))
    return batch


def _close(_: object, original: Hook, *arguments: Any, **options: Any) -> Any:
    prepare_switch()(None)
    return original(*arguments, **options)


async def _get_one(incoming: IncomingPolicy, original: Hook, *arguments: Any) -> Any:
    message = await original(*arguments)
    prepare_switch()(_request_of(incoming, message))
    return message


def _get_next(_: object, original: Hook, consumer: object) -> Any:
    return original(consumer)  # It calls `getone`, and only has to be a `FetchMethod`.


async def _get_many(
    incoming: IncomingPolicy, original: Hook, *arguments: Any, **options: Any
) -> Any:
    partitions = await original(*arguments, **options)
    partitions |= {key: _Batch(incoming, messages) for key, messages in partitions.items()}
    prepare_switch()(_request_of_all(list(partitions.values())))
    return partitions


SENDERS: dict[str, Hooks] = {
    "confluent-kafka": {f"{EXTENSION}:Producer.produce": _produce},
    "aiokafka": {
        "aiokafka:AIOKafkaProducer.send": _send,
        "aiokafka.producer.message_accumulator:BatchBuilder.append": _append,
    },
}
RECEIVERS: dict[str, Hooks] = {
    "confluent-kafka": {
        f"{EXTENSION}:Consumer.poll": Always(_poll),
        f"{EXTENSION}:Consumer.consume": Always(_consume),
        f"{EXTENSION}:Consumer.close": _close,
    },
    "aiokafka": {
        "aiokafka:AIOKafkaConsumer.getone": Always(_get_one),
        "aiokafka:AIOKafkaConsumer.getmany": Always(_get_many),
        "aiokafka:AIOKafkaConsumer.__anext__": Always(_get_next),
        "aiokafka:AIOKafkaConsumer.stop": _close,
    },
}
