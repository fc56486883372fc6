"""Makes boto3 send the context with messages of SQS and SNS, as a message attribute.

The hook changes a call's parameters before botocore signs the call, so the signature covers the
attribute.

The attribute must never cost the application a message. A message with ten attributes gets none.
The attribute also counts towards the size limit, which each queue sets for itself, and only the
server knows. So a message that the server refuses with the context is sent again without it. A
refused message was not delivered, so that makes no duplicate.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from rendezvous_raft.context import use_context
from rendezvous_raft.instrument.patching.patcher import Hook, Hooks
from rendezvous_raft.propagation import message_attributes
from rendezvous_raft.propagation.calls import context_to_send, note_message
from rendezvous_raft.propagation.dropped_contexts import report_drop

_SENDS = {
    ("sqs", "SendMessage"): "",
    ("sqs", "SendMessageBatch"): "Entries",
    ("sns", "Publish"): "",
    ("sns", "PublishBatch"): "PublishBatchRequestEntries",
}
"""The operations that send messages. Those for a batch have the name of its parameter."""
_REFUSALS = ("InvalidParameter", "InvalidParameterValue", "ParameterValueInvalid")
"""The error codes for a message that is too long. They have other causes too."""
_REFUSED = "SQS or SNS has accepted a message only without it"

_Parameters = Mapping[str, Any]


def _send(_: object, original: Hook, client: Any, operation: str, given: _Parameters) -> Any:
    batch = _SENDS.get((client.meta.service_model.service_name, operation))
    if batch is None or _is_for_a_device(given):
        return original(client, operation, given)
    note_message()
    with use_context(context_to_send()):
        if not batch:
            changed = _with_context(given)
        elif isinstance(given.get(batch), list | tuple):
            changed = {**given, batch: [_with_context(one) for one in given[batch]]}
        else:
            changed = given  # botocore names the mistake.
    send = partial(original, client, operation)
    if changed == given:
        return send(given)
    try:
        response = send(changed)
    except client.exceptions.ClientError as error:
        code = str(error.response.get("Error", {}).get("Code"))
        if not (code.endswith("BatchRequestTooLong") if batch else code in _REFUSALS):
            raise
    else:
        return _resend_refused(send, given, batch, response) if batch else response
    response = send(given)
    report_drop("message", _REFUSED)
    return response


def _is_for_a_device(given: _Parameters) -> bool:
    """Returns whether SNS is to send a text message or a push notification, and not to a topic."""
    return "PhoneNumber" in given or ":endpoint/" in str(given.get("TargetArn"))


def _with_context(message: Any) -> Any:
    """Returns a message with the context. A malformed one stays as it is, for botocore's error."""
    own = message.get("MessageAttributes", {}) if isinstance(message, dict) else None
    if not isinstance(own, dict):
        return message
    return {**message, "MessageAttributes": message_attributes(own)}


def _resend_refused(
    send: Callable[[_Parameters], Any], given: _Parameters, batch: str, response: Any
) -> Any:
    """Sends the refused messages of a batch without the context, and returns the joint response."""
    refused = {one["Id"] for one in response.get("Failed", ()) if one.get("Code") in _REFUSALS}
    if not refused:
        return response
    try:
        second = send({**given, batch: [one for one in given[batch] if one["Id"] in refused]})
    except Exception:  # noqa: BLE001 - an error would hide which messages the first call has sent
        return response
    if sent := second.get("Successful", []):
        report_drop("message", _REFUSED)
        response["Successful"] = [*response.get("Successful", ()), *sent]
    failed = [one for one in response.pop("Failed") if one["Id"] not in refused]
    failed += second.get("Failed", ())
    if failed or "Failed" in second:
        response["Failed"] = failed
    return response


HOOKS: Hooks = {"botocore.client:BaseClient._make_api_call": _send}
