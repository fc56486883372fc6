"""Writes objects to S3 together with a branch, for boto3.

S3 cannot write two objects as one, so a write has two steps (B20):

1. The marker object `rendezvous/<branch id>` says which key the branch writes.
2. The data object lists the branch in its metadata.

Monitors look at the data object itself. The marker gives them its key if the branch has no locator,
for example because it was never registered. If the writer crashes between the steps, the branch
correctly stays invisible.

An overwrite keeps the branches that the object lists. A conditional write (If-Match) makes sure
that no other writer has added one in the meantime. The same holds for a multipart upload, which
writes the object with its last request.

Monitors of the original Rendezvous look for another marker object, and then accept any object with
the key, even an old one. So with one of their layouts, the shim writes this marker too, and refuses
to overwrite an object.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from os import PathLike, fspath
from typing import Any, BinaryIO

from boto3.s3.transfer import TransferConfig
from botocore.exceptions import ClientError
from s3transfer.compat import seekable
from s3transfer.futures import NonThreadedExecutor
from s3transfer.manager import TransferManager

from rendezvous_raft.client import Client
from rendezvous_raft.protocol.call_limits import LOCATOR_BYTES_MAX
from rendezvous_raft.protocol.markers import (
    S3_BRANCHES,
    S3_MARKER_PREFIX,
    Layout,
    ListedBranch,
    s3_marker_key,
)
from rendezvous_raft.protocol.off_switch import is_disabled
from rendezvous_raft.shims.boto import is_rejected
from rendezvous_raft.shims.branch_list import (
    ATTEMPTS_MAX,
    INSTRUMENTED_ATTEMPTS_MAX,
    MakeRoom,
    MarkerOverflow,
    WriteConflict,
    add,
    explain,
    make_room,
    new_entry,
    pause_before,
)
from rendezvous_raft.shims.tracking import WriteTracker, suppress

NOT_FOUND = "404"
"""Error code of a HEAD without an object."""
CONFLICTS = {"ConditionalRequestConflict", "PreconditionFailed", "NoSuchKey", "NoSuchUpload"}
"""The error codes of a conditional write whose object has changed. The change may come from boto3's
own earlier attempt, whose answer was lost."""
NEW = {"IfNoneMatch": "*"}
"""The condition that there is no object yet."""
Source = bytes | BinaryIO | str
"""The data of an object: the bytes, a file, or the path of one."""
Send = Callable[[Any, str, str, Source, dict[str, Any]], object]
"""Writes an object with a client, a bucket, a key, data and options. Returns when S3 has it."""
METADATA_BYTES_MAX = 2_048
"""Names and values of all metadata of an object together, as S3 counts them."""
HEAD_OPTIONS = {"ExpectedBucketOwner", "RequestPayer"}
MARKER_OPTIONS = {
    *HEAD_OPTIONS,
    *("ServerSideEncryption", "SSEKMSKeyId", "SSEKMSEncryptionContext", "BucketKeyEnabled"),
    *("ACL", "GrantFullControl", "GrantRead", "GrantReadACP", "GrantWriteACP", "ChecksumAlgorithm"),
}
"""The options of a write that a bucket may also demand for the write of the marker object."""
INSTEAD_OF_SSE_C = "Monitors cannot read the metadata without your key. Use SSE-KMS or SSE-S3."

_log = logging.getLogger(__name__)


class S3Shim:
    """Writes objects to a bucket, and tracks each write as a branch. Threads can share it.

    From asyncio, call `await asyncio.to_thread(posts.write, key, body)`.

    Args:
        rendezvous: The client that registers the branches.
        store: The S3 client of boto3, for the region of the writer.
        bucket: The bucket whose objects are replicated to the other regions.
        service: The name of the service, which readers wait for.
        regions: Regions that get the data, besides those of the service's monitors.
        tag: Name of the operation within the service.
        layout: With `compat-main` or `compat-words23`, monitors of the original Rendezvous also
            find the writes. Objects cannot be overwritten.
        prefix: With such a layout: what the keys of the original's markers begin with.

    Example:
        ```python
        images = S3Shim(rendezvous, boto3.client("s3"), "images-eu", "images", regions=["eu", "us"])
        with rendezvous.request():
            images.write("cat.png", png, ContentType="image/png")
        ```
    """

    def __init__(
        self,
        rendezvous: Client,
        store: Any,
        bucket: str,
        service: str,
        *,
        regions: Sequence[str] = (),
        tag: str = "",
        layout: str = Layout.DEFAULT,
        prefix: str = S3_MARKER_PREFIX,
    ) -> None:
        self._rendezvous = rendezvous
        self._tracker = WriteTracker(rendezvous, service, regions=regions, tag=tag, layout=layout)
        if prefix != S3_MARKER_PREFIX and not self._tracker.layout.is_compat:
            raise ValueError("prefix: also give a layout of the original, or remove the prefix")
        self._prefix = prefix
        self._store = store
        self._bucket = bucket

    def write(
        self,
        key: str,
        body: bytes | BinaryIO,
        *,
        new: bool = False,
        branch_id: str | None = None,
        **options: Any,
    ) -> str:
        """Writes an object, and returns the id of the branch.

        Args:
            key: The key of the object.
            body: The data, or a file that can be rewound. At most 5 GB, the limit of `put_object`.
                For more, use `upload`.
            new: Whether there is probably no object with this key. Saves a request if so.
            branch_id: None: a new id. Give the same id to repeat a write that may be executed. The
                error of the first attempt names it.
            options: Other arguments of `put_object`. If the condition of an IfMatch or IfNoneMatch
                does not hold, the write fails with a ClientError.

        Raises:
            ValueError: The options ask for SSE-C. Nothing was written.
            MarkerOverflow: The object was overwritten too often while its monitors had not seen it,
                or the layout allows no overwrites. Nothing was written.
            WriteConflict: Too many writers change the object. Nothing was written.
            ClientError, BotoCoreError: The branch is closed if nothing was written. Otherwise it
                stays open.
            RendezvousError: See `WriteTracker.track`.
        """
        return self._write(key, body, put_object, options, new=new, branch_id=branch_id)

    def upload(
        self,
        key: str,
        file: str | PathLike[str] | BinaryIO,
        *,
        config: TransferConfig | None = None,
        new: bool = False,
        branch_id: str | None = None,
        **options: Any,
    ) -> str:
        """Uploads a file of any size, like `upload_file` and `upload_fileobj`.

        Args:
            key: The key of the object.
            file: The path of the file, or a file that is open in binary mode. If another writer
                changes the object during the upload, the shim rewinds the file and repeats it.
            config: When and how boto3 uploads the file in parts.
            new: See `write`.
            branch_id: See `write`.
            options: The ExtraArgs of `upload_file`, and IfMatch or IfNoneMatch.

        Returns:
            The id of the branch.

        Raises:
            OSError: The file cannot be read. Nothing was written.
            MarkerOverflow, WriteConflict, ClientError, BotoCoreError, RendezvousError: See `write`.
        """
        body = fspath(file) if isinstance(file, str | PathLike) else file
        send = partial(upload, config=config)
        return self._write(key, body, send, options, new=new, branch_id=branch_id)

    def _write(
        self,
        key: str,
        body: Source,
        send: Send,
        options: Mapping[str, Any],
        *,
        new: bool,
        branch_id: str | None,
    ) -> str:
        if "SSECustomerKey" in options:
            raise ValueError(f"nothing was written: SSE-C is not supported. {INSTEAD_OF_SSE_C}")
        if is_disabled():
            # An upload takes its conditions only through `_Attempt`.
            conditions = {one: options[one] for one in ("IfMatch", "IfNoneMatch") if one in options}
            others = {name: value for name, value in options.items() if name not in conditions}
            send(_Attempt(self._store, conditions), self._bucket, key, body, others)
            return ""
        put = MarkedPut(
            self._store,
            self._bucket,
            key,
            body,
            options,
            send=send,
            layout=self._tracker.layout,
            prefix=self._prefix,
        )
        with (
            self._tracker.track(
                put.is_rejected, branch_id=branch_id, locator=locate(key)
            ) as tracked_id,
            explain(tracked_id, put.is_rejected),
            suppress(),
        ):
            shorten = partial(make_room, self._rendezvous, bytes_max=put.list_bytes_max)
            put.run(new_entry(tracked_id), new=new, make_room=shorten)
            return tracked_id


def locate(key: str) -> bytes:
    """Returns the locator of an object. Without one, monitors read the key from the marker."""
    locator = key.encode()
    return locator if len(locator) <= LOCATOR_BYTES_MAX else b""


def put_object(store: Any, bucket: str, key: str, body: Source, options: dict[str, Any]) -> object:
    """Writes an object with one request. See `Send`."""
    return store.put_object(Bucket=bucket, Key=key, Body=body, **options)


def upload(
    store: Any,
    bucket: str,
    key: str,
    body: Source,
    options: dict[str, Any],
    *,
    config: TransferConfig | None = None,
    subscribers: Sequence[object] = (),
) -> object:
    """Writes an object with the transfer manager of boto3, in parts if it is large. See `Send`."""
    uses_threads = getattr(config, "use_threads", True)
    executor = None if uses_threads else NonThreadedExecutor
    source = body if isinstance(body, bytes | str) else _KeptOpen(body)
    with TransferManager(store, config, executor_cls=executor) as transfers:
        result = transfers.upload(source, bucket, key, options, list(subscribers)).result()
    if isinstance(source, _KeptOpen) and source.is_released:
        source.file.close()
    return result


class _KeptOpen:
    """A file that stays open for another attempt. Transfer managers close small files."""

    def __init__(self, file: BinaryIO) -> None:
        self.file = file
        self.is_released = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self.file, name)

    def close(self) -> None:
        self.is_released = True


class _Attempt:
    """A client of S3 for one attempt to write an object, if a condition holds.

    Transfer managers have no parameter for a condition.
    """

    def __init__(self, store: Any, condition: Mapping[str, str]) -> None:
        self._store = store
        self._condition = condition
        self.may_be_written = False
        self.answer: dict[str, Any] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def put_object(self, **options: Any) -> dict[str, Any]:
        return self._write(self._store.put_object, options)

    def complete_multipart_upload(self, **options: Any) -> dict[str, Any]:
        return self._write(self._store.complete_multipart_upload, options)

    def _write(
        self, request: Callable[..., dict[str, Any]], options: dict[str, Any]
    ) -> dict[str, Any]:
        self.may_be_written = True
        try:
            self.answer = request(**options, **self._condition)
        except Exception as error:
            self.may_be_written = not is_rejected(error)
            raise
        return self.answer


class MarkedPut:
    """Writes one object with its marker. Belongs to one thread. See `S3Shim.write`.

    With `is_instrumented`, the write succeeds wherever a plain one would. If necessary, it does
    without the marker, the old list or the condition. Readers may then time out, but they never get
    old data.
    """

    def __init__(
        self,
        store: Any,
        bucket: str,
        key: str,
        body: Source,
        options: Mapping[str, Any],
        *,
        send: Send = put_object,
        layout: Layout = Layout.DEFAULT,
        prefix: str = S3_MARKER_PREFIX,
        is_instrumented: bool = False,
    ) -> None:
        self._is_instrumented = is_instrumented
        self._store = store
        self._bucket = bucket
        self._key = key
        self._body = body
        self._send = send
        self._start = _position(body)
        """Where the data begins. None: the file cannot be rewound for a second attempt."""
        self._options = dict(options)
        conditions = [name for name in ("IfMatch", "IfNoneMatch") if name in options]
        self._own_condition = {name: self._options.pop(name) for name in conditions}
        """The condition of the application. If it does not hold, the write fails."""
        self._layout = layout
        self._prefix = prefix
        self._attempt: _Attempt | None = None
        """The last attempt, unless S3 has shown that it was not executed."""
        self.answer: dict[str, Any] = {}
        """S3's answer to the write of the object. If that answer was lost, the fields of a HEAD."""

    @property
    def list_bytes_max(self) -> int:
        """How long the list of branches can be, besides the metadata of the application."""
        metadata = {**self._options.get("Metadata", {}), S3_BRANCHES: ""}
        return METADATA_BYTES_MAX - sum(
            len(f"{name}{metadata[name]}".encode()) for name in metadata
        )

    def is_rejected(self, _: Exception) -> bool:
        """Tells whether S3 has definitely not written the object, if an error ended `run`."""
        return self._attempt is None or not self._attempt.may_be_written

    def run(self, entry: ListedBranch, *, new: bool, make_room: MakeRoom) -> None:
        """Writes the marker and the object. `make_room` shortens the list of branches.

        Each attempt adds `entry` to the list that it has read, and writes the object on the
        condition that nobody has changed it since. After a conflict, it reads the list again.
        """
        attempts = 0
        conflict: ClientError | None = None
        # A conflict is final if the condition is the application's, or the file cannot be rewound.
        can_retry = not self._own_condition and self._start is not None
        assumes_new = new and not self._own_condition
        condition, branches = (NEW, []) if assumes_new else self._read_branches()
        # If the object lists the branch, an attempt was executed, but its answer was lost.
        while not any(one.branch_id == entry.branch_id for one in branches):
            self._attempt = None
            if conflict is not None and not can_retry:
                raise conflict
            if self._is_instrumented:
                pause_before(attempts)
                if self._start is None or attempts == INSTRUMENTED_ATTEMPTS_MAX:
                    condition = {}  # This is the last attempt, so it must not meet a conflict.
            elif attempts == ATTEMPTS_MAX:
                raise WriteConflict(self._key)
            if self._layout.is_compat and condition is not NEW:
                raise MarkerOverflow(
                    f"nothing was written: there is an object {self._key!r}, and monitors of the"
                    " original Rendezvous would mistake it for the new one. Use a new key, or"
                    " replace these monitors and use the default layout"
                )
            branches = make_room(add(branches, entry))
            if attempts == 0:
                self._put_markers(entry)
            attempts += 1
            conflict = self._put(self._own_condition or condition, branches)
            if conflict is None:
                return
            # No condition was sent, so the error is no conflict that another attempt could avoid.
            if not self._own_condition and not condition:
                raise conflict
            condition, branches = self._read_branches()

    def _read_branches(self) -> tuple[dict[str, str], list[ListedBranch]]:
        """Returns the condition that the object has not changed, and the branches that it lists."""
        try:
            found = self._store.head_object(
                Bucket=self._bucket, Key=self._key, **self._only(HEAD_OPTIONS)
            )
        except ClientError as error:
            if error.response["Error"]["Code"] in {NOT_FOUND, "NoSuchBucket"}:
                return NEW, []
            if not self._is_instrumented:
                raise
            _log.warning(
                "Readers of earlier writes of %r may time out. The writer needs s3:GetObject and"
                " s3:ListBucket to keep their branches: %s",
                self._key,
                error,
            )
            return {}, []
        shared = ("ETag", "VersionId", "ServerSideEncryption", "ResponseMetadata")
        self.answer = {name: found[name] for name in shared if name in found}
        entries = found["Metadata"].get(S3_BRANCHES, "").split(",")
        return {"IfMatch": found["ETag"]}, [ListedBranch.parse(one) for one in entries if one]

    def _only(self, names: set[str]) -> dict[str, Any]:
        return {name: value for name, value in self._options.items() if name in names}

    def _put_markers(self, entry: ListedBranch) -> None:
        put = partial(self._store.put_object, Bucket=self._bucket, **self._only(MARKER_OPTIONS))
        if self._layout.is_compat:
            put(Key=self._prefix + entry.branch_id, Body=self._key.encode())
        marker = {"version": 1, "key": self._key, "written_at": entry.written_at_s}
        try:
            put(
                Key=s3_marker_key(entry.branch_id),
                Body=json.dumps(marker).encode(),
                ContentType="application/json",
            )
        except ClientError as error:
            if not self._is_instrumented:
                raise
            _log.warning(
                "Monitors find the branch %s only by its locator. Its marker in %s was refused: %s",
                entry.branch_id,
                S3_MARKER_PREFIX,
                error,
            )

    def _put(
        self, condition: dict[str, str], branches: Sequence[ListedBranch]
    ) -> ClientError | None:
        """Writes the object. Returns the error if the condition does not hold."""
        metadata = {**self._options.get("Metadata", {}), S3_BRANCHES: ",".join(map(str, branches))}
        if not branches:
            del metadata[S3_BRANCHES]
        if self._layout is Layout.COMPAT_WORDS23:
            metadata[self._layout.bid_name] = branches[-1].branch_id
        options = {**self._options, "Metadata": metadata}
        self._attempt = _Attempt(self._store, condition)
        # An instrumented write may drop the condition that Rendezvous has added.
        is_optional = self._is_instrumented and condition and not self._own_condition
        try:
            self._send(self._attempt, self._bucket, self._key, self._body, options)
        except Exception as error:
            if self._start is not None and not isinstance(self._body, bytes | str):
                self._body.seek(self._start)  # for the next attempt, also if the caller makes it
            code = error.response["Error"]["Code"] if isinstance(error, ClientError) else ""
            if code == "NotImplemented" and is_optional:  # This server supports no conditions.
                return self._put({}, branches)
            if isinstance(error, ClientError) and code in CONFLICTS:
                return error
            raise
        self.answer = self._attempt.answer
        return None


def _position(body: Source) -> int | None:
    """Returns where the data begins in a file, None if the file cannot be rewound."""
    if isinstance(body, bytes | str):
        return 0
    return body.tell() if seekable(body) else None
