"""The router in docs/routing.md reads the replica, and never writes to it.

The replica is a stand-in: the primary's file of SQLite, opened read-only.
"""

from __future__ import annotations

import subprocess
import sys

import pytest
from support.manual_router import write_router

pytestmark = pytest.mark.slow

PROGRAM = """
import django
from django.conf import settings

engine = {"ENGINE": "django.db.backends.sqlite3"}
settings.configure(
    DATABASES={"default": engine | {"NAME": "db"}, "replica": engine | {"NAME": "file:db?mode=ro"}},
    DATABASE_ROUTERS=["manual_router.ReplicaRouter"],
    INSTALLED_APPS=["django.contrib.contenttypes", "shop"],
)
django.setup()
from django.core.management import call_command
from django.db import router, transaction
from shop.models import Note, Order

call_command("migrate", run_syncdb=True, verbosity=0)
assert not router.allow_migrate_model("replica", Order)

Order.objects.create()
order = Order.objects.get()
assert order._state.db == "replica"
order.save()
Order.objects.create().reordered.add(order)
with transaction.atomic():
    assert Order.objects.first()._state.db == "default"

order.notes.create(text="new")
assert Note.objects.get()._state.db == "replica"
assert order.notes.update(text="changed") == 1
assert order.notes.all().delete()[0] == 1
"""
MODELS = """
from django.contrib.contenttypes.fields import GenericForeignKey, GenericRelation
from django.db import models

class Note(models.Model):
    text = models.TextField()
    content_type = models.ForeignKey("contenttypes.ContentType", models.CASCADE)
    object_id = models.IntegerField()
    subject = GenericForeignKey()

class Order(models.Model):
    notes = GenericRelation(Note)
    reordered = models.ManyToManyField("self")
"""


def test_saves_relations_and_migrations_go_to_the_primary(tmp_path):
    write_router(tmp_path)
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "models.py").write_text(MODELS)

    subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, check=True)
