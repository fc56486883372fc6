"""Creates the tables of pretix, an event without products, and a token for the API."""

from __future__ import annotations

from datetime import UTC, datetime

import django
from django.core.management import call_command
from django_scopes import scopes_disabled

if __name__ == "__main__":
    django.setup()
    from pretix.base.models import Organizer

    call_command("migrate", run_syncdb=True, verbosity=0)
    with scopes_disabled():
        hall = Organizer.objects.create(name="Town hall", slug="hall")
        evening = datetime(2100, 1, 1, 20, tzinfo=UTC)
        hall.events.create(name="Concert", slug="concert", date_from=evening, live=True)
        team = hall.teams.create(name="Office", all_events=True, all_event_permissions=True)
        team.tokens.create(name="office", token="office")  # noqa: S106
