"""Simulates AWS on one machine, to try and to test all commands of `scripts/ec2`.

moto answers the calls, but it has no machines. Here, each instance is a directory with processes.
It runs the same installation and the same commands as a real one. Only some programs of Amazon
Linux are replaced (`PROGRAMS`), and the files of a machine are in its directory instead of `/etc`,
`/opt` and `/var`. Its private address must be one of this machine's, such as 127.0.1.10.
"""

from __future__ import annotations

import json
import logging
import os
import re
import shutil
import signal
import site
import subprocess
import sys
import tempfile
import threading
import uuid
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from io import BytesIO
from itertools import pairwise
from pathlib import Path
from typing import Any, Self
from urllib.parse import parse_qs

import boto3
from moto.ec2.models import ec2_backends
from moto.moto_server.werkzeug_app import (
    DomainDispatcherApplication,
    MotoRequestHandler,
    create_backend_app,
)
from werkzeug.serving import make_server

OWN_PATHS = re.compile(
    r"(?<![\w.])/(?=etc/(rendezvous|systemd|prometheus|grafana|yum)"
    r"|opt/rendezvous|var/lib/(rendezvous|prometheus|cloud)|var/log/cloud)"
)
"""Where a path begins that each machine must have for itself."""
DASHBOARDS = re.compile(rb"\.Value=[a-z0-9]+-dashboards(&|$)")
"""Finds the tag of a machine that would download Prometheus and Grafana."""
NO_DASHBOARDS = (
    b"<Response><Errors><Error><Code>Simulated</Code><Message>The simulation does not install "
    b"Prometheus and Grafana. Remove [dashboards] from the file.</Message></Error></Errors>"
    b"</Response>"
)
NO_REFRESH = (
    b"<ErrorResponse><Error><Code>Simulated</Code><Message>The simulation cannot replace "
    b"gateways.</Message></Error></ErrorResponse>"
)
PYTHON = f"""#!/bin/sh
[ "$2" = venv ] || exit 0
"{sys.executable}" -m venv --without-pip "$3"
echo "{site.getsitepackages()[0]}" >"$(echo "$3"/lib/*/site-packages)/here.pth"
cat >"$3/bin/pip" <<END
#!/bin/sh
exec "{sys.executable}" -m pip --python "$3/bin/python" "\\$@"
END
chmod +x "$3/bin/pip"
"""
"""Creates an environment with this Python and its packages, so that no machine downloads them."""
PROGRAMS = {
    "aws": """#!/bin/sh
printf '%s\\n' "$MACHINE" "$@" |
  curl -sS --fail-with-body --data-binary @- "$AWS_ENDPOINT_URL/program"
""",
    **dict.fromkeys(("python3.11", "python3.14"), PYTHON),
    # Only root can change the owner of a file.
    "install": """#!/bin/sh
for word; do
  shift
  case $word in -o | -g) skip=1 ;; *) [ "$skip" ] && skip= || set -- "$@" "$word" ;; esac
done
exec /usr/bin/install "$@"
""",
    "systemctl": """#!/usr/bin/env bash
pid=$MACHINE/$2.pid
runs() { [ -e "$pid" ] && kill -0 -- "-$(cat "$pid")" 2>/dev/null; }
case $1 in
  restart | stop) ;;
  start) runs && exit 0 ;;
  is-active) runs && exec echo active || exec echo inactive ;;
  show) exec cat "$pid" ;;
  *) exit 0 ;;
esac
if [ -e "$pid" ]; then
  kill -- "-$(cat "$pid")" 2>/dev/null
  while kill -0 -- "-$(cat "$pid")" 2>/dev/null; do sleep 0.1; done
fi
[ "$1" != stop ] || exec rm -f "$pid"
mkdir -p -m 0700 "$MACHINE/var/lib/rendezvous"
start=$(sed -n 's/^ExecStart=//p' "$MACHINE/etc/systemd/system/$2.service" |
  sed -E "s#(^| )/(opt|etc)/#\\1$MACHINE/\\2/#g")
setsid bash -c 'until "$@"; do sleep 1; done' - $start >>"$MACHINE/$2.log" 2>&1 </dev/null 9<&- &
echo $! >"$pid"
""",
    "journalctl": """#!/bin/sh
tail --quiet -n "$5" "$MACHINE/$3.log" 2>/dev/null
""",
    "hostname": '#!/bin/sh\necho "$ADDRESS"\n',
    "id": "#!/bin/sh\necho 0\n",
    **dict.fromkeys(("dnf", "useradd"), "#!/bin/sh\n"),
}
"""What a machine has instead of the programs of Amazon Linux."""


def relocate(text: str, machine: str | Path) -> str:
    """Moves the paths that a machine must have for itself into its directory."""
    return OWN_PATHS.sub(f"{machine}/", text)


class SimulatedMachine:
    """An instance: a directory with processes."""

    def __init__(self, directory: Path, environment: dict[str, str]) -> None:
        self.directory = directory
        (directory / "programs").mkdir(parents=True)
        for name, text in PROGRAMS.items():
            (directory / "programs" / name).write_text(text, encoding="utf-8")
            (directory / "programs" / name).chmod(0o755)
        for name in ("etc/systemd/system", "opt", "var/lib/cloud/data", "var/log"):
            (directory / name).mkdir(parents=True)
        (directory / "var/lib/cloud/data/instance-id").write_text(directory.name, encoding="ascii")
        self._environment = {
            **environment,
            "MACHINE": str(directory),
            "PATH": f"{directory}/programs:{os.environ['PATH']}",
        }
        self._environment.pop("PYTHONPATH", None)  # nodes run what the machine has installed

    def run(self, script: str, output: Any = subprocess.PIPE) -> subprocess.CompletedProcess[str]:
        """Runs a script like the agent of Systems Manager, and returns what it has printed."""
        file = self.directory / f"script-{uuid.uuid4()}"
        file.write_text(relocate(script, self.directory), encoding="utf-8")
        # Executing the file would fail with ETXTBSY if another thread forked during the write.
        interpreter = script[2:].partition("\n")[0].split() if script.startswith("#!") else ["sh"]
        process = subprocess.Popen(
            [*interpreter, str(file)],
            env=self._environment,
            stdout=output,
            stderr=output,
            text=True,
            start_new_session=True,
        )
        (self.directory / f"{file.name}.pid").write_text(str(process.pid), encoding="ascii")
        printed = process.communicate()
        (self.directory / f"{file.name}.pid").unlink(missing_ok=True)
        file.unlink(missing_ok=True)
        return subprocess.CompletedProcess(process.args, process.returncode, *printed)

    def boot(self, script: str) -> None:
        """Runs the installation of a new machine."""
        log = self.directory / "var/log/cloud-init-output.log"
        with log.open("w", encoding="utf-8") as output:
            self.run(script, output)

    def terminate(self) -> None:
        """Ends the processes and removes the files."""
        for file in self.directory.glob("*.pid"):
            with suppress(ProcessLookupError):
                os.killpg(int(file.read_text(encoding="ascii")), signal.SIGKILL)
        shutil.rmtree(self.directory, ignore_errors=True)


class SimulatedAws:
    """Simulates AWS at a port of the loopback interface, as a context manager.

    Args:
        port: The port to listen on. 0 chooses a free one.
        address: Another address to listen on, for machines in a private network.
        machine: The class of the instances.
    """

    def __init__(
        self,
        port: int = 0,
        *,
        address: str = "127.0.0.1",
        machine: type[SimulatedMachine] = SimulatedMachine,
    ) -> None:
        os.environ.setdefault("MOTO_EC2_LOAD_DEFAULT_AMIS", "false")  # thousands, and slow
        logging.getLogger("werkzeug").setLevel(logging.ERROR)  # not every call
        self.directory = Path(tempfile.mkdtemp(prefix="rendezvous-aws-"))
        self.ready_gateways: set[str] = set()
        """The instances that have completed their lifecycle hook."""
        self._new_machine = machine
        self._moto = DomainDispatcherApplication(create_backend_app)
        self._machines: dict[str, SimulatedMachine] = {}
        self._commands: dict[str, Future[subprocess.CompletedProcess[str]]] = {}
        self._threads = ThreadPoolExecutor(max_workers=64)
        self._lock = threading.Lock()
        self._server = make_server(
            address, port, self._answer, threaded=True, request_handler=MotoRequestHandler
        )
        self._thread = threading.Thread(target=self._server.serve_forever, daemon=True)

    @property
    def environment(self) -> dict[str, str]:
        """The variables that make programs use this simulation instead of AWS."""
        return {
            "AWS_ENDPOINT_URL": f"http://{self._server.host}:{self._server.server_port}",
            "AWS_ACCESS_KEY_ID": "simulated",
            "AWS_SECRET_ACCESS_KEY": "simulated",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()
        for machine in self._machines.values():
            machine.terminate()
        self._threads.shutdown()
        shutil.rmtree(self.directory, ignore_errors=True)

    def wait(self) -> None:
        """Blocks until the program is interrupted or terminated."""
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        with suppress(KeyboardInterrupt):
            self._thread.join()

    def _answer(self, request: dict[str, Any], start: Any) -> Iterable[bytes]:
        """Answers one call. This is a WSGI application."""
        own = {
            "AmazonSSM.SendCommand": self._send_command,
            "AmazonSSM.GetCommandInvocation": self._get_command_invocation,
            "AmazonSSM.CancelCommand": self._cancel_command,
            "AWSPriceListService.GetProducts": self._get_products,
        }.get(request.get("HTTP_X_AMZ_TARGET", ""))
        body = request["wsgi.input"].read(int(request.get("CONTENT_LENGTH") or 0))
        if own:
            answer = json.dumps(own(json.loads(body))).encode()
            status = "400 Bad Request" if b"__type" in answer else "200 OK"
            start(status, [("Content-Type", "application/x-amz-json-1.1")])
            return [answer]
        if request["PATH_INFO"] == "/program":
            return self._run_program(body.decode().splitlines(), start)
        if b"Action=RunInstances" in body and DASHBOARDS.search(body):
            start("400 Bad Request", [])
            return [NO_DASHBOARDS]
        if re.search(rb"Action=\w+InstanceRefresh", body):
            start("400 Bad Request", [])
            return [NO_REFRESH]
        if b"Action=CompleteLifecycleAction" in body:  # from the real program `aws`
            self.ready_gateways.update(parse_qs(body.decode())["InstanceId"])
            start("200 OK", [])
            return [b"<Response><CompleteLifecycleActionResult/></Response>"]
        request["wsgi.input"] = BytesIO(body)
        answers: Iterable[bytes] = self._moto(request, start)
        if re.search(rb"Action=(RunInstances|TerminateInstances|\w+AutoScalingGroup&)", body):
            self._follow()
        return answers

    def _run_program(self, words: list[str], start: Any) -> Iterable[bytes]:
        """Does what the program `aws` would do on a machine: copies files, or prints a secret."""
        value = dict(pairwise(words))
        machine, service, *_, source, target = words
        client = self._client(service, value["--region"])
        start("200 OK", [])
        if service == "autoscaling":  # moto keeps no machine waiting for its lifecycle hook
            self.ready_gateways.add(value["--instance-id"])
            return []
        if service == "ssm":
            found = client.get_parameter(Name=value["--name"], WithDecryption=True)
            return [relocate(found["Parameter"]["Value"], machine).encode() + b"\n"]
        bucket, _, prefix = source.removeprefix("s3://").partition("/")
        for found in client.list_objects_v2(Bucket=bucket, Prefix=prefix)["Contents"]:
            file = Path(target, found["Key"].removeprefix(prefix))
            file.parent.mkdir(parents=True, exist_ok=True)
            client.download_file(bucket, found["Key"], str(file))
        return []

    @cache  # noqa: B019 - there is one simulation per process
    def _client(self, service: str, region: str) -> Any:
        keys = {name.lower(): value for name, value in self.environment.items() if "KEY" in name}
        url = self.environment["AWS_ENDPOINT_URL"]
        return boto3.client(service, region_name=region, endpoint_url=url, **keys)

    def _follow(self) -> None:
        """Boots and terminates machines, until they are those that moto knows."""
        with self._lock:
            running = {
                instance.id: instance
                for account in ec2_backends.values()
                for backend in account.values()
                for instance in backend.all_instances()
                if instance.state == "running"
            }
            for name in self._machines.keys() - running:
                self._machines.pop(name).terminate()
            for name in running.keys() - self._machines:
                script = running[name].user_data
                if script is None:
                    continue  # somebody else's
                address = str(running[name].private_ip)
                own = {**os.environ, **self.environment, "ADDRESS": address}
                machine = self._new_machine(self.directory / name, own)
                self._machines[name] = machine
                self._threads.submit(machine.boot, script.decode())

    def _get_products(self, _: dict[str, Any]) -> dict[str, Any]:
        return {"__type": "Simulated"}  # `scripts/ec2` then says that it costs nothing

    def _cancel_command(self, arguments: dict[str, Any]) -> dict[str, Any]:
        self._commands[arguments["CommandId"]].cancel()  # as on AWS, it may be too late
        return {}

    def _send_command(self, arguments: dict[str, Any]) -> dict[str, Any]:
        (name,) = arguments["InstanceIds"]
        if name not in self._machines:
            return {"__type": "InvalidInstanceId"}
        identity = str(uuid.uuid4())
        script = "\n".join(arguments["Parameters"]["commands"])
        self._commands[identity] = self._threads.submit(self._machines[name].run, script)
        return {"Command": {"CommandId": identity}}

    def _get_command_invocation(self, arguments: dict[str, Any]) -> dict[str, Any]:
        command = self._commands[arguments["CommandId"]]
        if not command.done():
            return {"Status": "InProgress"}
        ended = command.result()
        return {
            "Status": "Success" if ended.returncode == 0 else "Failed",
            "StandardOutputContent": ended.stdout[:24_000],
            "StandardErrorContent": ended.stderr[:8_000],
        }
