"""Instruments S3 in boto3.

S3 replicates objects in no particular order, so a separate marker alone proves nothing. Each object
lists the branches of its recent writes in its metadata, and reads wait at their node until a
monitor has closed the request's branches. That needs a cluster.

A rule's patterns match `<bucket>/<key>`. `put_object`, `upload_file` and `upload_fileobj` become
writes of `shims/s3.py`. Reads, downloads and lists wait, and so do copies from data that a rule
covers. Copies to such data, deletes and other multipart uploads cannot be tracked, because they
remove the list of branches. A rule that fails closed refuses them. Under a rule that fails open,
they run unprotected and are counted.

boto3 transfers files in threads, which may not belong to the request. So the hooks are where the
application hands over a file. The transfer manager of `boto3[crt]` makes its requests without
boto3, so its uploads cannot be tracked either.

In this file, a *hook* runs in place of a function of boto3, which it receives as `original`.
`store` is boto3's client.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from contextlib import nullcontext
from functools import cached_property, partial
from inspect import signature
from typing import Any

from botocore.client import BaseClient
from botocore.compat import HAS_CRT
from botocore.exceptions import ClientError
from s3transfer.manager import TransferManager

from rendezvous_raft.instrument.instrumentor import Instrumentor
from rendezvous_raft.instrument.patching.patcher import Hook
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.protocol.markers import S3_MARKER_PREFIX
from rendezvous_raft.shims.branch_list import Pruner, new_entry
from rendezvous_raft.shims.s3 import (
    INSTEAD_OF_SSE_C,
    MarkedPut,
    Send,
    Source,
    locate,
    put_object,
    upload,
)
from rendezvous_raft.tracking.blocks import suppress

READS = {
    *("GetObject", "HeadObject", "GetObjectAttributes", "GetObjectTagging", "GetObjectAcl"),
    *("GetObjectLegalHold", "GetObjectRetention", "SelectObjectContent"),
}
LISTS = {"ListObjects", "ListObjectsV2", "ListObjectVersions"}
WRITE = "PutObject"
INSTEAD_OF_DELETE = "Write an empty object, and let a lifecycle rule delete it after 15 days."
INSTEAD_OF_COPY = "Read the object, and write it with put_object or upload_fileobj."
INSTEAD_OF_CRT = 'Use TransferConfig(preferred_transfer_client="classic").'
INSTEAD_OF_PARTS = "Use upload_file or upload_fileobj."
REFUSED = {
    "CompleteMultipartUpload": INSTEAD_OF_PARTS,
    "CopyObject": INSTEAD_OF_COPY,
    "CreateMultipartUpload": INSTEAD_OF_PARTS,
    "DeleteObject": INSTEAD_OF_DELETE,
    "DeleteObjects": INSTEAD_OF_DELETE,
    "RenameObject": INSTEAD_OF_COPY,
    "copy": INSTEAD_OF_COPY,
    "delete": INSTEAD_OF_DELETE,
    "upload": INSTEAD_OF_CRT,
}
"""The S3 operations and transfer methods that would change an object without its marker, each with
the advice for the error message."""


class S3Instrumentor(Instrumentor):
    """Instruments S3 in boto3. See `Instrumentor`.

    Example:
        ```python
        images = Rule(service="images", patterns=["images-eu/*"], regions=["eu", "us"])
        S3Instrumentor([images]).instrument()
        ```
    """

    @cached_property
    def _pruner(self) -> Pruner:
        """The object that drops closed branches from an S3 object's list when the list is full."""
        return Pruner(self._client)

    def hooks(self) -> Iterable[tuple[type, str, Hook]]:
        """Yields the functions of boto3 to patch, each with its hook."""
        yield BaseClient, "_make_api_call", self._call
        yield TransferManager, "upload", self._upload
        for name in ("download", "copy", "delete"):
            yield TransferManager, name, self._transfer
        if HAS_CRT:
            from s3transfer.crt import CRTTransferManager  # noqa: PLC0415 - it is optional

            for name in ("download", "upload", "delete"):
                yield CRTTransferManager, name, self._transfer

    def _call(self, original: Hook, store: Any, operation: str, options: dict[str, Any]) -> Any:
        """Tracks, refuses or delays one API call of boto3, depending on its operation."""
        if store.meta.service_model.service_name != "s3":
            return original(store, operation, options)
        # DeleteObjects lists its keys. Other operations have at most one, in `options` itself.
        deleted = options.get("Delete", {}).get("Objects", [options])
        names = [f"{options.get('Bucket')}/{one.get('Key')}" for one in deleted]
        if operation in REFUSED:
            self.refuse(names, operation, REFUSED[operation])
        elif operation == WRITE and {"Bucket", "Key"} <= options.keys():
            if (rules := self.matching(names)) and self._can_track(names, options):
                rest = dict(options)
                bucket, key, body = rest.pop("Bucket"), rest.pop("Key"), rest.pop("Body", b"")
                if isinstance(body, str | bytearray):  # boto3 accepts them, too
                    body = body.encode() if isinstance(body, str) else bytes(body)
                return self._write(rules[0], put_object, store, bucket, key, body, rest)
        elif operation in READS:
            self.wait(self.matching(names))
        elif operation in LISTS:
            prefix = f"{options.get('Bucket')}/{options.get('Prefix', '')}"
            self.wait([rule for rule in self.active_rules if _may_list(rule, prefix)])
            answer = original(store, operation, options)
            has_markers = any(_may_list(rule, f"{options.get('Bucket')}/") for rule in self.rules)
            if has_markers and not options.get("Prefix", "").startswith(S3_MARKER_PREFIX):
                _hide_markers(operation, answer)
            return answer
        self._wait_for_source(options.get("CopySource"))
        return original(store, operation, options)

    def _wait_for_source(self, source: object) -> None:
        """Waits for the object that a copy reads, if there is one."""
        if isinstance(source, dict):
            self.wait(self.matching([f"{source.get('Bucket')}/{source.get('Key')}"]))
        elif isinstance(source, str):
            self.wait(self.matching([source.removeprefix("/").partition("?versionId=")[0]]))

    def _can_track(self, names: list[str], options: dict[str, Any]) -> bool:
        """Returns whether the options of a write allow a marker. If not, refuses or counts it."""
        has_own_key = "SSECustomerKey" in options
        return not (has_own_key and self.refuse(names, "a write with SSE-C", INSTEAD_OF_SSE_C))

    def _write(
        self,
        rule: Rule,
        send: Send,
        store: Any,
        bucket: str,
        key: str,
        body: Source,
        options: dict[str, Any],
    ) -> dict[str, Any]:
        """Writes an object with its marker, and returns S3's answer.

        An object belongs to one service, so callers pass the first rule that matches.
        """
        put = MarkedPut(store, bucket, key, body, options, send=send, is_instrumented=True)
        prune = partial(self._pruner.make_room, bytes_max=put.list_bytes_max)
        with self.track([rule], put.is_rejected, locator=locate(key)) as (branch_id,):
            put.run(new_entry(branch_id), new=False, make_room=prune)
        return put.answer

    def _upload(
        self,
        original: Hook,
        transfers: TransferManager,
        fileobj: Source,
        bucket: str,
        key: str,
        extra_args: dict[str, Any] | None = None,
        subscribers: Sequence[object] | None = None,
    ) -> Any:
        """Uploads a file. If a rule covers it, blocks until the end and returns a done future."""
        rules = self.matching(names := [f"{bucket}/{key}"])
        if not rules:
            return original(transfers, fileobj, bucket, key, extra_args, subscribers)
        if not self._can_track(names, extra_args or {}):
            with suppress():  # The write is counted, so its single requests must not be.
                return original(transfers, fileobj, bucket, key, extra_args, subscribers)
        send = partial(upload, config=transfers.config, subscribers=subscribers or ())
        result: Future[None] = Future()
        try:
            self._write(rules[0], send, transfers.client, bucket, key, fileobj, extra_args or {})
            result.set_result(None)
        except ClientError as error:
            # `upload_file` expects the error in the future, and converts it to its own type.
            result.set_exception(error)
        return result

    def _transfer(
        self, original: Hook, transfers: TransferManager, *arguments: Any, **options: Any
    ) -> Any:
        """Waits before a download. Refuses or counts a covered copy, delete or CRT upload."""
        call = signature(original).bind(transfers, *arguments, **options).arguments
        names = [f"{call['bucket']}/{call['key']}"]
        is_counted = False
        if original.__name__ in REFUSED:
            is_counted = self.refuse(names, original.__name__, REFUSED[original.__name__])
        else:
            self.wait(self.matching(names))
        self._wait_for_source(call.get("copy_source"))
        with suppress() if is_counted else nullcontext():  # as in `_upload`
            return original(transfers, *arguments, **options)


def _hide_markers(operation: str, page: dict[str, Any]) -> None:
    """Removes the marker objects from one page of a listing."""
    if operation == "ListObjects" and page.get("IsTruncated") and page.get("Contents"):
        # Without NextMarker, the next page starts after the last key, which may be removed below.
        page.setdefault("NextMarker", page["Contents"][-1]["Key"])
    for part in page.keys() & {"Contents", "Versions", "DeleteMarkers", "CommonPrefixes"}:
        name = "Prefix" if part == "CommonPrefixes" else "Key"
        listed = page.pop(part)
        if own := [one for one in listed if not one[name].startswith(S3_MARKER_PREFIX)]:
            page[part] = own
        if "KeyCount" in page:
            page["KeyCount"] = max(page["KeyCount"] - len(listed) + len(own), 0)


def _may_list(rule: Rule, prefix: str) -> bool:
    """Tells whether names that begin with a prefix can belong to a rule."""
    for pattern in rule.patterns:
        start = re.split(r"[*?\[]", pattern)[0]
        if start.startswith(prefix) or (start != pattern and prefix.startswith(start)):
            return True
    return False
