"""Creates the tables of NetBox from its models, and a user with two tokens.

The migrations would take minutes. Each token is its name, repeated to 40 characters.
"""
# ruff: noqa: E402 - models load only after `django.setup`

from __future__ import annotations

from datetime import UTC, datetime

import django
from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from django.db import connection

settings.DATABASE_ROUTERS = []  # The replica may not have the tables yet.
django.setup()
settings.MIGRATION_MODULES = {one.label: None for one in apps.get_app_configs()}

from users.models import Token, User

with connection.cursor() as cursor:
    cursor.execute("CREATE EXTENSION ltree")
    cursor.execute("CREATE COLLATION natural_sort (provider = icu, locale = 'und-u-kn-true')")
call_command("migrate", run_syncdb=True, verbosity=0)

user = User.objects.create(username="ada", is_superuser=True)
# NetBox saves a token's last use once a minute. That write would protect the request's reads.
never = datetime(2999, 1, 1, tzinfo=UTC)
for name in ("main", "lost"):
    Token(user=user, version=1, token=name * 10, description=name, last_used=never).save()
