"""`rendezvous cert`: what it makes is what nodes and commands take."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from fake_cluster import Invoke

from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.operations.admin.target import Target
from rendezvous_raft.operations.cli.session import ExitCode
from rendezvous_raft.tls.client_files import ClientTlsFiles


def create(invoke: Invoke, out: Path, *arguments: str) -> dict[str, object]:
    outcome = invoke("-o", "json", "cert", "create", "--out", str(out), *arguments)
    assert outcome.exit_code == ExitCode.OK, outcome.output
    answer: dict[str, object] = json.loads(outcome.stdout)
    return answer


def test_an_authority_and_certificates_are_made(invoke: Invoke, tmp_path: Path) -> None:
    out = tmp_path / "certs"
    answer = create(
        invoke,
        out,
        *("--cluster-id", "shop", "--member", "eu=eu.example, 10.0.1.10", "--member", "us"),
        *("--host", "all.example", "--client", "post", "--days", "30"),
    )
    assert answer["cluster_id"] == "shop"
    assert answer["authority"]["created"]
    made = answer["certificates"]
    assert [(one["kind"], one["name"]) for one in made] == [
        ("member", "eu"),
        ("member", "us"),
        ("client", "post"),
    ]
    assert all(Path(one["certificate"]).exists() and Path(one["key"]).exists() for one in made)
    outcome = invoke("-o", "json", "cert", "show", str(out / "eu.pem"))
    (shown,) = json.loads(outcome.stdout)
    assert shown["identities"] == ["rendezvous://shop/member/eu"]
    assert {"eu.example", "10.0.1.10", "all.example", "localhost"} <= set(shown["hosts"])
    plain = invoke("cert", "show", str(out / "us.pem")).stdout
    assert "10.0.1.10" not in plain
    assert "all.example" in plain


def test_one_more_is_made_later(invoke: Invoke, tmp_path: Path) -> None:
    create(invoke, tmp_path, "--cluster-id", "shop", "--member", "eu")
    answer = create(invoke, tmp_path, "--member", "ap")
    assert (answer["cluster_id"], answer["authority"]["created"]) == ("shop", False)
    assert answer["certificates"][0]["identity"] == "rendezvous://shop/member/ap"


@pytest.mark.parametrize("name", ["alice-key", "bob"])
def test_force_replaces_no_file_of_somebody_else(invoke: Invoke, tmp_path: Path, name: str) -> None:
    create(invoke, tmp_path, "--member", "eu", "--client", "alice", "--client", "bob-key")
    before = {file.name: file.read_bytes() for file in tmp_path.iterdir()}
    outcome = invoke("cert", "create", "--out", str(tmp_path), "--client", name, "--force")
    assert (outcome.exit_code != ExitCode.OK, "another member" in outcome.stderr) == (True, True)
    assert {file.name: file.read_bytes() for file in tmp_path.iterdir()} == before


def test_force_turns_a_client_into_a_member(invoke: Invoke, tmp_path: Path) -> None:
    create(invoke, tmp_path, "--client", "eu")
    answer = create(invoke, tmp_path, "--member", "eu", "--force")
    assert answer["certificates"][0]["identity"].endswith("/member/eu")


def test_a_lost_revocation_list_is_not_begun_anew(invoke: Invoke, tmp_path: Path) -> None:
    create(invoke, tmp_path, "--client", "alice")
    (tmp_path / "ca.crl").unlink()
    revoke = ("cert", "revoke", str(tmp_path / "alice.pem"))
    outcome = invoke(*revoke)
    assert (outcome.exit_code, "ca.crl is missing" in outcome.stderr) == (ExitCode.FAILED, True)
    assert not (tmp_path / "ca.crl").exists()
    assert invoke("cert", "revoke", "--out", str(tmp_path)).exit_code == ExitCode.OK
    assert invoke(*revoke).exit_code == ExitCode.OK


def test_nothing_is_replaced_without_force(invoke: Invoke, tmp_path: Path) -> None:
    create(invoke, tmp_path, "--member", "eu")
    before = {file.name: file.read_bytes() for file in tmp_path.iterdir()}
    again = ("cert", "create", "--out", str(tmp_path), "--member", "eu", "--member", "us")
    outcome = invoke(*again)
    assert outcome.exit_code == ExitCode.FAILED
    assert "eu.pem: exists already" in outcome.stderr
    assert "effect: no certificate was created" in outcome.stderr
    assert {file.name: file.read_bytes() for file in tmp_path.iterdir()} == before
    assert invoke(*again, "--force").exit_code == ExitCode.OK
    after = {file.name: file.read_bytes() for file in tmp_path.iterdir()}
    assert (after["ca.pem"], after["ca-key.pem"]) == (before["ca.pem"], before["ca-key.pem"])
    assert after["eu.pem"] != before["eu.pem"]


def test_the_next_steps_are_settings_that_a_node_takes(invoke: Invoke, tmp_path: Path) -> None:
    import tomllib

    outcome = invoke("cert", "create", "--out", str(tmp_path), "--member", "eu", "--client", "c")
    assert outcome.exit_code == ExitCode.OK
    lines = [line for line in outcome.stderr.splitlines() if " = " in line]
    settings = tomllib.loads("\n".join(lines))
    config = NodeConfig(
        name="eu", raft_address="192.0.2.1:1", grpc_address="192.0.2.1:2", **settings
    )
    assert config.has_tls
    assert config.has_raft_tls
    exports = [line.split()[1] for line in outcome.stderr.splitlines() if "export" in line]
    variables = dict(text.split("=", 1) for text in exports)
    assert set(variables) == {"RENDEZVOUS_TLS_CA", "RENDEZVOUS_TLS_CERT", "RENDEZVOUS_TLS_KEY"}
    assert all(Path(file).exists() for file in variables.values())
    quiet = invoke("cert", "create", "--out", str(tmp_path), "--member", "us", "--quiet")
    assert quiet.stderr == ""


@pytest.mark.parametrize(
    "arguments",
    [
        (),
        ("--member", "a b"),
        ("--member", "../x"),
        ("--member", "=host"),
        ("--client", ""),
        ("--member", "a", "--cluster-id", "c/d"),
        ("--member", "a", "--days", "0"),
    ],
)
def test_faulty_orders_are_usage_errors(
    invoke: Invoke, tmp_path: Path, arguments: tuple[str, ...]
) -> None:
    out = tmp_path / "certs"
    outcome = invoke("cert", "create", "--out", str(out), *arguments)
    assert outcome.exit_code == ExitCode.USAGE
    assert not out.exists()


def test_what_is_wrong_is_said(invoke: Invoke, tmp_path: Path) -> None:
    where = ("cert", "create", "--out", str(tmp_path), "--member")
    outcome = invoke(*where, "a=b c")
    assert outcome.exit_code == ExitCode.FAILED
    assert "'b c' is not a host name or IP address" in outcome.stderr
    create(invoke, tmp_path, "--member", "a")
    outcome = invoke(*where, "b", "--cluster-id", "other")
    assert "signs for the cluster 'rendezvous', not 'other'" in outcome.stderr
    outcome = invoke("cert", "show", str(tmp_path / "a-key.pem"))
    assert outcome.exit_code == ExitCode.FAILED
    assert "a-key.pem: contains no PEM certificate" in outcome.stderr


def test_commands_show_the_certificate_that_they_are_given(
    invoke: Invoke, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create(invoke, tmp_path, "--client", "ops")
    used: list[ClientTlsFiles] = []

    def connect(target: Target, endpoints: str) -> object:
        used.append(target.tls)
        raise InvalidArgument.for_field("endpoints", "enough seen")

    monkeypatch.setattr(Target, "connect", connect)
    ca, cert, key = (str(tmp_path / name) for name in ("ca.pem", "ops.pem", "ops-key.pem"))
    outcome = invoke(
        *("request", "show", "r1", "--tls-ca", ca, "--tls-cert", cert),
        env={"RENDEZVOUS_TLS_KEY": key},
    )
    assert outcome.exit_code == ExitCode.USAGE
    assert used == [ClientTlsFiles(tls_ca=ca, tls_cert=cert, tls_key=key)]
    assert used[0].credentials() is not None
    assert ClientTlsFiles(tls_ca=ca).credentials() is not None
    assert ClientTlsFiles().credentials() is None


@pytest.mark.parametrize(
    ("given", "field"),
    [
        ({"tls_cert": "x"}, "tls_ca"),
        ({"tls_ca": "absent.pem"}, "tls_ca"),
        ({"tls_ca": __file__, "tls_cert": "x"}, "tls_key"),
        ({"tls_ca": __file__, "tls_key": __file__}, "tls_cert"),
    ],
)
def test_half_of_tls_is_refused_by_name(given: dict[str, str], field: str) -> None:
    with pytest.raises(InvalidArgument, match=f"^{field}: "):
        ClientTlsFiles(**given).credentials()


def test_files_that_are_no_certificates_are_refused_by_name(invoke: Invoke, tmp_path: Path) -> None:
    create(invoke, tmp_path, "--client", "ops")
    create(invoke, tmp_path / "other", "--client", "ops")
    ca, cert, key = (str(tmp_path / name) for name in ("ca.pem", "ops.pem", "ops-key.pem"))
    other = str(tmp_path / "other" / "ops-key.pem")
    assert ClientTlsFiles(ca, cert, key).credentials() is not None
    with pytest.raises(InvalidArgument, match=r"^tls_ca: .*test_cert_command\.py cannot be used: "):
        ClientTlsFiles(__file__).credentials()
    with pytest.raises(InvalidArgument, match=r"^tls_cert, tls_key: .*KEY_VALUES_MISMATCH"):
        ClientTlsFiles(ca, cert, other).credentials()


def test_a_role_is_granted_and_shown(invoke, tmp_path):
    scope = ("--service", '["a,b é"]', "--service", "c", "--region", "eu")
    create(invoke, tmp_path, "--client", "m", "--role", "monitor", *scope)
    (shown,) = json.loads(invoke("-o json cert show", str(tmp_path / "m.pem")).stdout)
    assert (shown["role"], shown["services"], shown["regions"]) == (
        "monitor",
        ["a,b é", "c"],
        ["eu"],
    )
    assert "monitor of a,b é, c in eu" in invoke("cert show", str(tmp_path / "m.pem")).stdout


@pytest.mark.parametrize(
    "flags",
    [
        "--member a --role viewer",
        "--client a --role admin",
        "--client a --role monitor --service s",
        "--client a --role monitor --region r",
        "--client a --role monitor --service '' --region r",
        "--client a --role client --service s",
        "--client a --region r",
    ],
)
def test_a_wrong_role_creates_nothing(invoke, tmp_path, flags):
    assert invoke(f"cert create {flags} --out", str(tmp_path)).exit_code == ExitCode.USAGE
    assert not list(tmp_path.iterdir())


def test_certificates_are_revoked_by_file_or_by_serial_number(invoke, tmp_path):
    a, b = create(invoke, tmp_path, "--client", "a", "--client", "b")["certificates"]
    first = json.loads(invoke("-o json cert revoke", a["certificate"]).stdout)
    assert first == {"crl": str(tmp_path / "ca.crl"), "revoked": [a["serial"]], "total": 1}
    second = invoke("-o json cert revoke --serial", b["serial"].upper(), "--out", str(tmp_path))
    assert json.loads(second.stdout)["total"] == 2
    assert invoke("cert revoke --serial 0 --out", str(tmp_path)).exit_code == ExitCode.USAGE
    assert invoke("cert revoke --out", str(tmp_path / "typo")).exit_code == ExitCode.FAILED
    assert not (tmp_path / "typo").exists()
