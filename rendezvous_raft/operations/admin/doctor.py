"""Checks an application that has a cluster: its rules, its servers, the nodes and the monitors.

The checks of the servers are those of standalone mode, so a cluster only adds checks. The
monitors' settings are optional, and everything here works with the SDK and a driver alone.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from rendezvous_raft import AsyncClient, RendezvousError
from rendezvous_raft.base.settings.datastores import DATASTORES
from rendezvous_raft.base.settings.inputs import PREFIX, suggestion
from rendezvous_raft.base.settings.urls import normalize_url
from rendezvous_raft.instrument.automatic import RULES_FILE
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.rule_types.redis import covers_related
from rendezvous_raft.monitor.primaries import DATABASES
from rendezvous_raft.operations.admin.diagnosis import (
    START_MONITOR,
    Diagnosis,
    Route,
    announced_names,
)
from rendezvous_raft.operations.admin.findings import Finding
from rendezvous_raft.operations.admin.libraries import check_adapters
from rendezvous_raft.operations.admin.rules import is_standalone
from rendezvous_raft.operations.admin.servers import Server, parse_servers
from rendezvous_raft.operations.admin.standalone import read_rules, rules_for, try_servers
from rendezvous_raft.operations.admin.target import Target
from rendezvous_raft.operations.admin.watches import Watch, read_monitors, watches_for

_SERVICE = re.compile(r"([^=:]+)=")
"""Matches the beginning of `SERVICE=URL`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Application:
    """What an application uses. Its methods block, and raise `ValueError` for a wrong argument."""

    rules: Path | None
    """None: the usual file, if it exists."""
    urls: Sequence[str]
    """The primary and then its replicas, each as `[REGION=]URL`. May be empty."""
    primaries: Sequence[str]
    """Each is `[SERVICE=]URL`, and overrides `primary_url` of the monitors."""
    region: str | None
    target: Target
    timeout_s: float

    def check(self) -> list[Finding]:
        """Returns the findings without the monitors' settings. The replicas are of this region."""
        if len(self.primaries) > 1:
            raise ValueError("--primary: give it once, or add the monitors' settings with --config")
        primaries = (_without_service(one) for one in self.primaries)
        urls = list(dict.fromkeys([*primaries, *self.urls]))
        servers = parse_servers(urls, self.region or "") if urls else []
        findings, rules = _read_rules(self.rules or Path(RULES_FILE), ())
        covering = [rule for _, rule in rules_for(servers[0], rules)] if servers else []
        if rules and (servers or any(kind in {None, *DATABASES} for kind, _ in rules)):
            findings += try_servers(rules, servers, self.timeout_s)
        routes = [_assumed_route(rule, servers) for rule in covering]
        for route in routes:
            findings += _compare_regions(route, self.region)
            if not self.region and len(route.regions) > 1:
                detail = "the application has no region, so its reads wait for all regions"
                findings.append(Finding("warning", route.service, detail, f"set {PREFIX}REGION"))
        others = [rule for _, rule in rules if all(rule is not one for one in covering)]
        return _once_each(findings + asyncio.run(self._try_cluster(self.target, routes, others)))

    def check_with_monitors(self, file: Path, flags: frozenset[str]) -> list[Finding]:
        """Returns the findings for all services of the monitors. See `read_monitors`."""
        servers = parse_servers(self.urls) if self.urls else []
        watches, target = read_monitors(file, self.target, flags)
        urls = _primary_urls(watches, self.primaries)
        findings, rules = _read_rules(self.rules, watches)
        routes = list(_routes(rules, watches, urls, servers))
        if servers and rules:
            if all(one.primary is not servers[0] for one in routes):
                raise ValueError(f"no rule with a monitor covers {servers[0].name}")
            findings += try_servers(rules, servers, self.timeout_s)
        for route in routes:
            findings += (*_compare_regions(route, self.region), *_compare(route))
        if watches[0].settings is None:
            detail = f"this environment can run no monitor, so {file} gave only names and URLs"
            findings.append(Finding("ok", "monitors", detail))
        if (target.endpoint_list, target.tls) != (self.target.endpoint_list, self.target.tls):
            detail = f"the endpoints or TLS files came from {file}, which no application reads"
            advice = f"run the command with the application's {PREFIX}ENDPOINTS and TLS variables"
            findings.append(Finding("warning", "cluster", detail, advice))
        return _once_each(findings + asyncio.run(self._try_cluster(target, routes, ())))

    async def _try_cluster(
        self, target: Target, routes: Sequence[Route], others: Sequence[Rule]
    ) -> list[Finding]:
        """Sends a marker along each route. Of the other rules, it checks only the names."""
        try:
            client = _client_for(target)
        except RendezvousError as error:
            advice = "correct that setting; with it, the application cannot use the cluster"
            return [Finding("failed", "cluster", error.message, advice)]
        async with client:
            announced = None
            try:
                announced = await announced_names(client, routes, self.timeout_s)
            except RendezvousError as error:
                findings = [Finding("failed", "cluster", error.message, self._advice())]
            else:
                findings = [*await self._try_endpoints(target), *_unwatched(others, announced)]
            for route in routes:
                try:
                    findings += await Diagnosis(route, client, announced, self.timeout_s).run()
                except RendezvousError as error:
                    findings.append(Finding("failed", route.service, error.message))
            return findings

    async def _try_endpoints(self, target: Target) -> list[Finding]:
        """Asks each endpoint of a cluster that answers, because failover hides a wrong one."""

        async def problem_of(endpoint: str) -> str:
            async with _client_for(replace(target, endpoints=endpoint)) as client:
                try:
                    await client.list_services(timeout=self.timeout_s)
                except RendezvousError as error:
                    return error.message
            return ""

        names = target.endpoint_list
        problems = await asyncio.gather(*map(problem_of, names)) if len(names) > 1 else [""]
        findings, working = [], []
        for name, problem in zip(names, problems, strict=True):
            if problem:
                advice = "correct that endpoint, or repair its node"
                findings.append(Finding("warning", "cluster", f"{name} fails: {problem}", advice))
            else:
                working.append(name)
        if working:
            findings.insert(0, Finding("ok", "cluster", f"answers at {', '.join(working)}"))
        return findings

    def _advice(self) -> str:
        advice = (
            f"check {PREFIX}ENDPOINTS and the TLS variables, or start a cluster with"
            " `rendezvous dev --monitors FILE`"
        )
        if is_standalone(self.rules or Path(RULES_FILE), default=False):
            advice += f". If the application stays standalone, unset {PREFIX}ENDPOINTS"
        return advice


def _client_for(target: Target) -> AsyncClient:
    """Returns the client that an application under `rendezvous run` would have."""
    settings = {"endpoints": target.endpoints, **asdict(target.tls)}
    variables = {PREFIX + name.upper(): str(value or "") for name, value in settings.items()}
    return AsyncClient.from_env({**os.environ, **variables})


def _once_each(findings: Sequence[Finding]) -> list[Finding]:
    """Leaves out repetitions. The application's steps and the route try the same servers."""
    first: dict[tuple[str, str], Finding] = {}
    for one in findings:
        first.setdefault((one.subject, one.detail), one)
    return list(first.values())


def _without_service(text: str) -> str:
    return text[named.end() :] if (named := _SERVICE.match(text)) else text


def _assumed_route(rule: Rule, servers: Sequence[Server]) -> Route:
    """Returns a route on which the monitors watch what `init` would have them watch."""
    only_region = rule.regions[0] if len(rule.regions) == 1 else ""
    placed = [replace(one, region=one.region or only_region) for one in servers]
    return Route(
        service=rule.service,
        tag=rule.tag,
        regions=rule.regions,
        watches=[
            Watch.from_table(one) for one in watches_for(rule.service, placed) if one["region"]
        ],
        kind=servers[0].kind,
        primary=servers[0],
        rule=rule,
        readers=servers[1:],
    )


def _unwatched(rules: Sequence[Rule], announced: Mapping[str, Sequence[str]]) -> Iterator[Finding]:
    """Only warns, because applications may share a file with the rules of others."""
    for rule in rules:
        if lacking := [one for one in rule.regions if one not in announced.get(rule.service, ())]:
            detail = f"no monitor has subscribed to this service in {', '.join(lacking)}"
            yield Finding("warning", rule.service, detail, f"check the names; {START_MONITOR}")


def _primary_urls(watches: Sequence[Watch], flags: Sequence[str]) -> dict[str, str]:
    """Returns the URL of each service's primary."""
    urls = {watch.service: watch.primary_url for watch in watches if watch.primary_url}
    services = sorted({watch.service for watch in watches})
    try:
        for text in flags:
            named = _SERVICE.match(text)
            service = named[1] if named else services[0]
            if service not in services or (len(services) > 1 and not named):
                raise ValueError(f"give SERVICE=URL, with one of {', '.join(services)}")
            urls[service] = normalize_url(_without_service(text))
    except ValueError as error:
        raise ValueError(f"--primary: {error}") from None
    return urls


def _read_rules(
    given: Path | None, watches: Sequence[Watch]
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
        probes = {one.kind for one in _watches_of(rule.service, rule.tag, watches)}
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


def _watches_of(service: str, tag: str, watches: Sequence[Watch]) -> list[Watch]:
    return [one for one in watches if one.service == service and tag in (one.tags or [tag])]


def _routes(
    rules: Sequence[tuple[str | None, Rule]],
    watches: Sequence[Watch],
    urls: Mapping[str, str],
    given: Sequence[Server],
) -> Iterator[Route]:
    """Yields a route for each rule, and for each service that only the monitors know."""
    ruled = [(rule.service, rule.tag, rule, kind or "sqlalchemy") for kind, rule in rules]
    unruled = (one for one in watches if all(one.service != rule.service for _, rule in rules))
    others = dict.fromkeys((one.service, "".join(one.tags[:1]), None, "") for one in unruled)
    for service, tag, rule, table in [*ruled, *others]:
        own = _watches_of(service, tag, watches)
        kind = own[0].kind if own else ""
        is_known = kind in DATABASES and service in urls
        primary = Server(kind=kind, url=urls[service]) if is_known else None
        if primary and primary.url.partition("://")[0] not in DATASTORES[kind].schemes:
            raise ValueError(f"the primary of {service} must be a URL of {kind}")
        readers: Sequence[Server] = ()
        rehearses = rule and primary and rule.serves(primary.name)
        if rule and given and given[0].kind == kind and rule.serves(given[0].name):
            primary, *readers = given
            rehearses = False  # `try_servers` rehearses with these URLs.
        fits = rehearses and table in {kind, "sqlalchemy" * DATABASES[kind].has_tables}
        regions = rule.regions if rule else list(dict.fromkeys(one.region for one in own))
        yield Route(
            service=service,
            tag=tag,
            regions=regions,
            watches=own,
            kind=kind,
            primary=primary,
            rule=rule or (own[0].settings.probe if own and own[0].settings else None),
            table=table if fits else "",
            readers=readers,
        )


def _compare_regions(route: Route, region: str | None) -> Iterator[Finding]:
    service = route.service
    if region and region not in route.regions:
        detail = f"it has no region {region}, so reads there wait for all of its regions"
        yield Finding("warning", service, detail + suggestion(region, route.regions))
    for watch in (one for one in route.watches if one.region not in route.regions):
        detail = f"its rule lacks the region {watch.region}, so no read waits for those servers"
        yield Finding("failed", service, detail, "correct `regions` in the rule")


def _compare(route: Route) -> Iterator[Finding]:
    """Yields what the monitors' settings show without a connection."""
    service = route.service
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
        replicas = () if is_recognised else route.replicas
        for name in dict.fromkeys(one.name for one in replicas):
            if name != route.primary.name and not route.rule.serves(name):
                detail = f"its rule does not cover {name}, so reads at that address do not wait"
                yield Finding("warning", service, detail, "add it to `servers` in the rule")
