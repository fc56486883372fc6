"""Compiles the clients in Go, Java and Node.js, and runs them with a real cluster.

`scripts/install/languages` installs the compilers and libraries that the tests need.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
from grpc import StatusCode as Status
from support.waiting import until

from rendezvous_raft import RendezvousContext
from rendezvous_raft._proto.rendezvous.v1.metadata_service_pb2 import (
    RegisterBranchRequest,
    WaitRequestRequest,
)
from rendezvous_raft.cluster.server.api.failures import trailers_of
from rendezvous_raft.devcluster.cluster import ClusterSettings, DevCluster, NodeChange
from rendezvous_raft.errors import Overloaded

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),  # A new machine first compiles gRPC for Go, beside busy clusters.
    pytest.mark.xdist_group("other languages"),
]

ROOT = Path(__file__).parents[3]
EXAMPLES, BUILD = ROOT / "examples", ROOT / "build"
GO = BUILD / "go" / "usr"
JARS = Path("/usr/share/java")
PROTOS = ("rendezvous/v1/types.proto", "rendezvous/v1/metadata_service.proto")

OUTPUT = re.compile(
    r"notification: +(?P<context>.+)\n"
    r"without waiting: visible = false\n"
    r"after the wait:  visible = true\n"
)
LOAD = """
import { randomUUID } from "node:crypto";
import { Node } from "./client.js";

const [address, pid] = process.argv.slice(2);
const node = new Node(address);
let answers = 0;
async function call(method, request) {
  await node.call(method, request, 240_000);
  if (++answers === 200) process.kill(Number(pid), "SIGTERM");
}
async function caller() {
  while (answers < 1_200) {
    const requestId = randomUUID(), branchId = randomUUID(), region = "eu";
    const branch = { branchId, service: "s", regions: [region] };
    await call("registerBranch", { requestId, branch });
    await call("closeBranch", { close: { branchId, region } });
    await call("waitRequest", { requestId, scope: { region }, timeout: { seconds: 10 } });
  }
}
await Promise.all(Array.from({ length: 64 }, caller));
node.close();
console.log(answers);
"""
"""Stops a node gracefully while 64 callers use it. A call that fails for good ends the program."""


class LossyNode(grpc.GenericRpcHandler):
    """Forwards calls to a node, but loses the answers to the first registrations."""

    def __init__(self, address: str) -> None:
        self.channel = grpc.insecure_channel(address)
        self.registrations: list[bytes] = []
        self.statuses = [Status.UNAVAILABLE, Status.CANCELLED, Status.INTERNAL]
        self.mistypes_region = False
        self.refusal: Overloaded | None = None

    def service(self, call: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        """Returns what serves a call. Requests and answers stay bytes."""

        def forward(request: bytes, context: grpc.ServicerContext) -> bytes:
            if self.mistypes_region and call.method.endswith("/WaitRequest"):
                wait = WaitRequestRequest.FromString(request)
                wait.scope.region = wait.scope.region.upper()
                request = wait.SerializeToString()
            answer = self.channel.unary_unary(call.method)(request, timeout=60)
            if call.method.endswith("/RegisterBranch"):
                self.registrations.append(request)
                if self.refusal and len(self.registrations) == 1:
                    context.set_trailing_metadata(trailers_of(self.refusal))
                    context.abort(Status.RESOURCE_EXHAUSTED, self.refusal.message)
                if len(self.registrations) == 1:  # as a node that lost its leader
                    context.set_trailing_metadata((("rendezvous-retryable", "true"),))
                    context.abort(Status.UNKNOWN, "the outcome is unknown")
                if self.statuses:  # as gRPC or a proxy, which send no trailer
                    context.abort(self.statuses.pop(), "the answer is lost")
            return answer

        return grpc.unary_unary_rpc_method_handler(forward)


@pytest.fixture(scope="module")
def cluster() -> Iterator[list[str]]:
    """Addresses of a node in eu and of one in us."""
    command = [sys.executable, "-m", "rendezvous_raft", "dev", "--base-port", "0", "--json"]
    command += ["--regions", "eu,us", "--no-store"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield [node["grpc"] for node in json.loads(process.stdout.readline())["nodes"]]
        finally:
            process.terminate()


@pytest.fixture
def lossy_node(cluster: list[str]) -> Iterator[LossyNode]:
    """The node in eu, behind a connection that loses answers. Programs find both nodes."""
    node = LossyNode(cluster[0])
    server = grpc.server(ThreadPoolExecutor(4), handlers=[node])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    with pytest.MonkeyPatch.context() as patch, node.channel:
        patch.setenv("EU_NODE", f"127.0.0.1:{port}")
        patch.setenv("US_NODE", cluster[1])
        yield node
        server.stop(None).wait()


def output_of(directory: Path, *command: str | Path, **variables: str) -> str:
    done = subprocess.run(
        command,
        cwd=directory,
        env={**os.environ, **variables},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def run_go(directory: Path) -> str:
    """Runs the example with the libraries of Debian, which need no module proxy."""
    if not GO.is_dir():
        pytest.skip("Go is not installed; run scripts/install/languages")
    program = directory / "src" / "example"
    shutil.copytree(EXAMPLES / "go", program)
    (directory / "proto").symlink_to(ROOT / "proto")
    (binaries,) = GO.glob("lib/go-*/bin")
    variables = {
        "PATH": f"{binaries}:{directory / 'bin'}:{os.environ['PATH']}",
        "GO111MODULE": "off",
        "GOPATH": f"{directory}:{GO / 'share' / 'gocode'}",
        "GOCACHE": str(BUILD / "go" / "cache"),
        "GOBIN": str(directory / "bin"),
        "CGO_ENABLED": "0",
    }
    plugins = ["google.golang.org/protobuf/cmd/protoc-gen-go"]
    plugins += ["google.golang.org/grpc/cmd/protoc-gen-go-grpc"]
    output_of(program, "go", "install", *plugins, **variables)
    output_of(program, "go", "generate", **variables)
    output_of(program, "go", "vet", **variables)
    assert output_of(program, "gofmt", "-l", "main.go", **variables) == ""
    return output_of(program, "go", "run", ".", **variables)


def run_java(directory: Path) -> str:
    """Compiles the example without Maven, which would have to download its plugins."""
    plugin = shutil.which("grpc_java_plugin")
    if plugin is None or shutil.which("javac") is None:
        pytest.skip("gRPC for Java is not installed; run scripts/install/languages")
    libraries = ("grpc-*", "netty-*", "protobuf", "guava", "perfmark-api", "opencensus-api")
    jars = [jar for name in libraries for jar in JARS.glob(f"{name}.jar")]
    jars += JARS.glob("geronimo-annotation-*.jar")
    classpath = ":".join(map(str, [directory, *jars]))
    generate = ["protoc", f"-I{ROOT / 'proto'}", f"--plugin=protoc-gen-grpc-java={plugin}"]
    output_of(directory, *generate, "--java_out=.", "--grpc-java_out=.", *PROTOS)
    sources = [*(EXAMPLES / "java").rglob("*.java"), *directory.rglob("*.java")]
    output_of(directory, "javac", "-cp", classpath, "-d", ".", *sources)
    return output_of(directory, "java", "-cp", classpath, "FirstSteps")


def install_node(directory: Path) -> Path:
    modules = BUILD / "node" / "node_modules"
    if not modules.is_dir():
        pytest.skip("gRPC for Node.js is not installed; run scripts/install/languages")
    program = directory / "examples" / "node"
    shutil.copytree(EXAMPLES / "node", program, ignore=shutil.ignore_patterns("node_modules"))
    (program / "node_modules").symlink_to(modules)
    (directory / "proto").symlink_to(ROOT / "proto")
    return program


def run_node(directory: Path) -> str:
    return output_of(install_node(directory), "node", "main.js")


each_language = pytest.mark.parametrize(
    "run", [run_node, *(pytest.param(one, marks=pytest.mark.long) for one in (run_go, run_java))]
)


@each_language
def test_a_client_waits_and_repeats_lost_calls_with_the_same_ids(
    run: Callable[[Path], str], lossy_node: LossyNode, tmp_path: Path
) -> None:
    output = run(tmp_path)
    found = OUTPUT.fullmatch(output)
    assert found, output
    first, *others = lossy_node.registrations
    assert others == [first] * 4
    context = RendezvousContext.decode(found["context"])
    assert context is not None
    assert context.request_id == RegisterBranchRequest.FromString(first).request_id
    assert context.min_revision > 0
    assert context.cluster_identity


@each_language
def test_a_client_fails_if_its_wait_names_an_unknown_region(
    run: Callable[[Path], str],
    lossy_node: LossyNode,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lossy_node.mistypes_region = True
    monkeypatch.setenv("US_NODE", os.environ["EU_NODE"])  # waits pass through `lossy_node` too
    message = 'unknown name "US"; the nearest known name is "us"'
    with pytest.raises(AssertionError, match=message) as failed_run:
        run(tmp_path)
    assert "visible = true" not in str(failed_run.value)


@each_language
def test_a_client_does_not_repeat_a_call_that_a_proxy_refuses(
    run: Callable[[Path], str], lossy_node: LossyNode, tmp_path: Path
) -> None:
    lossy_node.statuses = [Status.PERMISSION_DENIED]
    with pytest.raises(AssertionError, match="the answer is lost"):
        run(tmp_path)
    assert len(lossy_node.registrations) == 2


@each_language
def test_a_client_does_not_retry_before_the_pause_that_the_cluster_asks_for(
    run: Callable[[Path], str], lossy_node: LossyNode, tmp_path: Path
) -> None:
    beyond_the_deadline = {"retry_after_ms": "600000"}
    lossy_node.refusal = Overloaded("the load is shed", details=beyond_the_deadline)
    with pytest.raises(AssertionError, match="the load is shed"):
        run(tmp_path)
    assert len(lossy_node.registrations) == 1


@pytest.mark.long(reason="three restarts under load take 20 s of CPU time")
async def test_a_rolling_restart_fails_no_call_of_the_client_in_node_js(tmp_path: Path) -> None:
    program, changes = install_node(tmp_path), []
    (program / "load.js").write_text(LOAD, encoding="utf-8")
    settings = ClusterSettings(
        node_count=3,
        regions=("eu",),
        data_dir=tmp_path / "cluster",
        restart=True,
        ready_timeout_s=240,
    )
    async with DevCluster(settings, report=lambda event: changes.append(event.change)) as cluster:
        for node in cluster.nodes:
            changes.clear()
            words = ("node", "load.js", node.grpc_address, str(cluster.process(node.name).pid))
            assert int(await asyncio.to_thread(output_of, program, *words)) >= 1_200
            await until(lambda: NodeChange.RESTARTED in changes, "the restart", timeout_s=240)
