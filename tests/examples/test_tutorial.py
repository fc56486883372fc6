"""Runs the commands of docs/tutorial.md, with real Django, Celery, PostgreSQL and Redis."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

ROOT = Path(__file__).parents[2]
TUTORIAL = (ROOT / "docs" / "tutorial.md").read_text(encoding="utf-8")
COMMANDS = "".join(re.findall(r"```sh\n(.*?)```", TUTORIAL, re.DOTALL)).splitlines()
READY = re.compile(r'^ready;|Booting worker|\[queues\]|"nodes"')


def start(stack, command):
    """Starts a command as a new terminal would."""
    script = f"[ ! -e servers.env ] || . ./servers.env; exec {command}"
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    process = stack.enter_context(subprocess.Popen(["bash", "-c", script], **options))
    stack.callback(process.terminate)
    return process


def keep_running(stack, command):
    """Returns the line with which a server says that it is ready."""
    process = start(stack, command)
    for line in process.stdout:
        sys.stdout.write(line)
        if "is not installed" in line:
            pytest.skip(line)
        if READY.search(line):
            reader = threading.Thread(target=sys.stdout.writelines, args=(process.stdout,))
            reader.start()
            stack.callback(reader.join)
            stack.callback(process.terminate)
            return line
    pytest.fail(f"{command} has ended")


@pytest.mark.parametrize(
    "visits", [2, pytest.param(3, marks=pytest.mark.long)], ids=["standalone", "cluster"]
)
def test_the_blog_misses_its_posts_only_without_rendezvous(visits, tmp_path, monkeypatch):
    leftovers = shutil.ignore_patterns("*.env", "*.toml")
    monkeypatch.chdir(shutil.copytree(ROOT / "examples/blog", tmp_path / "blog", ignore=leftovers))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    # One environment stands in for that of the application and that of the server.
    (tmp_path / "rendezvous-server").symlink_to(sys.prefix)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    assert "rendezvous" not in "".join(map(Path.read_text, Path("blog").glob("*.py"))).lower()
    counts = []
    with ExitStack() as servers, ExitStack() as blog:
        for line in COMMANDS:
            command, _, comment = line.partition("  # ")
            if "rendezvous dev" in command:  # a test cannot have the default ports
                ready = json.loads(keep_running(servers, f"{command} --base-port 0 --json"))
                monkeypatch.setenv("RENDEZVOUS_ENDPOINTS", ready["nodes"][0]["grpc"])
            elif comment:
                keep_running(blog if "blog." in command else servers, command)
            else:
                process = start(blog, command)
                output = process.communicate()[0]
                assert process.returncode == 0, output
                if "doctor" in command:
                    assert {row.split()[0] for row in output.splitlines()[1:]} == {"ok"}, output
                if "visit.py" in command:
                    counts.append(output)
                    sys.stdout.write(output)
                    blog.close()
                    if len(counts) == visits:
                        break
    without, *protected = counts
    assert [int(count) > 0 for count in re.findall(r"(\d+) of 200", without)] == [True, True]
    assert protected == ["0 of 200 pages and 0 of 200 tasks missed their post\n"] * (visits - 1)
    assert protected[0] in TUTORIAL


def test_the_router_keeps_a_transaction_on_the_primary(monkeypatch):
    monkeypatch.chdir(ROOT / "examples/blog")
    program = """
import django
from blog import settings
settings.DATABASES.update(default={"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"})
django.setup()
from blog.models import Post
from django.db import router, transaction
with transaction.atomic():
    print(Post.objects.db)
print(Post.objects.db, *(router.allow_migrate(one, "blog") for one in ("default", "replica")))
"""
    urls = dict.fromkeys(("PRIMARY_URL", "REPLICA_URL"), "postgresql://127.0.0.1:1/blog")
    variables = {**os.environ, **urls, "DJANGO_SETTINGS_MODULE": "blog.settings"}
    output = subprocess.check_output([sys.executable, "-c", program], env=variables, text=True)
    assert output.split() == ["default", "replica", "True", "False"]


def test_the_programs_in_the_concepts_run():
    page = (ROOT / "docs" / "concepts.md").read_text(encoding="utf-8")
    programs = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    assert len(programs) == 2
    start = "from rendezvous_raft.testing import TestServer\nclient = TestServer().client('us')\n"
    subprocess.run([sys.executable, "-c", start + "".join(programs)], check=True)
