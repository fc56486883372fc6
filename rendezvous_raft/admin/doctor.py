"""Compares the rules with the monitors' settings, and tries each service through a cluster."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from rendezvous_raft import AsyncClient, RendezvousError
from rendezvous_raft.admin.diagnosis import Diagnosis, Route, announced_names
from rendezvous_raft.admin.findings import Finding
from rendezvous_raft.admin.libraries import check_adapters
from rendezvous_raft.admin.monitors import watches_for
from rendezvous_raft.admin.rules import is_standalone
from rendezvous_raft.admin.servers import Server
from rendezvous_raft.admin.standalone import read_rules
from rendezvous_raft.instrument.automatic import RULES_FILE
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.rule_types.redis import covers_related
from rendezvous_raft.monitor.primaries import DATABASES
from rendezvous_raft.monitor.settings import MonitorConfig, WatchConfig
from rendezvous_raft.settings.datastores import DATASTORES
from rendezvous_raft.settings.inputs import suggestion
from rendezvous_raft.settings.urls import normalize_url


def compare_settings(
    rules: Path | None,
    watches: Sequence[WatchConfig],
    primaries: Sequence[str],
    region: str | None,
    servers: Sequence[Server] = (),
    *,
    are_assumed: bool = False,
) -> tuple[list[Finding], list[Route]]:
    """Returns what the settings show without a connection, and the routes to try.

    Args:
        rules: The rules of the application. None: the usual file, if it exists.
        watches: What the monitors watch.
        primaries: Each is `[SERVICE=]URL`, and overrides `primary_url` of the monitors.
        region: The region of the application, if it is known.
        servers: A primary and its replicas, as the application has them.
        are_assumed: Whether the watches come from `assumed_watches`, and so lack other services.

    Raises:
        ValueError: The URL of a primary is malformed, or does not fit its service.
    """
    urls = _primary_urls(watches, primaries)
    findings, found_rules = _read_rules(rules, watches)
    if are_assumed:
        found_rules = [one for one in found_rules if one[1].service == watches[0].service]
    routes = list(_routes(found_rules, watches, urls, servers))
    if servers and found_rules and all(one.primary is not servers[0] for one in routes):
        raise ValueError(f"no rule with a monitor covers {servers[0].name}")
    for route in routes:
        findings += _compare(route, region)
    return findings, routes


def assumed_watches(rules: Path, servers: Sequence[Server]) -> list[dict[str, object]]:
    """Returns what monitors should watch, for an application that lacks their settings.

    Raises:
        ValueError: The rules are unusable, or none covers the primary.
    """
    findings, found = read_rules(rules)
    for failure in (one for one in findings if one.result == "failed" and not found):
        raise ValueError(failure.detail)
    primary = servers[0]
    for kind, rule in found:
        if kind in {None, primary.kind} and rule.serves(primary.name):
            return watches_for(rule.service, servers)
    raise ValueError(f"no rule in {rules} covers {primary.name}")


async def try_routes(
    settings: MonitorConfig, routes: Sequence[Route], timeout_s: float
) -> list[Finding]:
    """Sends a marker along each route, and returns the findings."""
    credentials = settings.tls_files.credentials()
    async with AsyncClient(settings.endpoints, credentials=credentials) as client:
        try:
            announced = await announced_names(client, routes, timeout_s)
            findings = [Finding("ok", "cluster", f"answers at {', '.join(settings.endpoints)}")]
        except RendezvousError as error:
            announced = None
            advice = "check --endpoints, or start a cluster with `rendezvous dev --monitors FILE`"
            findings = [Finding("failed", "cluster", error.message, advice)]
        for route in routes:
            try:
                findings += await Diagnosis(route, client, announced, timeout_s).run()
            except RendezvousError as error:
                findings.append(Finding("failed", route.service, error.message))
        return findings


def _primary_urls(watches: Sequence[WatchConfig], flags: Sequence[str]) -> dict[str, str]:
    """Returns the URL of each service's primary."""
    urls = {watch.service: watch.primary_url for watch in watches if watch.primary_url}
    services = sorted({watch.service for watch in watches})
    try:
        for text in flags:
            named = re.match(r"([^=:]+)=", text)
            service = named[1] if named else services[0]
            if service not in services or (len(services) > 1 and not named):
                raise ValueError(f"give SERVICE=URL, with one of {', '.join(services)}")
            urls[service] = normalize_url(text[named.end() if named else 0 :])
    except ValueError as error:
        raise ValueError(f"--primary: {error}") from None
    return urls


def _read_rules(
    given: Path | None, watches: Sequence[WatchConfig]
) -> tuple[list[Finding], list[tuple[str | None, Rule]]]:
    """Returns what is wrong with the file, and its rules for datastores. See `read_rules`."""
    file = given or Path(RULES_FILE)
    if given is None and not file.exists():
        return [Finding("warning", "rules", f"there is no {file} for `rendezvous run`")], []
    findings, rules = read_rules(file)
    if any(one.result == "failed" for one in findings):
        return findings, []
    findings += check_adapters(file)
    for kind, rule in rules:
        probes = {one.probe.kind for one in _watches_of(rule.service, rule.tag, watches)}
        if kind and (others := (probes & DATASTORES.keys()) - {kind}):
            detail = f"its rule is for {kind}, but its monitor watches {min(others)}"
            findings.append(Finding("failed", rule.service, detail))
    services = {rule.service for _, rule in rules}
    for service in sorted({watch.service for watch in watches} - services):
        detail = f"{file} has no rule for it, so `rendezvous run` does not protect it"
        findings.append(Finding("warning" if rules else "failed", service, detail))
    if is_standalone(file, default=False):
        detail = "they are standalone, so the application does not use this cluster"
        findings.append(Finding("warning", "rules", detail, f"set `standalone = false` in {file}"))
    return findings, rules


def _watches_of(service: str, tag: str, watches: Sequence[WatchConfig]) -> list[WatchConfig]:
    return [one for one in watches if one.service == service and tag in (one.tags or [tag])]


def _routes(
    rules: Sequence[tuple[str | None, Rule]],
    watches: Sequence[WatchConfig],
    urls: Mapping[str, str],
    given: Sequence[Server],
) -> Iterator[Route]:
    """Yields a route for each rule, and for each service that only the monitors know."""
    ruled = [(rule.service, rule.tag, rule, kind or "sqlalchemy") for kind, rule in rules]
    unruled = (one for one in watches if all(one.service != rule.service for _, rule in rules))
    others = dict.fromkeys((one.service, "".join(one.tags[:1]), None, "") for one in unruled)
    for service, tag, rule, table in [*ruled, *others]:
        own = _watches_of(service, tag, watches)
        kind = own[0].probe.kind if own else ""
        is_known = kind in DATABASES and service in urls
        primary = Server(kind=kind, url=urls[service]) if is_known else None
        if primary and primary.url.partition("://")[0] not in DATASTORES[kind].schemes:
            raise ValueError(f"the primary of {service} must be a URL of {kind}")
        readers: Sequence[Server] = ()
        if rule and given and given[0].kind == kind and rule.serves(given[0].name):
            primary, *readers = given
        is_covered = rule and primary and rule.serves(primary.name)
        fits = is_covered and table in {kind, "sqlalchemy" * DATABASES[kind].has_tables}
        regions = rule.regions if rule else list(dict.fromkeys(one.region for one in own))
        yield Route(
            service=service,
            tag=tag,
            regions=regions,
            watches=own,
            kind=kind,
            primary=primary,
            rule=rule or (own[0].probe if own else None),
            table=table if fits else "",
            readers=readers,
        )


def _compare(route: Route, region: str | None) -> Iterator[Finding]:
    """Yields what the settings show without a connection."""
    service = route.service
    if region and region not in route.regions:
        detail = f"it has no region {region}, so reads there wait for all of its regions"
        yield Finding("warning", service, detail + suggestion(region, route.regions))
    for watch in (one for one in route.watches if one.region not in route.regions):
        detail = f"its rule lacks the region {watch.region}, so no read waits for those servers"
        yield Finding("failed", service, detail, "correct `regions` in the rule")
    if not route.watches:
        detail = "the monitors' settings have no [[watch]] with the service and tag of this rule"
        yield Finding("failed", service, detail, "use the same names in both files")
    elif route.kind not in DATABASES:
        yield Finding("warning", service, f"no marker was sent: {route.kind} has none without data")
    elif route.primary is None:
        detail = "no marker was sent, because the primary is not known"
        yield Finding("failed", service, detail, f"add --primary {service}=URL")
    elif isinstance(route.rule, Rule):
        if not route.rule.serves(route.primary.name):
            detail = f"its rule does not cover {route.primary.name}, so writes are not tracked"
            yield Finding("failed", service, detail, "correct `servers` in the rule")
        is_recognised = route.kind == "redis" and covers_related(route.rule)
        replicas = () if is_recognised else (*route.readers, *route.replicas)
        for name in dict.fromkeys(one.name for one in replicas):
            if name != route.primary.name and not route.rule.serves(name):
                detail = f"its rule does not cover {name}, so reads at that address do not wait"
                yield Finding("warning", service, detail, "add it to `servers` in the rule")
