"""The public face: what is in it, what it costs to import, and how type checkers see it."""

from __future__ import annotations

import ast
import importlib
import inspect
import os
import subprocess
import sys
from pathlib import Path

import pytest

import rendezvous_raft
from rendezvous_raft import errors, types
from rendezvous_raft.client import descriptions, results

ROOT = Path(__file__).parents[3]

PUBLIC = [
    "AlreadyExists",
    "AsyncClient",
    "AttemptEnded",
    "AttemptStarted",
    "BranchDescription",
    "BranchKind",
    "BranchNotFound",
    "BranchSpec",
    "CheckResult",
    "Client",
    "ClientTlsFiles",
    "CloseBranchResult",
    "CloseBranchesResult",
    "CloseResult",
    "CloseSpec",
    "ClusterDescription",
    "Consistency",
    "DeadlineExceeded",
    "Dependencies",
    "DigestResult",
    "Disconnected",
    "Draining",
    "Ending",
    "Hooks",
    "MemberSpec",
    "InitClusterResult",
    "InternalError",
    "InvalidArgument",
    "LeaderChanged",
    "LimitExceeded",
    "MemberDescription",
    "NoCheckpoint",
    "NoLeader",
    "NoOwnWrites",
    "NotFound",
    "NotReady",
    "OpenBranch",
    "OutcomeUnknown",
    "Overloaded",
    "PermissionDenied",
    "ProposalTimeout",
    "ReadLevel",
    "ReadOnly",
    "RegionStatus",
    "RegionStatuses",
    "RegisterBranchResult",
    "RegisterBranchesResult",
    "RegisterRequestResult",
    "RendezvousContext",
    "RendezvousError",
    "RequestDescription",
    "RequestExpired",
    "RequestNotFound",
    "RequestPage",
    "RequestScope",
    "RequestSummary",
    "RetryPolicy",
    "Role",
    "Standing",
    "ScopeDescription",
    "ServiceNotFound",
    "SnapshotPart",
    "SnapshotResult",
    "Status",
    "SubscriptionEvent",
    "SubscriptionEventKind",
    "SubscriptionOverflow",
    "UnannouncedName",
    "Unauthenticated",
    "Unavailable",
    "UnknownName",
    "Unreachable",
    "Verdict",
    "VisibilityUnknown",
    "WaitOutcome",
    "WaitResult",
    "WaiterDescription",
    "WrongCluster",
    "WrongShard",
    "bind_context",
    "current_context",
    "use_context",
]


def test_the_public_names_are_pinned() -> None:
    assert sorted(rendezvous_raft.__all__) == sorted(PUBLIC)
    assert rendezvous_raft.__all__ == sorted(rendezvous_raft.__all__)
    assert set(PUBLIC) <= set(dir(rendezvous_raft))


@pytest.mark.parametrize("name", PUBLIC)
def test_every_public_name_resolves_and_is_documented(name: str) -> None:
    value = getattr(rendezvous_raft, name)
    assert inspect.getdoc(value)
    assert value.__name__ == name


def test_type_checkers_see_the_same_names() -> None:
    tree = ast.parse(inspect.getsource(rendezvous_raft))
    checked = next(
        node
        for node in ast.walk(tree)
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
    )
    seen = {
        (statement.module, alias.name)
        for statement in checked.body
        if isinstance(statement, ast.ImportFrom) and statement.module.startswith("rendezvous_raft")
        for alias in statement.names
    }
    lazy = {(module, name) for name, module in rendezvous_raft._MODULE_OF.items()}
    assert seen == lazy
    assert {name for _, name in lazy} == set(PUBLIC)


def test_every_error_enum_and_result_is_public() -> None:
    assert {cls.__name__ for cls in errors.all_error_classes().values()} <= set(PUBLIC)
    enums = {
        name
        for name, value in vars(types).items()
        if inspect.isclass(value) and value.__module__ == types.__name__
    }
    assert enums <= set(PUBLIC)
    defined = {
        name
        for module in (descriptions, results)
        for name, value in vars(module).items()
        if inspect.isclass(value) and value.__module__ == module.__name__
    }
    assert "WaitResult" in defined
    assert defined <= set(PUBLIC)


def test_an_unknown_name_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="has no attribute 'Klient'"):
        rendezvous_raft.Klient  # noqa: B018


def loaded_after(statement: str) -> set[str]:
    program = f"import sys; {statement}; print(*sys.modules)"
    env = {name: text for name, text in os.environ.items() if not name.startswith("RENDEZVOUS_")}
    return set(subprocess.check_output([sys.executable, "-c", program], env=env, text=True).split())


HEAVY = {"pysyncobj", "pydantic", "rich", "msgpack", "uvloop", "aiohttp", "structlog", "click"}


def test_importing_the_package_loads_next_to_nothing() -> None:
    loaded = loaded_after("import rendezvous_raft")
    assert "rendezvous_raft" in loaded
    assert not loaded & (HEAVY | {"grpc", "google.protobuf", "asyncio"})


@pytest.mark.parametrize("name", ["BranchNotFound", "Status", "current_context"])
def test_errors_words_and_context_load_no_network(name: str) -> None:
    loaded = loaded_after(f"from rendezvous_raft import {name}")
    assert "rendezvous_raft" in loaded
    assert not loaded & (HEAVY | {"grpc", "google.protobuf"})


def test_the_clients_load_only_what_they_need() -> None:
    loaded = loaded_after("from rendezvous_raft import AsyncClient, Client")
    assert "grpc" in loaded
    assert not loaded & HEAVY
    package = {name for name in loaded if name.startswith("rendezvous_raft.")}
    assert {name.replace(".base.", ".").split(".")[1] for name in package} == {
        "_proto", "base", "client", "context", "errors", "protocol", "system", "types",
    }  # fmt: skip


def test_examples_in_docstrings_run() -> None:
    import doctest

    attempted = 0
    modules = ["context", "client._async_client", "client._sync_client", "client.arguments"]
    for name in (*modules, "client.hooks"):
        module = importlib.import_module(f"rendezvous_raft.{name}")
        outcome = doctest.testmod(module)
        assert outcome.failed == 0
        attempted += outcome.attempted
    assert attempted >= 8


@pytest.mark.slow
def test_the_public_api_is_typed() -> None:
    """mypy, as strict as it can be, sees the types that applications rely on, and our values."""
    pytest.importorskip("mypy")
    run = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", "tests/suites/public_api/typing"],
        capture_output=True,
        text=True,
        cwd=ROOT,  # with the cache of scripts/check
        check=False,
    )
    assert run.returncode == 0, run.stdout
