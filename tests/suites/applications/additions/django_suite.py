"""The settings and the runner for Django's own tests."""

from __future__ import annotations

import os
from unittest import TestCase
from urllib.parse import urlsplit

from outcomes import note, request_for

_url = urlsplit(os.environ["PRIMARY_URL"])
_server = {"HOST": _url.hostname, "PORT": _url.port, "USER": _url.username}
# With --keepdb, the tests use the database that `rendezvous init` has prepared.
DATABASES = {
    alias: {
        "ENGINE": "django.db.backends.postgresql",
        **_server,
        "NAME": name,
        "TEST": {"NAME": name},
    }
    for alias, name in {"default": _url.path[1:], "other": f"{_url.path[1:]}_other"}.items()
}
SECRET_KEY = "only for tests"  # noqa: S105
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
USE_TZ = False
_run = TestCase.run


def _run_in_request(test, result):
    """Runs one of Django's tests as a request, and notes its outcome."""
    failures, errors, skipped = map(len, (result.failures, result.errors, result.skipped))
    with request_for(test.id()):
        _run(test, result)
    error = "".join(text for _, text in result.failures[failures:] + result.errors[errors:])
    outcome = "skipped" if result.skipped[skipped:] else "passed"
    note(test.id(), outcome="failed" if error else outcome, error=error)


TestCase.run = _run_in_request
