"""`rendezvous cluster create`: what it writes, what another run keeps, and what it refuses."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import tomllib
from datetime import timedelta
from pathlib import Path
from urllib.parse import quote

import pytest
from click.testing import CliRunner

from rendezvous_raft.operations.admin import creation
from rendezvous_raft.operations.cli.app import app
from rendezvous_raft.tls.authority import Authority, CertificateSpec
from rendezvous_raft.tls.certificates import read_certificates
from rendezvous_raft.tls.identity import identity_of
from rendezvous_raft.tls.revocation import read_lists

GUIDE = (Path(__file__).resolve().parents[3] / "docs/machines.md").read_text(encoding="utf-8")
THREE = "--member eu-1=10.0.1.10@eu --member us-1=10.0.2.10@us --member ap-1=10.0.3.10@ap"
WATCHES = """
[[watch]]
service = "posts"
region = "eu"
Primary-URL = "redis://app:secret@db"
probe = { kind = "redis", endpoints = ["redis://eu"] }
[[watch]]
service = "search"
region = "us"
probe = { kind = "redis", endpoints = ["redis://us"] }
"""


@pytest.fixture(autouse=True)
def desk(tmp_path, monkeypatch):
    """Packing the package takes long, and tests/suites/deploy installs the real one."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(creation, "installed_wheel", lambda: ("stand-in.whl", b""))
    Path("rendezvous-monitor.toml").write_text(WATCHES, encoding="utf-8")


def create(flags: str = "", status: int = 0) -> str:
    done = CliRunner().invoke(app, ["cluster", "create", "shop", *shlex.split(flags)])
    assert done.exit_code == status, done.output
    return done.output


def settings_of(name: str) -> dict:
    return tomllib.loads(Path("shop", name, "settings.toml").read_text(encoding="utf-8"))


def files() -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in Path("shop").rglob("*") if file.is_file()}


def test_a_member_has_the_settings_of_the_guide_and_only_its_own_key():
    create(THREE)
    printed = re.search(r"## Settings of a member.*?```toml\n(.*?)```", GUIDE, re.DOTALL)[1]
    assert settings_of("eu-1") == tomllib.loads(printed)
    keys = [file for file, content in files().items() if b"PRIVATE KEY" in content]
    assert [key.name for key in keys if key.parent.name == "eu-1"] == ["eu-1-key.pem"]
    assert not any(file.stat().st_mode & 0o077 for file in (*keys, Path("shop")))


def test_a_monitor_gets_its_region_and_no_password_of_the_application():
    assert "no monitor watches the region us" in create(f"{THREE} --monitor m=10.0.1.21@eu")
    assert [watch["service"] for watch in settings_of("m")["watch"]] == ["posts"]
    assert not any(b"secret@" in content for content in files().values())
    owner = identity_of(read_certificates(Path("shop/m/m.pem"))[0], None)
    assert (owner.role, owner.services, owner.regions) == ("monitor", {"posts"}, {"eu"})


def test_a_client_works_wherever_its_directory_is_and_its_region_stays_text():
    region = "u s'$(x)\""
    create(f"--member a=10.0.0.1 --member {shlex.quote(f'b=[fd00::1]:8000@{region}')}")
    create(f"--client {shlex.quote(f'app@{region}')}")
    moved = Path(shutil.move("shop/app", "another place")).absolute()
    assert subprocess.check_output([moved / "env"], text=True).splitlines() == [
        "RENDEZVOUS_ENDPOINTS=[fd00::1]:8000,10.0.0.1:7600",
        f"RENDEZVOUS_REGION={region}",
        f"RENDEZVOUS_TLS_CA={moved}/ca.pem",
        f"RENDEZVOUS_TLS_CERT={moved}/app.pem",
        f"RENDEZVOUS_TLS_KEY={moved}/app-key.pem",
    ]
    assert settings_of("a")["members"][1]["region"] == region


def test_another_run_changes_only_what_is_due():
    create(THREE)
    before = files()
    create(THREE)
    create()
    assert files() == before
    ending = CertificateSpec("member", "us-1", ("10.0.2.10",))
    Authority.open(Path("shop/certs")).issue([ending], valid_for=timedelta(days=80), replace=True)
    create("--member ap-1=new.example@ap")
    changed = {file.name for file, content in files().items() if content != before.get(file)}
    assert {"us-1.pem", "ap-1.pem"} <= changed
    assert not {"eu-1.pem", "ca.pem"} & changed
    renewed = read_certificates(Path("shop/us-1/us-1.pem"))[0]
    assert (renewed.not_after - renewed.not_before).days > 800
    assert "new.example" in read_certificates(Path("shop/ap-1/ap-1.pem"))[0].hosts


def test_later_members_join_and_a_shard_bootstraps_its_own_group():
    create("--member a=10.0.0.1")
    with Path("shop/cluster.toml").open("a", encoding="utf-8") as file:
        file.write("[settings]\nhttp_tls = true\ntimers.rtt_max_ms = 160\n")
    assert re.search(r"cluster add b .* --non-voter", create("--non-voter b=10.0.0.2@us"))
    assert "shard add s2 10.0.0.3:7600" in create("--shard s2 --member c=10.0.0.3")
    found = [settings_of(name) for name in "abc"]
    assert [(one.get("join"), len(one["members"])) for one in found] == [
        (None, 2),
        (True, 2),
        (None, 1),
    ]
    assert all(one["http_tls"] for one in found)
    assert found[0]["timers"] == {"profile": "wan", "rtt_max_ms": 160}


def test_a_run_never_undoes_a_revocation():
    create("--member a=10.0.0.1 --client app")
    old = files()
    assert CliRunner().invoke(app, ["cert", "revoke", "shop/certs/app.pem"]).exit_code == 0
    assert "the certificate of app is revoked" in create()
    crl, certificate = Path("shop/a/ca.crl"), Path("shop/app/app.pem")
    assert (files()[crl] != old[crl], files()[certificate] == old[certificate]) == (True, True)
    Path("shop/certs/ca.crl").unlink()
    assert "would admit every revoked certificate" in create(status=2)
    shutil.rmtree("shop/certs")
    assert "would not trust another CA" in create(status=2)


def test_revoking_names_the_replaced_certificates_that_are_still_valid():
    create("--member a=10.0.0.1 --monitor m=10.0.0.2")
    installed = read_certificates(Path("shop/m/m.pem"))[0].serial
    create("--monitor m=10.0.0.2@eu")
    revoke = ["cert", "revoke", "shop/certs/m.pem"]
    command = re.search(r"still valid.*`rendezvous (.*)`", CliRunner().invoke(app, revoke).output)
    assert CliRunner().invoke(app, shlex.split(command[1])).exit_code == 0
    (listed,) = read_lists(Path("shop/certs/ca.crl"))
    assert int(installed, 16) in {entry.serial_number for entry in listed}
    assert "still valid" not in CliRunner().invoke(app, revoke).output


def test_a_lost_layout_does_not_bootstrap_a_second_cluster():
    create(THREE)
    whole = files()
    Path("shop/cluster.toml").unlink()
    before = files()
    assert "has the members ap-1, eu-1, us-1" in create("--member eu-2=10.0.1.11@eu", status=2)
    assert files() == before
    create(THREE)
    assert files() == whole


def test_a_member_that_is_typed_into_the_layout_joins():
    create("--member a=10.0.0.1")
    shutil.rmtree("shop/a")
    with Path("shop/cluster.toml").open("a", encoding="utf-8") as file:
        file.write('[[members]]\nname = "b"\nhost = "10.0.0.2"\n')
    assert "cluster add b " in create()
    assert "cluster add" not in create()
    assert [settings_of(name).get("join") for name in "ab"] == [None, True]


def test_shared_machines_and_roles_that_are_not_enforced_cause_warnings():
    assert "warning" not in create("--member a=h --monitor m=h")
    with Path("shop/cluster.toml").open("a", encoding="utf-8") as file:
        file.write('[settings]\nauthorization = "off"\n')
    output = create("--member b=h:7700 --monitor n=h:7790")
    assert "a and b are both on h, but install.sh can run only one member" in output
    assert "m and n are both on h, but install.sh can run only one monitor" in output
    assert "authorization is off" in output


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("", "at least one member"),
        ("--member a", "host"),
        ("--member a=fd00::1", "in brackets"),
        ("--member a=0.0.0.0", "of one machine"),  # tidy: allow all-interfaces: it is refused
        ("--member a=10.0.1.256", "of one machine"),
        ("--member a=10.0.1", "of one machine"),
        ("--member a=10.0.1.010", "of one machine"),
        ("--member a=[fd00::1::2]", "of one machine"),
        ("--member a=-oProxy", "of one machine"),
        ("--member ../a=h", "letters, digits"),
        ("--member a=h:80", "port"),
        ("--member a=h --member A=i", "is taken"),
        ("--member a=h --client a-key", "is taken"),
        ("--member certs=h", "is reserved"),
        ("--member a=h --member b=h:7602", "would both listen on h:7602"),
        ("--member a=localhost --member b=h", "cannot reach a"),
        ("--non-voter a=h", "one must vote"),
        ("--member a=h --monitor m=h@ap", "the watches are in eu, us"),
        ("--member a=h --cluster-id 'my shop'", "cluster_id"),
    ],
)
def test_bad_input_is_named_and_nothing_is_written(flags, message):
    assert message in " ".join(create(flags, status=2).split())
    assert not Path("shop").exists()


def test_a_monitor_does_not_get_the_password_that_an_older_init_has_copied():
    Path("rendezvous-monitor.toml").write_text(
        '[[watch]]\nservice = "s"\nregion = "eu"\nprimary_url = "redis://own:Zq@a"\n'
        'probe = { kind = "redis", endpoints = ["redis://own:Zq@a"] }\n'
        '[[watch]]\nservice = "s"\nregion = "us"\ncheckpoint_url = "redis://own:Zq@a"\n'
        'probe = { kind = "redis", endpoints = ["redis://ro:pw@b"] }\n',
        encoding="utf-8",
    )
    create("--member a=h@eu --monitor m=h@us")
    assert settings_of("m")["watch"][0]["checkpoint_url"] == "redis://ro:pw@a"
    assert "Zq" not in str(settings_of("m"))


def watch_with(url: str) -> None:
    kind = {"rediss": "redis"}.get(scheme := url.partition(":")[0], scheme)
    more = "" if kind == "mongodb" else f'checkpoint_url = "{url}"\n'
    probe = f'probe = {{ kind = "{kind}", endpoints = ["{url}"] }}\n'
    Path("rendezvous-monitor.toml").write_text(
        f'[[watch]]\nservice = "s"\nregion = "eu"\n{probe}{more}', encoding="utf-8"
    )


@pytest.mark.parametrize(
    "url",
    [
        "postgres://db/shop?sslmode=verify-full&sslrootcert={}&passfile={}",
        "postgres://db/shop?sslcert={}&sslkey={}",
        "mysql://db/shop?ssl_ca={}&ssl_key={}",
        "rediss://db?ssl_ca_certs={}&ssl_keyfile={}",
        "mongodb://db/blog.posts?tlscafile={};tlsCertificateKeyFile={}",
    ],
)
def test_the_files_of_a_watch_travel_with_the_monitor(url):
    Path("my files").mkdir()
    Path("my files/ca.pem").write_bytes(b"first")
    Path("ca.pem").write_bytes(b"second")
    watch_with(url.format(quote(str(Path("my files/ca.pem").absolute())), "ca.pem"))
    assert "warning" not in create("--member a=h --monitor m=h")
    moved = url.format("/etc/rendezvous/files/1-ca.pem", "/etc/rendezvous/files/2-ca.pem")
    (watch,) = settings_of("m")["watch"]
    assert watch["probe"]["endpoints"] == [watch.get("checkpoint_url", moved)] == [moved]
    copies = sorted(Path("shop").glob("*/files/*"))
    assert [copy.read_bytes() for copy in copies] == [b"first", b"second"]
    Path("ca.pem").write_bytes(b"renewed")
    assert "m/install.sh" in create()
    watch_with(url.partition("?")[0])
    create()
    assert not any(copy.exists() for copy in copies)


def test_a_path_that_is_not_copied_stays_and_is_named():
    url = "postgres://db/shop?sslrootcert=system&sslcert=/srv/only-there.pem"
    watch_with(url)
    output = create("--member a=h --monitor m=h")
    assert output.count("warning") == output.count("names /srv/only-there.pem") == 1
    assert settings_of("m")["watch"][0]["probe"]["endpoints"] == [url]


def test_monitors_follow_a_healthy_cluster_and_doctor_comes_last():
    Path("rendezvous-monitor.toml").rename("w.toml")
    output = create("--member a=h --monitor m=h --client app --watches w.toml")
    assert [line.strip() for line in output.partition("Next:\n")[2].splitlines()] == [
        "shop/a/install.sh root@h",
        "shop/operator/env rendezvous check health --wait 5m",
        "shop/m/install.sh root@h",
        "shop/app/env rendezvous doctor --config w.toml",
    ]


def test_a_machine_gets_the_tested_pins_and_keeps_those_of_the_operator():
    create("--member a=h")
    Path("shop/a/constraints.txt").write_bytes(b"redis\n")
    create()
    tested = (Path(__file__).parents[3] / "constraints.txt").read_bytes()
    assert files()[Path("shop/a/default-constraints.txt")] == tested
    assert files()[Path("shop/a/constraints.txt")] == b"redis\n"


def create_with_setting(line: str, status: int = 0) -> str:
    create(THREE)
    with Path("shop/cluster.toml").open("a", encoding="utf-8") as file:
        file.write(f"[settings]\n{line}\n")
    return " ".join(create(status=status).split())


@pytest.mark.parametrize(
    ("line", "status", "message"),
    [
        ('compat_main_address = "10.0.1.10:7603"', 2, "10.0.1.10 is not the host of us-1"),
        ('Compat-Words23-Address = "eu.example:7604"', 2, 'write ":7604"'),
        ('http_address = "10.0.2.10:7601"', 2, "settings.http_address: applies to every"),
        ('raft_address = "localhost:7602"', 2, "settings.raft_address: applies to every"),
        ('grpc_address = ":7700"', 0, "but others call 10.0.1.10:7600"),
        ('audit_log = "/srv/audit.log"', 0, "can write only in /var/log/rendezvous"),
    ],
)
def test_a_setting_that_cannot_work_on_every_member_is_named(line, status, message):
    assert message in create_with_setting(line, status)


def test_a_port_alone_is_on_the_host_of_each_member():
    printed = re.search(r"```toml\n(compat_main.*?)```", GUIDE, re.DOTALL)[1]
    assert "warning" not in create_with_setting(printed)
    assert settings_of("us-1")["compat_main_address"] == "10.0.2.10:7603"
