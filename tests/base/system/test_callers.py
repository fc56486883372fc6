"""The place that a warning names. Compiled functions stand in for the files of a stack."""

from __future__ import annotations

import pytest

from rendezvous_raft.base.system.callers import PLACE_LENGTH_MAX, place_in_application

MANAGE = "__main__", "manage.py"


def installed(module):
    return module, f"/venv/site-packages/{module.replace('.', '/')}.py"


def place_of(*frames):
    call = place_in_application
    for module, file in reversed(frames):
        names = {"__name__": module, "inner": call}
        exec(compile("def f(): return inner()", file, "exec"), names)  # noqa: S102
        call = names["f"]
    return call()


@pytest.mark.parametrize(
    ("frames", "place"),
    [
        ([installed("flask.app"), ("shop", "shop.py")], "shop.py:1 in f"),
        ([(None, "<sqlalchemy generated cache() wrapper>")], "manage.py:1 in f"),
        ([("__main__", "<string>")], "<string>:1 in f"),
        ([installed("click"), installed("cms.cron")], "manage.py:1 in f via cms/cron.py:1 in f"),
        ([installed("django.contrib.auth")], "manage.py:1 in f via django/contrib/auth.py:1 in f"),
    ],
)
def test_the_place_is_where_the_query_comes_from(frames, place):
    assert place_of(MANAGE, *frames, installed("django.db"), installed("psycopg")) == place


def test_a_place_is_short():
    assert len(place_of(("shop", "s" * 300), installed("p" * 300))) <= PLACE_LENGTH_MAX
