"""Writes documents to MongoDB together with a branch, for pymongo, synchronous and asyncio.

A replica set replicates each change of a document as a whole. So the marker is in the document
itself: the field `_rv` lists its branches (B25). A write changes the data and adds its branch to
the list with one atomic update.

Several documents that are inserted together need only one branch. A member applies all changes in
the order of the primary. So whoever sees the last document also sees the others, and only the last
one has the marker.

`Update` and `Inserts` decide which requests to make, so that both kinds of drivers share that code.
Their method `steps` is a generator. It yields each request as a function of the collection, and
receives the answer. `run` and `run_async` make the requests.
"""

from __future__ import annotations

from collections.abc import (
    Awaitable,
    Callable,
    Generator,
    Iterable,
    Mapping,
    MutableMapping,
    Sequence,
)
from contextlib import suppress as ignore
from dataclasses import dataclass
from functools import partial
from typing import Any
from uuid import UUID

from bson import ObjectId
from bson.errors import InvalidDocument
from pymongo.asynchronous.collection import AsyncCollection
from pymongo.collection import Collection
from pymongo.errors import (
    BulkWriteError,
    DuplicateKeyError,
    ExecutionTimeout,
    InvalidOperation,
    OperationFailure,
    PyMongoError,
    ServerSelectionTimeoutError,
    WriteConcernError,
)
from pymongo.read_concern import ReadConcern
from pymongo.read_preferences import ReadPreference

from rendezvous_raft.client import AsyncClient, Client
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.protocol.markers import (
    BRANCHES_PER_ITEM_MAX,
    MONGODB_BRANCHES,
    MONGODB_INDEX,
    ListedBranch,
)
from rendezvous_raft.protocol.off_switch import is_disabled
from rendezvous_raft.shims.branch_list import (
    MakeRoom,
    MarkerOverflow,
    WriteConflict,
    add,
    explain,
    make_room,
    make_room_async,
    new_entry,
)
from rendezvous_raft.shims.tracking import AsyncWriteTracker, WriteTracker, suppress
from rendezvous_raft.tracking.sync_async import resolved, run_now

Document = Mapping[str, Any]
MutableDocument = MutableMapping[str, Any]
Change = Document | list[Document]
"""An update document with operators such as `$set`, or an aggregation pipeline."""
Step = Callable[[Any], Any]
"""A request to a collection. Returns the answer, or an awaitable in asyncio."""
Steps = Generator[Step, Any, Any]
"""A generator that yields the requests of an update. It returns the last answer, or None if an
earlier attempt has executed the update."""
MakeRoomAsync = Callable[[list[ListedBranch]], Awaitable[list[ListedBranch]]]
_SELECTING = ("collation", "hint", "let", "session", "sort")
"""The options of an update that decide which document it changes."""
_HAS_ROOM = {f"{MONGODB_BRANCHES}.{BRANCHES_PER_ITEM_MAX - 1}": {"$exists": False}}


class NoMatch(Exception):
    """No document matches the filter of an update. Nothing was written."""

    def __init__(self, filter_: Document, answer: Any) -> None:
        super().__init__(f"nothing was written: nothing matches {filter_}")
        self.answer = answer
        """The answer of MongoDB."""


def is_rejected(error: Exception) -> bool:
    """Tells whether MongoDB has definitely not executed a write that ended with this error."""
    if isinstance(error, WriteConcernError | ExecutionTimeout):
        return False
    # A shim calls Rendezvous within a write only when MongoDB has executed nothing yet.
    unsent = NoMatch | MarkerOverflow | WriteConflict | RendezvousError
    refused = OperationFailure | InvalidOperation | ServerSelectionTimeoutError
    invalid = TypeError | ValueError | InvalidDocument
    return isinstance(error, unsent | refused | invalid)


class MongoDbShim:
    """Writes documents to a collection, and tracks each write as a branch. Threads can share it.

    Args:
        rendezvous: The client that registers the branches.
        collection: The collection of pymongo.
        service: The name of the service, which readers wait for.
        regions: Regions that get the data, besides those of the service's monitors.
        tag: Name of the operation within the service.

    Example:
        ```python
        posts = MongoDbShim(rendezvous, mongo.blog.posts, "posts", regions=["eu", "us"])
        with rendezvous.request():
            posts.write({"_id": "post-1", "text": "Hello!"})
            posts.update({"_id": "post-1"}, {"$inc": {"likes": 1}})
        ```
    """

    def __init__(
        self,
        rendezvous: Client,
        collection: Collection[Any],
        service: str,
        *,
        regions: Sequence[str] = (),
        tag: str = "",
    ) -> None:
        self._make_room = partial(make_room, rendezvous)
        self._tracker = WriteTracker(rendezvous, service, regions=regions, tag=tag)
        self._collection = collection

    def write(self, document: Document, *, branch_id: str | None = None) -> str:
        """Inserts a document, or replaces the one with its `_id`. Returns the id of the branch.

        Args:
            document: The document, with an `_id`.
            branch_id: See `update`.

        Raises:
            See `update`, except for `NoMatch`.
        """
        return self._run(Update.replace(document, branch_id))

    def update(
        self,
        filter: Document,  # noqa: A002 - the name in pymongo
        change: Change,
        *,
        branch_id: str | None = None,
        **options: Any,
    ) -> str:
        """Updates one document, like `Collection.update_one`, and returns the id of the branch.

        Args:
            filter: Selects the document.
            change: Operators such as `$set`, or an aggregation pipeline.
            branch_id: None: a new id. Give the same id to repeat a write that may be executed. The
                error of the first attempt names it.
            options: Other arguments of `update_one`.

        Raises:
            NoMatch: No document matches the filter. Nothing was written.
            MarkerOverflow: The document was changed too often while its monitors had not seen it.
                Nothing was written.
            PyMongoError: The branch is closed if nothing was written. Otherwise it stays open.
            RendezvousError: See `WriteTracker.track`.
        """
        return self._run(Update(filter, change, options, branch_id))

    def insert_many(self, documents: Iterable[MutableDocument], **options: Any) -> str:
        """Inserts documents as one write, like `Collection.insert_many`. Returns the branch id.

        Args:
            documents: The documents. Those without an `_id` get one.
            options: Other arguments of `insert_many`.

        Raises:
            BulkWriteError: Some documents were not inserted. Its details name them. If others were,
                readers wait for these.
            PyMongoError, RendezvousError: See `update`.
        """
        if is_disabled():
            self._collection.insert_many(documents, **options)
            return ""
        inserts = Inserts(list(documents), options)
        with self._tracker.track(inserts.is_rejected) as tracked_id, suppress():
            run(inserts, self._collection, new_entry(tracked_id), self._make_room)
            return tracked_id

    def _run(self, update: Update) -> str:
        if is_disabled():
            run_now(update.run_unmarked(self._collection))
            return ""
        with (
            self._tracker.track(is_rejected, branch_id=update.branch_id) as tracked_id,
            explain(tracked_id, is_rejected),
            suppress(),
        ):
            run(update, self._collection, new_entry(tracked_id), self._make_room)
            return tracked_id


class AsyncMongoDbShim:
    """Writes documents from asyncio, and tracks each write as a branch. See `MongoDbShim`."""

    def __init__(
        self,
        rendezvous: AsyncClient,
        collection: AsyncCollection[Any],
        service: str,
        *,
        regions: Sequence[str] = (),
        tag: str = "",
    ) -> None:
        self._make_room = partial(make_room_async, rendezvous)
        self._tracker = AsyncWriteTracker(rendezvous, service, regions=regions, tag=tag)
        self._collection = collection

    async def write(self, document: Document, *, branch_id: str | None = None) -> str:
        """See `MongoDbShim.write`."""
        return await self._run(Update.replace(document, branch_id))

    async def update(
        self,
        filter: Document,  # noqa: A002 - the name in pymongo
        change: Change,
        *,
        branch_id: str | None = None,
        **options: Any,
    ) -> str:
        """See `MongoDbShim.update`."""
        return await self._run(Update(filter, change, options, branch_id))

    async def insert_many(self, documents: Iterable[MutableDocument], **options: Any) -> str:
        """See `MongoDbShim.insert_many`."""
        if is_disabled():
            await self._collection.insert_many(documents, **options)
            return ""
        inserts = Inserts(list(documents), options)
        async with self._tracker.track(inserts.is_rejected) as tracked_id:
            with suppress():
                await run_async(inserts, self._collection, new_entry(tracked_id), self._make_room)
            return tracked_id

    async def _run(self, update: Update) -> str:
        if is_disabled():
            await update.run_unmarked(self._collection)
            return ""
        async with self._tracker.track(is_rejected, branch_id=update.branch_id) as tracked_id:
            with explain(tracked_id, is_rejected), suppress():
                await run_async(update, self._collection, new_entry(tracked_id), self._make_room)
            return tracked_id


def run(
    update: Update | Inserts, collection: Collection[Any], entry: ListedBranch, make_room: MakeRoom
) -> Any:
    """Makes the requests of an update. Returns what MongoDB has answered, see `Steps`."""
    return run_now(_make_requests(update.steps(entry, make_room), collection))


async def run_async(
    update: Update | Inserts,
    collection: AsyncCollection[Any],
    entry: ListedBranch,
    make_room: MakeRoomAsync,
) -> Any:
    """See `run`."""
    return await _make_requests(update.steps(entry, make_room), collection)


async def _make_requests(steps: Steps, collection: Any) -> Any:
    """Makes each request that `steps` yields, and hands its answer or its error back to `steps`."""
    resume: Callable[[Any], Step] = steps.send
    outcome = None
    while True:
        try:
            request = resume(outcome)
        except StopIteration as end:
            return end.value
        try:
            resume, outcome = steps.send, await resolved(request(collection))
        except (PyMongoError, InvalidDocument) as error:
            resume, outcome = steps.throw, error


@dataclass(frozen=True, slots=True)
class Update:
    """One marked update. Makes no requests itself, so it serves both kinds of drivers."""

    filter: Document
    change: Change
    options: Mapping[str, Any]
    branch_id: str | None = None
    """The branch of a write that is repeated."""
    method: str = "update_one"
    """The method of the collection. `find_one_and_update` returns the document."""

    @classmethod
    def replace(cls, document: Document, branch_id: str | None = None) -> Update:
        """Returns the update that inserts a document, or replaces the one with its `_id`."""
        if "_id" not in document:
            raise ValueError("nothing was written: the document needs an _id")
        return cls({"_id": document["_id"]}, replacement(document), {"upsert": True}, branch_id)

    def is_rejected(self, error: Exception) -> bool:
        """Tells whether MongoDB has definitely changed nothing, if an error ended the steps."""
        return is_rejected(error)

    def steps(self, entry: ListedBranch, make_room: Callable[[list[ListedBranch]], Any]) -> Steps:
        """Yields the requests to make, and receives their answers."""
        if self.branch_id is not None:  # the first attempt may have been executed
            written = yield partial(_find, {MONGODB_INDEX: self.branch_id})
            if written is not None:
                return None
        update = partial(_update, change=_mark(self.change, entry), method=self.method)
        answer: Any
        if self._names_one_document:
            # The update can check for room in the list itself. With any other filter, that further
            # condition could make it select another document or array element.
            with ignore(DuplicateKeyError):  # an upsert has met a full list
                answer = yield partial(update, {**self.filter, **_HAS_ROOM}, self.options)
                if self._has_written(answer):
                    return answer
        # Concurrent writers can make the list a little longer than its limit, which does no harm.
        selecting = {name: self.options[name] for name in _SELECTING if name in self.options}
        found = yield partial(_find, self.filter, **selecting)
        listed = (found or {}).get(MONGODB_BRANCHES, [])
        if len(listed) >= BRANCHES_PER_ITEM_MAX:
            branches = [ListedBranch(one["id"], one["request"], one["at"]) for one in listed]
            kept = yield lambda _: make_room(add(branches, entry))
            closed = [one.branch_id for one in branches if one not in kept]
            shorten = {"$pull": {MONGODB_BRANCHES: {"id": {"$in": closed}}}}
            session = {"session": self.options.get("session")}
            yield partial(_update, {"_id": found["_id"]}, session, change=shorten)
        answer = yield partial(update, self.filter, self.options)
        if not self._has_written(answer):
            raise NoMatch(self.filter, answer)
        return answer

    async def run_unmarked(self, collection: Any) -> None:
        """Makes the update while Rendezvous is off."""
        change = self.change or {"$unset": {f"{MONGODB_BRANCHES}_none": ""}}  # pymongo needs one
        answer = await resolved(_update(self.filter, self.options, collection, change=change))
        if not self._has_written(answer):
            raise NoMatch(self.filter, answer)

    @property
    def _names_one_document(self) -> bool:
        is_plain = self.filter.keys() == {"_id"} and self.options.keys() <= {"upsert"}
        return is_plain and isinstance(self.filter["_id"], str | int | bytes | ObjectId | UUID)

    def _has_written(self, answer: Any) -> bool:
        # A document that was found can be empty, because of a projection.
        matched = answer is not None and getattr(answer, "matched_count", True)
        return bool(matched or self.options.get("upsert"))


@dataclass(slots=True)
class Inserts:
    """Documents that are inserted together, with one marker. See the top of this module."""

    documents: Sequence[MutableDocument]
    options: Mapping[str, Any]
    method: str = "insert_many"
    """The method of the collection. `insert_one` for a single document."""
    is_written: bool = False
    """Whether MongoDB has inserted at least one of the documents."""

    def is_rejected(self, error: Exception) -> bool:
        """Tells whether MongoDB has definitely inserted nothing, if an error ended the steps."""
        return not self.is_written and is_rejected(error)

    def steps(self, entry: ListedBranch, _: object) -> Steps:
        """See `Update.steps`."""
        marker = to_document(entry)
        is_ordered = self.options.get("ordered", True)
        for document in self.documents:
            if "_id" not in document:
                document["_id"] = ObjectId()  # as `insert_many` does
        documents = [*self.documents]
        if is_ordered and documents:
            documents[-1] = {**documents[-1], MONGODB_BRANCHES: [marker]}
        answer: Any = None
        error: BulkWriteError | None = None
        failed = set[int]()
        try:
            answer = yield partial(_insert, documents, self.options, self.method)
            self.is_written = True
            if is_ordered:
                return answer
        except BulkWriteError as caught:
            error = caught
            details = caught.details
            failed = {one["index"] for one in details["writeErrors"]}
            self.is_written = bool(details["nInserted"] or details["writeConcernErrors"])
        except (OperationFailure, InvalidDocument):
            # pymongo sends many documents in several requests. The first ones may be executed.
            if len(documents) > 1:
                first = yield partial(_find, {"_id": documents[0]["_id"]})
                self.is_written = first is not None
            raise
        # The marker is missing, or it is not certain that its document came last.
        tried = documents[: min(failed)] if is_ordered and failed else documents
        inserted = [one["_id"] for index, one in enumerate(tried) if index not in failed]
        if inserted:
            change = {"$addToSet": {MONGODB_BRANCHES: marker}}
            yield partial(_update, {"_id": inserted[-1]}, {}, change=change)
        if error is not None:
            raise error
        return answer


def replacement(document: Document) -> Change:
    """Returns the change that replaces a document, but keeps its branches."""
    content = {name: value for name, value in document.items() if name != MONGODB_BRANCHES}
    branches = {MONGODB_BRANCHES: f"${MONGODB_BRANCHES}"}
    return [{"$replaceWith": {"$mergeObjects": [{"$literal": content}, branches]}}]


def _update(
    selected: Document,
    options: Document,
    collection: Any,
    *,
    change: Change,
    method: str = "update_one",
) -> Any:
    return getattr(collection, method)(selected, change, **options)


def _insert(
    documents: list[MutableDocument], options: Document, method: str, collection: Any
) -> Any:
    inserted = documents if method == "insert_many" else documents[0]
    return getattr(collection, method)(inserted, **options)


def _find(selected: Document, collection: Any, **options: Any) -> Any:
    # Applications may read from a secondary, which lacks the latest writes.
    newest = collection.with_options(
        read_preference=ReadPreference.PRIMARY, read_concern=ReadConcern("local")
    )
    return newest.find_one(selected, {MONGODB_BRANCHES: 1}, **options)


def _mark(change: Change, entry: ListedBranch) -> Change:
    """Adds the branch to the change."""
    marker = to_document(entry)
    if isinstance(change, list):
        listed = {"$ifNull": [f"${MONGODB_BRANCHES}", []]}
        longer = {"$concatArrays": [listed, {"$literal": [marker]}]}
        return [*change, {"$set": {MONGODB_BRANCHES: longer}}]
    # An application may set all fields of a document that it has read, also the branch list.
    fields = {
        name: value for name, value in change.get("$set", {}).items() if name != MONGODB_BRANCHES
    }
    own = {**change, "$set": fields} if fields else change
    return {**own, "$push": {**change.get("$push", {}), MONGODB_BRANCHES: marker}}


def to_document(entry: ListedBranch) -> dict[str, Any]:
    """Returns a branch as it is listed in a document."""
    return {"id": entry.branch_id, "request": entry.request_id, "at": entry.written_at_s}
