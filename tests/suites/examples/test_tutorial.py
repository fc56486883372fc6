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

import psycopg
import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

ROOT = Path(__file__).parents[3]
TUTORIAL = (ROOT / "docs" / "tutorial.md").read_text(encoding="utf-8")
STEPS = TUTORIAL.split("\n## ")
READY = re.compile(r'^ready;|Booting worker|\[queues\]|"nodes"')


def start(stack, command):
    """Starts a command as a new terminal would."""
    script = f"[ ! -e servers.env ] || . ./servers.env; exec {command}"
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    process = stack.enter_context(subprocess.Popen(["bash", "-c", script], **options))
    stack.callback(process.terminate)
    return process


def keep_running(stack, command, log):
    """Returns the line with which a server says that it is ready. The others go into the log."""

    def copy_output():
        for line in process.stdout:
            sys.stdout.write(line)
            log.append(line)

    process = start(stack, command)
    for line in process.stdout:
        sys.stdout.write(line)
        if "is not installed" in line:
            pytest.skip(line)
        if READY.search(line):
            reader = threading.Thread(target=copy_output)
            reader.start()
            stack.callback(reader.join)
            stack.callback(process.terminate)
            return line
    pytest.fail(f"{command} has ended")


@pytest.mark.parametrize(
    "visits", [2, pytest.param(3, marks=pytest.mark.long)], ids=["standalone", "cluster"]
)
def test_the_blog_misses_its_posts_only_without_rendezvous(visits, tmp_path, monkeypatch):
    (without, *protected), _ = follow({1, 3, 5, 6}, visits, tmp_path, monkeypatch)
    assert [int(count) > 0 for count in re.findall(r"(\d+) of 200", without)] == [True, True]
    assert protected == ["0 of 200 pages and 0 of 200 tasks missed their post\n"] * (visits - 1)
    assert protected[0] in TUTORIAL


@pytest.mark.long(reason="following the tutorial once more takes a minute of CPU time")
def test_observing_finds_as_many_stale_reads_as_the_visitor(tmp_path, monkeypatch):
    (_, missed), log = follow({1, 3, 4}, 2, tmp_path, monkeypatch, before_last_visit=pause_replica)
    places = dict(reversed(row) for row in re.findall(r"(\d+)  blog  (blog/\w+.py)", log))
    assert [places["blog/views.py"], places["blog/tasks.py"]] == re.findall(r"(\d+) of 200", missed)


def pause_replica():
    """With any lag, a write could reach a late task's replica between marker check and read."""
    (url,) = re.findall(r"REPLICA_URL=(.*)", Path("servers.env").read_text(encoding="utf-8"))
    with psycopg.connect(url) as replica:
        replica.execute("SELECT pg_wal_replay_pause()")


def follow(steps, visits, tmp_path, monkeypatch, before_last_visit=lambda: None):
    """Returns the outputs of `visit.py` in these steps, and that of the servers."""
    leftovers = shutil.ignore_patterns("*.env", "*.toml")
    monkeypatch.chdir(shutil.copytree(ROOT / "examples/blog", tmp_path / "blog", ignore=leftovers))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    # One environment stands in for that of the application and that of the server.
    (tmp_path / "rendezvous-server").symlink_to(sys.prefix)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    assert "rendezvous" not in "".join(map(Path.read_text, Path("blog").glob("*.py"))).lower()
    counts, log = [], []
    chosen = "".join(part for number, part in enumerate(STEPS) if number in {2, *steps})
    commands = "".join(re.findall(r"```sh\n(.*?)```", chosen, re.DOTALL)).splitlines()
    with ExitStack() as servers, ExitStack() as blog:
        for line in commands:
            command, _, comment = line.partition("  # ")
            if "rendezvous dev" in command:  # a test cannot have the default ports
                ready = json.loads(keep_running(servers, f"{command} --base-port 0 --json", log))
                monkeypatch.setenv("RENDEZVOUS_ENDPOINTS", ready["nodes"][0]["grpc"])
            elif comment:
                keep_running(blog if "blog." in command else servers, command, log)
            else:
                if "visit.py" in command and len(counts) == visits - 1:
                    before_last_visit()
                process = start(blog, command)
                output = process.communicate()[0]
                assert process.returncode == 0, output
                if "doctor" in command:
                    # Other tests need pg8000, which the tutorial does not install.
                    rows = [row for row in output.splitlines()[1:] if "pg8000" not in row]
                    assert {row.split()[0] for row in rows} == {"ok"}, output
                if "visit.py" in command:
                    counts.append(output)
                    sys.stdout.write(output)
                    blog.close()
                    if len(counts) == visits:
                        break
    return counts, "".join(log)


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


@pytest.mark.parametrize(("name", "count"), [("concepts.md", 1), ("zones.md", 3)])
def test_the_programs_in_the_concepts_run(name, count):
    page = (ROOT / "docs" / name).read_text(encoding="utf-8")
    programs = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    assert len(programs) == count
    start = "from rendezvous_raft.testing import TestServer\nclient = TestServer().client('us')\n"
    subprocess.run([sys.executable, "-c", start + "".join(programs)], check=True)
