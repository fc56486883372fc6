"""A Prometheus that is set up as in docs/alerts.md answers every query of the dashboards."""

from __future__ import annotations

import json
import re
import time
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest
import yaml
from printed_commands import Page
from private_network import OPERATOR, ROOT
from shop_cluster import MEMBERS, MONITOR

pytestmark = pytest.mark.slow

API = f"http://{OPERATOR}:9090/api/v1"
VARIABLES = {"cluster": "shop", "node": "eu-1", "__rate_interval": "1m", "__range": "1h"}
VARIABLES |= {"job": ".*", "service": ".*"}  # "All" on the dashboard for applications
DASHBOARDS = {
    file.stem: json.loads(file.read_text(encoding="utf-8"))
    for file in sorted((ROOT / "deploy/grafana/dashboards").glob("*.json"))
}


@pytest.fixture
def prometheus(shop):
    """Debian's service on the operator's machine. The commands for Grafana are left out."""
    operator = shop.site.operator
    blocks = Page("docs/alerts.md").blocks("Set up Prometheus and Grafana")
    copy, load = (re.sub(r".*grafana.*", "", block) for block in blocks)
    operator.run(f"systemctl start prometheus; cd /site/source\n{copy}")
    operator.wait_for(f"curl --silent --fail {API}/targets")
    file = "/etc/prometheus/prometheus.yml"
    settings = yaml.safe_load(operator.run(f"sed s/rendezvous-compose/shop/ {file}"))
    targets = [(f"{address}:7601", "node", name, name[:2]) for name, address in MEMBERS.items()]
    settings["scrape_configs"][0]["static_configs"] = [
        {"targets": [address], "labels": {"role": role, "node": name, "region": region}}
        for address, role, name, region in [
            *targets,
            (f"{MONITOR}:7690", "monitor", "monitor-1", "eu"),
        ]
    ]
    operator.write(file, yaml.safe_dump(settings))
    operator.run(load)
    yield operator
    operator.run("systemctl stop prometheus")


def ask(path, **arguments):
    try:
        response = urlopen(f"{API}/{path}?{urlencode(arguments)}", timeout=60)  # noqa: S310
    except HTTPError as error:
        response = error
    with response:
        answer = json.load(response)
    assert (answer["status"], answer.get("warnings")) == ("success", None), (arguments, answer)
    return answer["data"]


def filled(query):
    return re.sub(r"\$\{?([a-z_]+)\}?", lambda found: VARIABLES[found[1]], query)


def series_of(target):
    """Asks as Grafana does, and returns the labels of the series that have a number."""
    now_s = time.time()
    start_s = now_s if target.get("instant") else now_s - 600
    found = ask("query_range", query=filled(target["expr"]), start=start_s, end=now_s, step=15)
    return [one["metric"] for one in found["result"] if any(v != "NaN" for _, v in one["values"])]


def test_every_query_is_answered(shop, prometheus, record_property):
    with shop.under_load(record_property):
        scraped = 'count(sum_over_time(up{job="rendezvous"}[10m]) >= 4) == 4'
        prometheus.wait_for(
            f"curl --silent '{API}/query?{urlencode({'query': scraped})}' | grep value"
        )
        answers = [
            (f"{name}: {panel['title']}", target, series_of(target))
            for name, dashboard in DASHBOARDS.items()
            for panel in dashboard["panels"]
            for target in panel.get("targets", ())
        ]
    empty = [panel for panel, _, series in answers if not series]
    record_property("queries", f"{len(answers)} answered, {len(empty)} of them without data")
    assert len(answers) == json.dumps(DASHBOARDS).count('"expr"')
    # Some panels need a scaler, gateways or a fault. deploy/test_dashboards.py checks each panel.
    assert len(empty) < len(answers) / 2, empty
    for panel, target, series in answers:
        labels = re.findall(r"{{(\w+)}}", target.get("legendFormat", ""))
        legends = {tuple(one.get(label) for label in labels) for one in series}
        assert not labels or len(legends) == len(series), f"{panel}: two lines have one legend"

    for dashboard in DASHBOARDS.values():
        _, *menus = dashboard["templating"]["list"]  # the first one chooses the data source
        for menu in menus:
            selector, label = re.fullmatch(r"label_values\((.*), (\w+)\)", menu["query"]).groups()
            choices = ask(f"label/{label}/values", **{"match[]": filled(selector)})
            # This Prometheus scrapes no application. The drill does.
            assert VARIABLES[label] in [*choices, menu.get("allValue")]
    rules = [rule for group in ask("rules")["groups"] for rule in group["rules"]]
    assert {rule["health"] for rule in rules} == {"ok"}
