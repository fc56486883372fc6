"""django-tasks-db keeps its tasks in the application's PostgreSQL, within its transactions."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

RULES = """
standalone = true
[[postgres]]
service = "shop"
timeout = 0.05
[[propagate]]
clients = ["django-tasks"]
"""
SHOP = """
import os, django, psycopg
from django import conf, db
from django.core.management import call_command
from rendezvous_raft.context import use_session
from rendezvous_raft.instrument.request.incoming import new_request

address = psycopg.conninfo.conninfo_to_dict(os.environ["PRIMARY"])
conf.settings.configure(
    INSTALLED_APPS=["django_tasks_db"],
    DATABASES={"default": {
        "ENGINE": "django.db.backends.postgresql", "NAME": address.pop("dbname"), "OPTIONS": address
    }},
    TASKS={"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}},
)
django.setup()
task = __import__("django.tasks" if django.VERSION >= (6,) else "django_tasks", fromlist="*").task

@task
def show():
    with psycopg.connect(os.environ["REPLICA"]) as replica:
        return replica.execute("SELECT id FROM items").fetchall()

def main():
    call_command("migrate", verbosity=0)
    with use_session(new_request()), db.transaction.atomic():
        result = show.enqueue()
        db.connection.cursor().execute("INSERT INTO items VALUES (1, 1)")
    call_command("db_worker", "--batch", "--no-startup-delay", "--no-reload", verbosity=0)
    result.refresh()
    print(result.errors[0].exception_class_path if result.errors else result.return_value)
"""


def test_a_task_waits_for_the_writes_that_follow_it_in_its_transaction(servers, tmp_path):
    postgres = servers("psycopg")
    postgres.replicate()  # and then pauses
    (tmp_path / "rendezvous-rules.toml").write_text(RULES)
    (tmp_path / "shop.py").write_text(SHOP)
    runner = [sys.executable, "-m", "rendezvous_raft", "run"]
    output = subprocess.check_output(
        [*runner, sys.executable, "-c", "import shop; shop.main()"],
        cwd=tmp_path,
        env=os.environ | {"PRIMARY": postgres.urls["eu"], "REPLICA": postgres.urls["us"]},
        text=True,
    )
    assert output.splitlines()[-1].endswith("DeadlineExceeded")
