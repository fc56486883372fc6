"""What the chart renders, and that an API server accepts it. `suites/pods` runs its pods."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from typing import Any

import pytest
import requests
import yaml
from click.testing import CliRunner

from rendezvous_raft.base.settings.node import load_node_config
from rendezvous_raft.devcluster.topology import free_ports
from rendezvous_raft.monitor.settings import load_monitor_config
from rendezvous_raft.operations.cli.app import app
from rendezvous_raft.tls.authority import Authority
from rendezvous_raft.tls.identity import ClientRole, role_uri

HELM = Path(__file__).resolve().parents[3] / "deploy" / "helm"
GUIDE = (HELM / "README.md").read_text(encoding="utf-8")
SECONDS = 90.0
MONITORS = """
monitors:
  watch:
    - {service: posts, probe: {kind: redis, endpoints: ["redis://redis:6379"]}}
    - {service: media, max_probes_per_second: 100, probe: {kind: redis, endpoints: ["redis://b:1"]}}
"""
NON_VOTER = "{name: shop-0, region: local, host: a, nonVoter: true}"
EVERYTHING = f"""
tls: {{secretName: certificates}}
memberServices: {{enabled: true, annotations: {{internal: "true"}}}}
dashboards: true
backups: {{schedule: "@hourly"}}
gateways: {{enabled: true}}
image: {{pullSecrets: [{{name: registry}}]}}
nodeSelector: {{disk: ssd}}
tolerations: [{{key: reserved, operator: Exists}}]
networkPolicy:
  members: [{{ipBlock: {{cidr: 10.1.0.0/16}}}}]
  clients: [{{namespaceSelector: {{matchLabels: {{team: shop}}}}}}]
  http: [{{podSelector: {{}}}}]
{MONITORS}
  serviceAccountName: monitor
  env: [{{name: AWS_REGION, value: eu-west-1}}]
  volumeMounts: [{{name: shop-ca, mountPath: /etc/shop}}]
  volumes: [{{name: shop-ca, configMap: {{name: shop-ca}}}}]
"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("helm") is None, reason="helm is not installed"),
]


def helm(*arguments: str, values: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
    """Runs helm with a file of values on standard input."""
    hooks = ["--no-hooks"] * (arguments[0] == "upgrade")  # no pod runs here
    command = ["helm", *arguments, *hooks, "--values", "-"]
    done = subprocess.run(command, input=values, capture_output=True, text=True, check=False)
    assert not check or done.returncode == 0, done.stderr
    return done


def render(release: str, values: str) -> dict[str, dict[str, Any]]:
    """Returns the objects of a release, as `Kind/name`."""
    text = helm("template", release, str(HELM / "rendezvous"), values=values).stdout
    found = [document for document in yaml.safe_load_all(text) if document]
    return {f"{one['kind']}/{one['metadata']['name']}": one for one in found}


def settings_in(directory: Path, text: str) -> Path:
    file = directory / "settings.toml"
    file.write_text(text, encoding="utf-8")
    return file


@pytest.mark.parametrize(("setting", "scheme"), [("", "HTTP"), ("http_tls: true", "HTTPS")])
def test_the_probes_speak_the_protocol_of_the_http_port(setting: str, scheme: str) -> None:
    objects = render("shop", f"tls: {{secretName: certificates}}\nsettings: {{{setting}}}")
    (node,) = objects["StatefulSet/shop"]["spec"]["template"]["spec"]["containers"]
    assert [node[key]["httpGet"]["scheme"] for key in node if "Probe" in key] == [scheme] * 3


@pytest.mark.parametrize("authorization", ["enforce", "off"])
def test_prometheus_scrapes_each_pod_once_and_only_nodes_with_tls(authorization: str) -> None:
    values = f"podMonitor: true\nsettings: {{http_tls: true, authorization: {authorization}}}"
    endpoints = render("shop", EVERYTHING + values)["PodMonitor/shop"]["spec"][
        "podMetricsEndpoints"
    ]

    def scrape(**labels: str) -> tuple[str, object]:
        def passes(rule: dict[str, Any]) -> bool:
            matches = re.fullmatch(rule["regex"], labels[rule["sourceLabels"][0]])
            return rule["action"] == ("keep" if matches else "drop")

        (found,) = (
            endpoint
            for endpoint in endpoints
            if all(passes(rule) for rule in endpoint["relabelings"] if "action" in rule)
        )
        return found.get("scheme", "http"), found.get("tlsConfig")

    files: dict[str, object] = {"ca": {"secret": {"name": "certificates", "key": "ca.pem"}}}
    if authorization == "enforce":
        files["cert"] = {"secret": {"name": "certificates", "key": "viewer.pem"}}
        files["keySecret"] = {"name": "certificates", "key": "viewer-key.pem"}
    for pod in ("shop-0", "shop-1", "shop-2"):
        tls = {"serverName": f"{pod}.shop-nodes.default.svc", **files}
        assert scrape(node=pod, role="node") == ("https", tls)
    for role in ("monitor", "gateway"):
        assert scrape(node=f"shop-{role}-x", role=role) == ("http", None)


def test_a_revision_in_maintenance_mode_checks_only_a_rollback_to_it() -> None:
    chart, values = str(HELM / "rendezvous"), "{insecure: true, maintenance: true}"
    assert "Job/shop-check" not in render("shop", values)
    text = helm("template", "shop", chart, "--is-upgrade", values=values).stdout
    (job,) = (one for one in yaml.safe_load_all(text) if one and one["kind"] == "Job")
    assert job["metadata"]["annotations"]["helm.sh/hook"] == "pre-rollback"
    command = job["spec"]["template"]["spec"]["containers"][0]["command"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, "is in maintenance mode" in done.stdout) == (1, True)


def test_a_release_is_never_taken_for_a_standalone_installation() -> None:
    rules = render("shop", "insecure: true\nprometheusRule: true")["PrometheusRule/shop"]
    by_name = {one["alert"]: one for group in rules["spec"]["groups"] for one in group["rules"]}
    assert "or vector(1)" in by_name["RendezvousNoNodeAnswers"]["expr"]


def test_the_address_of_one_pod_is_refused_for_all() -> None:
    values = 'insecure: true\nsettings: {compat_main_address: "10.0.1.10:7603"}'
    done = helm("template", "shop", str(HELM / "rendezvous"), values=values, check=False)
    assert "settings.compat_main_address: applies to every pod" in done.stderr
    assert render("shop", values.replace("10.0.1.10", "[::]"))


def test_the_settings_of_nodes_and_monitors_are_accepted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = (
        "insecure: true\nsettings: {drain_timeout_s: 3, timers: {profile: wan, rtt_max_ms: 9},"
        " preferred_leader_regions: [local]}"
    )
    objects = render("shop", values + MONITORS)
    annotations = objects["StatefulSet/shop"]["spec"]["template"]["metadata"]["annotations"]
    file = settings_in(tmp_path, annotations["rendezvous/settings"])
    monkeypatch.setenv("RENDEZVOUS_MEMBERS", objects["ConfigMap/shop"]["data"]["members"])
    for number in range(3):
        monkeypatch.setenv("RENDEZVOUS_NAME", f"shop-{number}")
        monkeypatch.setenv("RENDEZVOUS_DATA_DIR", str(tmp_path))
        config = load_node_config(file)
        assert config.own_member is not None
        assert config.own_member.raft_address == f"shop-{number}.shop-nodes.default.svc:7602"
        assert (config.drain_timeout_s, config.timers.rtt_max_ms) == (3.0, 9.0)
        assert config.preferred_leader_regions == ("local",)
    monkeypatch.delenv("RENDEZVOUS_MEMBERS")
    file = settings_in(tmp_path, objects["Secret/shop-monitor"]["stringData"]["monitor.toml"])
    watches = load_monitor_config(file).watch
    assert [(watch.service, watch.region, watch.group) for watch in watches] == [
        ("posts", "local", "posts-local"),
        ("media", "local", "media-local"),
    ]


def roles_in(manifest: str) -> tuple[str | None, set[str]]:
    """Returns the `authorization` of the nodes, and the certificates that pods use as clients."""
    found = re.search(r'^ *authorization = "(.*)"$', manifest, re.MULTILINE)
    return found and found[1], set(re.findall(r"RENDEZVOUS_TLS_CERT, .*/(\w+).pem", manifest))


WITHOUT_ROLES, WITH_ROLES = {"client"}, {"operator", "monitor"}
TLS = "tls: {secretName: certificates}" + MONITORS


@pytest.mark.parametrize(
    ("values", "flags", "expected"),
    [
        (TLS, (), ("enforce", WITH_ROLES)),
        (TLS, ("--is-upgrade",), (None, WITHOUT_ROLES)),
        (TLS + "settings: {authorization: off}", (), ("off", WITHOUT_ROLES)),
        (TLS + "settings: {authorization: audit}", ("--is-upgrade",), ("audit", WITH_ROLES)),
        ("insecure: true", (), (None, set())),
    ],
)
def test_only_a_new_release_with_certificates_enforces_by_itself(
    values: str, flags: tuple[str, ...], expected: object
) -> None:
    manifest = helm("template", "shop", str(HELM / "rendezvous"), *flags, values=values).stdout
    assert roles_in(manifest) == expected


def test_monitors_get_access_to_datastores() -> None:
    examples = re.findall(r"^```yaml\nmonitors:\n(.*?)^```", GUIDE, re.MULTILINE | re.DOTALL)
    _, mounting, reading = examples

    def pod(values: str) -> dict[str, Any]:
        deployment = render("shop", f"insecure: true\n{values}")["Deployment/shop-monitor"]
        found: dict[str, Any] = deployment["spec"]["template"]["spec"]
        return found

    found = pod(f"monitors:\n{mounting}")
    assert found["serviceAccountName"] == "rendezvous-monitor"
    assert found["volumes"][-1] == {"name": "shop-ca", "configMap": {"name": "shop-ca"}}
    mounts = found["containers"][0]["volumeMounts"]
    assert mounts[-1] == {"name": "shop-ca", "mountPath": "/etc/shop"}
    variables = [one["name"] for one in pod(MONITORS + reading)["containers"][0]["env"]]
    assert variables[-2:] == ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]


def test_the_nodes_of_a_new_cluster_can_find_each_other_before_they_are_ready() -> None:
    objects = render("shop", "insecure: true")
    nodes = objects["StatefulSet/shop"]["spec"]
    assert nodes["podManagementPolicy"] == "Parallel"
    assert objects[f"Service/{nodes['serviceName']}"]["spec"]["publishNotReadyAddresses"] is True


def test_the_network_policy_admits_the_pods_of_all_releases() -> None:
    objects = render("shop", EVERYTHING)
    pods = [
        objects["StatefulSet/shop"]["spec"]["template"],
        objects["Deployment/shop-monitor"]["spec"]["template"],
        objects["Pod/shop-test"],
        objects["Job/shop-check"]["spec"]["template"],
    ]
    rules = objects["NetworkPolicy/shop"]["spec"]["ingress"]
    peers = {rule["ports"][0]["port"]: rule["from"] for rule in rules}
    for port, admitted in (("raft", pods[:1]), ("grpc", pods), ("http", pods)):
        own, others, *_ = peers[port]
        wanted = own["podSelector"]["matchLabels"].items()
        assert [pod for pod in pods if wanted <= pod["metadata"]["labels"].items()] == admitted
        assert others == {"ipBlock": {"cidr": "10.1.0.0/16"}}
    assert peers["grpc"][-1] == {"namespaceSelector": {"matchLabels": {"team": "shop"}}}
    rules = render("shop", "insecure: true")["NetworkPolicy/shop"]["spec"]["ingress"]
    assert ["from" in rule for rule in rules] == [True, False, False], "by default, everybody"


def test_the_autoscaler_owns_the_number_of_gateways() -> None:
    assert not [name for name in render("shop", "insecure: true") if "gateway" in name]
    objects = render("shop", "insecure: true\ngateways: {enabled: true, corePercent: 45}")
    scaler = objects["HorizontalPodAutoscaler/shop-gateway"]["spec"]
    gateways = objects["{kind}/{name}".format_map(scaler["scaleTargetRef"])]["spec"]
    assert "replicas" not in gateways
    assert scaler["metrics"][0]["resource"]["target"]["averageValue"] == "450m"
    labels = gateways["template"]["metadata"]["labels"].items()
    services = {name: one["spec"] for name, one in objects.items() if name.startswith("Service/")}
    leading_here = [name for name, spec in services.items() if spec["selector"].items() <= labels]
    assert leading_here == ["Service/shop-gateway"]


def test_a_shard_has_only_nodes_and_all_parts_reach_each_other() -> None:
    home = render("shop", EVERYTHING)
    shard = render("shop-s2", EVERYTHING + "shardOf: shop\npodMonitor: true")
    others = [name for name in shard if name.startswith(("Deployment", "Horizontal", "CronJob"))]
    assert others == ["Deployment/shop-s2-admin"]
    (scraped,) = shard["PodMonitor/shop-s2"]["spec"]["podMetricsEndpoints"]
    assert scraped["relabelings"][0] == {"targetLabel": "cluster", "replacement": "rendezvous/s2"}
    assert 4 * int(scraped["interval"].removesuffix("s")) <= 60, "the scaler's default --window"
    owners = [one for name, one in (home | shard).items() if name.startswith(("Depl", "Stateful"))]
    assert len(owners) == 6
    for policy in (home["NetworkPolicy/shop"], shard["NetworkPolicy/shop-s2"]):
        peers = policy["spec"]["ingress"][1]["from"]
        admitted = [one["podSelector"]["matchLabels"] for one in peers if "podSelector" in one]
        for owner in owners:
            labels = owner["spec"]["template"]["metadata"]["labels"]
            assert any(wanted.items() <= labels.items() for wanted in admitted), labels


@pytest.mark.parametrize("own", ["10.1.2.3", "fd00::3"])
def test_pods_listen_where_port_forward_connects(own: str) -> None:
    """`echo` stands in for Rendezvous, so nothing listens."""
    every = f"[{IPv6Address(0)}]" if ":" in own else IPv4Address(0)
    objects = render("shop", EVERYTHING)
    for name, flags in (
        ("StatefulSet/shop", f"--grpc-address {every}:7600 --http-address {every}:7601"),
        ("Deployment/shop-monitor", f"--http-address {every}:7601"),
        ("Deployment/shop-gateway", f"--grpc-address {every}:7600 --http-address {every}:7601"),
    ):
        (spec,) = objects[name]["spec"]["template"]["spec"]["containers"]
        command = [word.replace("exec rendezvous", "echo") for word in spec["command"][2:]]
        variables = {**os.environ, "POD_IP": own}
        assert flags in subprocess.check_output(command, env=variables, text=True)


def pods_of(objects):
    """Returns the template of each pod, by its component."""
    found = []
    for one in objects.values():
        owner = one.get("spec", {}).get("jobTemplate", one).get("spec", {})
        if one["kind"] == "Pod" or "template" in owner:
            found.append(owner.get("template", one))
    return {pod["metadata"]["labels"]["app.kubernetes.io/component"]: pod for pod in found}


def test_every_pod_follows_the_rules_of_a_platform():
    digest = "sha256:" + "a" * 64
    rules = {
        "commonLabels": {"owner": "data"},
        "podLabels": {"team": "shop", "app.kubernetes.io/name": "would break the selectors"},
        "podAnnotations": {"sidecar.istio.io/inject": "false"},
        "priorityClassName": "datastores",
        "podSecurityContext": {"runAsUser": 654321, "runAsGroup": None, "fsGroup": None},
        "image": {"digest": digest},
        "affinity": {"nodeAffinity": {}},
        "topologySpreadConstraints": [{"topologyKey": "rack"}],
    }
    objects = render("shop", json.dumps(yaml.safe_load(EVERYTHING) | rules))
    assert all(one["metadata"]["labels"]["owner"] == "data" for one in objects.values())
    pods = pods_of(objects)
    assert set(pods) == {"node", "monitor", "gateway", "admin", "backup", "check", "test"}
    for pod in pods.values():
        labels, spec = pod["metadata"]["labels"], pod["spec"]
        assert (labels["team"], labels["app.kubernetes.io/name"]) == ("shop", "rendezvous")
        assert pod["metadata"]["annotations"]["sidecar.istio.io/inject"] == "false"
        assert spec["priorityClassName"] == "datastores"
        assert spec["securityContext"]["runAsUser"] == 654321
        assert "fsGroup" not in spec["securityContext"]
        assert spec["containers"][0]["image"] == f"rendezvous-raft@{digest}"
    node = pods["node"]["spec"]
    assert node["affinity"] == rules["affinity"]
    (spread,) = node["topologySpreadConstraints"]
    assert spread["labelSelector"] == objects["StatefulSet/shop"]["spec"]["selector"]
    assert "startupProbe" in pods["monitor"]["spec"]["containers"][0]
    budget = objects["PodDisruptionBudget/shop-monitor"]["spec"]
    assert budget["selector"] == objects["Deployment/shop-monitor"]["spec"]["selector"]


@pytest.mark.parametrize("tls", [{"secretName": "certificates"}, {"issuerRef": {"name": "ca"}}])
def test_a_pod_has_only_the_keys_of_its_kind_and_growth_restarts_no_server(tls):
    three, five = (
        pods_of(
            render("shop", json.dumps(yaml.safe_load(EVERYTHING) | {"tls": tls, "replicas": n}))
        )
        for n in (3, 5)
    )
    for component, owner in (("node", "shop"), ("monitor", "monitor"), ("gateway", "gateway")):
        assert three[component] == five[component]
        keys = re.findall(
            r"(\w+)(?:-\d+)?-key.pem", json.dumps(three[component]["spec"]["volumes"])
        )
        assert set(keys) == {owner}


def test_cert_manager_is_asked_for_the_roles_and_the_usual_names_of_the_services():
    watch = [{"service": name, "probe": {"kind": "redis"}} for name in ("a b", "c")]
    tls = {"issuerRef": {"name": "ca"}, "clients": ["orders"]}
    values = {"tls": tls, "gateways": {"enabled": True}, "monitors": {"watch": watch}}
    objects = render("shop", json.dumps(values))
    specs = {name: one["spec"] for name, one in objects.items() if one["kind"] == "Certificate"}
    role = role_uri("rendezvous", ClientRole.MONITOR, ["a b", "c"], ["local"])
    assert specs["Certificate/shop-monitor-tls"]["uris"][1] == role
    assert specs["Certificate/shop-client-orders-tls"]["uris"][0].endswith("/client/orders")
    for owner, service in (("shop-2", "shop"), ("shop-gateway", "shop-gateway")):
        ends = "", ".default", ".default.svc", ".default.svc.cluster.local"
        assert {service + end for end in ends} <= {*specs[f"Certificate/{owner}-tls"]["dnsNames"]}


def test_all_certificates_of_all_shards_come_from_one_ca_that_keeps_its_key():
    values = "tls: {certManager: true, clients: [orders]}"
    home, shard = render("shop", values), render("shop-s2", f"{values}\nshardOf: shop")
    specs = [one["spec"] for one in (home | shard).values() if one["kind"] == "Certificate"]
    (authority,) = (one for one in specs if one.get("isCA"))
    (issuer,) = {one["issuerRef"]["name"] for one in specs if one is not authority}
    assert home[f"Issuer/{issuer}"]["spec"] == {"ca": {"secretName": authority["secretName"]}}
    assert home[f"Issuer/{authority['issuerRef']['name']}"]["spec"] == {"selfSigned": {}}
    assert not [name for name in shard if name.startswith("Issuer/")]
    own = render("shop", f"tls: {{issuerRef: {{name: {issuer}, kind: Issuer}}, clients: [orders]}}")
    assert own.items() <= home.items()
    recipe = yaml.safe_load(re.search(r"(?s)```yaml\n(apiVersion: cert-man.*?)```", GUIDE)[1])
    for one in (authority, recipe["spec"]):
        assert one["privateKey"]["rotationPolicy"] == "Never"
        # A pod trusts the CA's certificate from its last renewal, which is up to 60 days ago.
        assert int(one["duration"].removesuffix("h")) / 24 / 3 > 90


def test_the_values_of_init_reach_the_monitors_of_each_region_without_a_password(
    tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    urls = "eu=redis://:Zq/1@primary", "us=redis://reader:Zq$2@replica"
    assert CliRunner().invoke(app, ["init", "--helm", *urls]).exit_code == 0
    values = Path("rendezvous-values.yaml").read_text(encoding="utf-8")
    assert "Zq" not in values
    lines = Path("rendezvous-passwords.env").read_text(encoding="utf-8").splitlines()
    passwords = dict(line.split("=") for line in lines if not line.startswith("#"))
    for written in load_monitor_config(Path("rendezvous-monitor.toml")).watch:
        objects = render("shop", f"{values}insecure: true\nregion: {written.region}")
        text = pods_of(objects)["monitor"]["spec"]["containers"][0]["env"][-1]["value"]
        resolved = re.sub(r"\$\((\w+)\)", lambda name: passwords[name[1]], text)
        (watch,) = load_monitor_config(None, {"watch": json.loads(resolved)}).watch
        assert (watch.probe, watch.checkpoint_url) == (written.probe, written.checkpoint_url)


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed")
def test_an_alert_fires_when_the_backups_stop(tmp_path):
    values = "insecure: true\npodMonitor: true\nbackups: {schedule: '@hourly', alertAfterHours: 2}"
    rules = render("shop", values)["PrometheusRule/shop-backups"]["spec"]
    (tmp_path / "rules.yml").write_text(json.dumps(rules), encoding="utf-8")

    def case(firing, **series):
        job = '{namespace="default", cronjob="shop-backups"}'
        return {
            "interval": "1m",
            "input_series": [
                {"series": f"kube_cronjob_{name}{job}", "values": one}
                for name, one in series.items()
            ],
            "promql_expr_test": [
                {
                    "expr": 'count(ALERTS{alertstate="firing"}) or vector(0)',
                    "eval_time": "3h",
                    "exp_samples": [{"labels": "{}", "value": firing}],
                }
            ],
        }

    cases = [
        case(0, created="0x200", status_last_successful_time="0+60x200"),
        case(0, created="7200x200"),
        case(1, created="0x200", status_last_successful_time="60x200"),
        case(1, created="0x200"),
        case(1),
    ]
    tests = json.dumps({"rule_files": ["rules.yml"], "tests": cases})
    (tmp_path / "tests.yml").write_text(tests, encoding="utf-8")
    subprocess.run(["promtool", "test", "rules", "tests.yml"], cwd=tmp_path, check=True)


@pytest.mark.parametrize(
    ("values", "problem"),
    [
        ("", "tls.secretName: name a Secret with certificates, or set insecure=true"),
        ("insecure: true\nsettings: {authorization: audit}", "audit needs certificates"),
        ("insecure: true\nsettings: {authorization: all}", "must be off, audit or enforce"),
        ("insecure: true\ngateways: {enabled: true, maxReplicas: 1}", "must not be above"),
        ("insecure: true\ntls: {revocationList: true}", "tls.revocationList: needs certificates"),
        ("tls: {secretName: a, issuerRef: {name: b}}", "either this value or tls.secretName"),
        ("tls: {certManager: true, issuerRef: {name: b}}", "creates a new CA, so it excludes"),
        (
            (
                "{tls: {certManager: true}, replicas: 1, members: [{name: shop-0, region: local,"
                " host: a}, {name: far-0, region: us, host: b}]}"
            ),
            "would get another CA",
        ),
        ("insecure: true\nimage: {digest: abc}", "does not match pattern"),
        ("insecure: true\nbackups: {schedule: hourly}", "/backups/schedule"),
        ("insecure: true\nbackups: {keep: 0}", "/backups/keep"),
        (
            "insecure: true\nmonitors: {watch: [{service: a, region: eu, probe: {kind: redis}}]}",
            "monitors.watch: no entry is for the region local",
        ),
        ("insecure: true\nreplica: 5", "'replica' not allowed"),
        ("insecure: true\nmonitors: {watch: [{service: posts}]}", "missing property 'probe'"),
        (
            "insecure: true\nmembers: [{name: shop-0, region: local, host: a}]",
            "members: add shop-1 with the region local",
        ),
        (
            "{insecure: true, replicas: 1, members: [" + NON_VOTER + "]}",
            "members: every entry has nonVoter: true",
        ),
    ],
)
def test_a_wrong_value_is_named(values: str, problem: str) -> None:
    done = helm("template", "shop", str(HELM / "rendezvous"), values=values, check=False)
    assert done.returncode != 0
    assert problem in done.stderr


@pytest.fixture
def api_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Runs a Kubernetes API server for helm. It stores objects, and no pod runs."""
    client, peer, port = free_ports(3)
    (tmp_path / "tokens").write_text("secret,admin,1,system:masters\n", encoding="utf-8")
    subprocess.run(["openssl", "genrsa", "-out", tmp_path / "key"], check=True, capture_output=True)
    own = f"http://127.0.0.1:{peer}"
    etcd = (
        f"etcd --data-dir etcd --unsafe-no-fsync --listen-client-urls http://127.0.0.1:{client}"
        f" --advertise-client-urls http://127.0.0.1:{client} --listen-peer-urls {own}"
        f" --initial-advertise-peer-urls {own} --initial-cluster default={own}"
    )
    kubernetes = (
        f"kube-apiserver --etcd-servers http://127.0.0.1:{client} --bind-address 127.0.0.1"
        f" --secure-port {port} --cert-dir certificates --token-auth-file tokens"
        " --service-account-issuer https://test --service-account-key-file key"
        " --service-account-signing-key-file key --service-cluster-ip-range 10.96.0.0/16"
        " --disable-admission-plugins ServiceAccount"
    )
    monkeypatch.setenv("HELM_KUBEAPISERVER", f"https://127.0.0.1:{port}")
    monkeypatch.setenv("HELM_KUBETOKEN", "secret")
    monkeypatch.setenv("HELM_KUBEINSECURE_SKIP_TLS_VERIFY", "true")
    monkeypatch.setenv("HELM_NAMESPACE", "shop")
    monkeypatch.setenv("HELM_CACHE_HOME", str(tmp_path / "cache"))
    with (tmp_path / "log").open("wb") as log:
        processes = [
            subprocess.Popen(command.split(), cwd=tmp_path, stdout=log, stderr=log)
            for command in (etcd, kubernetes)
        ]
    try:
        deadline_s = time.monotonic() + SECONDS
        while subprocess.run(["helm", "list"], capture_output=True, check=False).returncode:
            assert time.monotonic() < deadline_s, (tmp_path / "log").read_text("utf-8")[-2_000:]
        yield
    finally:
        for process in reversed(processes):
            process.kill()
            process.wait()


def check_the_life_of_a_shard(directory: Path) -> None:
    """Runs deploy/helm/shard for the release `shop`. A script stands in for kubectl."""
    (directory / "bin").mkdir()
    for name, text in (
        ("kubectl", 'echo "$*" >>calls; case $3 in exec) cat listed;; apply) cat;; esac'),
        ("rendezvous", f'exec {shlex.quote(sys.executable)} -m rendezvous_raft "$@"'),
    ):
        (directory / "bin" / name).write_text(f"#!/bin/sh\n{text}\n", encoding="utf-8")
        (directory / "bin" / name).chmod(0o755)
    Authority.open(directory / "certs", cluster_id="rendezvous")
    variables = {**os.environ, "PATH": f"{directory}/bin:{os.environ['PATH']}"}

    def shard(*words: str) -> subprocess.CompletedProcess[str]:
        command = [str(HELM / "shard"), "shop", *words]
        return subprocess.run(
            command, cwd=directory, env=variables, capture_output=True, text=True, check=False
        )

    def manifest() -> str:
        command = ["helm", "get", "manifest", "shop-s2"]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    assert "shop has certificates" in shard("start", "s2").stderr
    started = shard("certs", "start", "s2")
    hosts = [f"shop-s2-{number}.shop-s2-nodes.shop.svc:7600" for number in range(3)]
    assert started.stdout.splitlines()[-1:] == [",".join(hosts)], started.stderr
    assert all(f'grpc_address\\":\\"{host}' in manifest() for host in hosts)
    assert roles_in(manifest()) == (None, WITHOUT_ROLES), "as the home shard"
    (directory / "listed").write_text("home\tactive\ns2\tdraining\n", encoding="utf-8")
    assert "s2 is draining" in shard("certs", "stop", "s2").stderr
    assert manifest()
    (directory / "listed").write_text("home\tactive\n", encoding="utf-8")
    assert [shard("certs", "stop", "s2").returncode for _ in range(2)] == [0, 0]
    assert not manifest()
    calls = (directory / "calls").read_text(encoding="utf-8")
    assert "shop-s2-2-key.pem" in calls
    assert "ca.crl" in calls
    assert "ca-key.pem" not in calls
    assert "delete pvc --selector app.kubernetes.io/instance=shop-s2 " in calls


@pytest.mark.timeout(240)
@pytest.mark.skipif(
    shutil.which("kube-apiserver") is None, reason="kube-apiserver is not installed"
)
@pytest.mark.usefixtures("api_server")
@pytest.mark.long(reason="starts etcd and an API server of Kubernetes")
def test_kubernetes_accepts_all_objects_and_an_upgrade_keeps_the_roles(tmp_path: Path) -> None:
    plain = tmp_path / "plain"  # a chart only to hand the plain manifests to the API server
    shutil.copytree(HELM.parent / "kubernetes", plain / "templates")
    (plain / "templates" / "README.md").unlink()
    (plain / "Chart.yaml").write_text("{apiVersion: v2, name: plain, version: 1.0.0}", "utf-8")
    assert "unknown field" not in helm("install", "log", str(plain), "--create-namespace").stderr
    chart = str(HELM / "rendezvous")
    helm("install", "shop", chart, "--create-namespace", values="insecure: true")
    helm("upgrade", "shop", chart, "--set", "replicas=5", values=EVERYTHING)
    helm("upgrade", "shop", chart, "--set", "maintenance=true", values=EVERYTHING)

    def roles_after(action: str, release: str) -> object:
        done = helm(action, release, chart, "--output", "json", values=TLS)
        return roles_in(json.loads(done.stdout)["manifest"])

    def create(kind: str, name: str, **content: object) -> None:
        url = f"{os.environ['HELM_KUBEAPISERVER']}/api/v1/namespaces/shop/{kind}"
        headers = {"Authorization": f"Bearer {os.environ['HELM_KUBETOKEN']}"}
        body = {"metadata": {"name": name}, **content}
        authority = tmp_path / "certificates/apiserver.crt"
        answer = requests.post(
            url, json=body, headers=headers, verify=str(authority), timeout=SECONDS
        )
        answer.raise_for_status()

    assert roles_after("upgrade", "shop") == (None, WITHOUT_ROLES)
    assert roles_after("install", "new") == ("enforce", WITH_ROLES)
    assert roles_after("upgrade", "new") == ("enforce", WITH_ROLES)
    check_the_life_of_a_shard(tmp_path)

    room = {"requests": {"storage": "1Gi"}}
    create(
        "persistentvolumeclaims",
        "data-old-0",
        spec={"accessModes": ["ReadWriteOnce"], "resources": room},
    )
    failed = helm("install", "old", chart, values=TLS, check=False)
    assert "the volumes of an earlier release exist" in failed.stderr
    names = "client", "shop-0", "shop-1", "shop-2"
    create("secrets", "certificates", stringData={f"{name}.pem": "stand-in" for name in names})
    failed = helm("install", "other", chart, values=TLS, check=False)
    assert "operator.pem and operator-key.pem with the role operator" in failed.stderr
    assert roles_after("upgrade", "shop") == (None, WITHOUT_ROLES)
