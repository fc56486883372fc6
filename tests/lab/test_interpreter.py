"""A benchmark says how its Python was built."""

from __future__ import annotations

import pytest

from rendezvous_raft.lab.interpreter import describe_interpreter


@pytest.mark.parametrize(
    ("options", "scheme", "built"),
    [
        pytest.param("'--enable-optimizations' '--with-lto'", "venv", "with", id="image"),
        pytest.param("'--with-lto=full''--enable-optimizations'", "venv", "with", id="conda"),
        pytest.param("'--enable-shared' '--prefix=/usr'", "deb_system", "with", id="debian"),
        pytest.param("'--enable-shared'", "venv", "without", id="pyenv"),
    ],
)
def test_the_usual_builds_are_told_apart(monkeypatch, options, scheme, built):
    monkeypatch.setattr("sysconfig.get_config_var", {"CONFIG_ARGS": options}.get)
    monkeypatch.setattr("sysconfig.get_scheme_names", lambda: ("posix_prefix", scheme))
    monkeypatch.setattr("platform.machine", lambda: "x86_64")
    assert describe_interpreter().endswith(f", built {built} profile-guided optimisation")
