"""Reads scenarios: which workloads run, which faults hit them, and at what pace."""

from __future__ import annotations

import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError

from chaos.faults import CLUSTER_FAULTS, links
from chaos.running import packets
from chaos.running.stage import Fault, Workload
from chaos.workloads.api import ApiWorkload
from chaos.workloads.backlog import BacklogWorkload

FOLDER = Path(__file__).parents[1] / "scenarios"


def _ascending(pair: tuple[float, float]) -> tuple[float, float]:
    if pair[0] > pair[1]:
        raise ValueError("the shorter time must come first")
    return pair


def _compatible(names: tuple[str, ...]) -> tuple[str, ...]:
    for name in ("scaling", "backlog"):
        if name in names and len(names) > 1:
            raise ValueError(f"{name} needs a known load, so it runs alone")
    return names


Name = Literal["api", "social", "website", "scaling", "canary", "backlog"]
Seconds = Annotated[float, Field(ge=0, le=3_600)]
Range = Annotated[tuple[Seconds, Seconds], AfterValidator(_ascending)]


class Scenario(BaseModel):
    """The content of a scenario's file. chaos/README.md describes the keys."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    summary: str = ""
    workloads: Annotated[tuple[Name, ...], AfterValidator(_compatible)] = Field(
        default=("api",), min_length=1
    )
    faults: tuple[str, ...] | None = None
    """None: all faults of the cluster and of the workloads."""
    network: Literal["proxies", "ipv4", "ipv6"] = "proxies"
    order: Literal["shuffled", "listed"] = "shuffled"
    repeat: bool = True
    hold_s: Range = (1.0, 5.0)
    pause_s: Range = (0.5, 2.0)
    stretch_s: Annotated[Seconds, Field(gt=0)] = 60.0
    quiet_s: Seconds = 12.0
    long_faults: int = Field(default=1, ge=1)
    idle_s: Seconds = 12.0
    rate: float = Field(default=60.0, ge=0, allow_inf_nan=False)
    incidents: Literal["all"] | tuple[str, ...] = ()
    """With incidents, the scenario is a drill, which has no other settings."""

    def incident_names(self, only: Sequence[str] = ()) -> list[str]:
        """Returns the incidents of a drill, or `only` instead. Raises `ValueError` if invalid."""
        if not self.incidents:
            if only:
                raise ValueError("--only selects incidents; use it with --scenario drill")
            return []
        from chaos.drill.incidents import INCIDENTS  # noqa: PLC0415 (needs PyYAML and redis)

        if others := self.model_fields_set - {"summary", "incidents"}:
            raise ValueError(f"incidents cannot be combined with {', '.join(sorted(others))}")
        names = list(only or (INCIDENTS if self.incidents == "all" else self.incidents))
        if unknown := [repr(name) for name in names if name not in INCIDENTS]:
            raise ValueError(
                f"no such incident: {', '.join(unknown)}; the names are {', '.join(INCIDENTS)}"
            )
        return names

    def new_workloads(self) -> list[Workload]:
        """Returns the workloads, not started yet."""
        found: list[Workload] = []
        if "social" in self.workloads:  # first, because it takes long to start
            from chaos.workloads.social import SocialWorkload  # noqa: PLC0415 (needs drivers)

            found.append(SocialWorkload())
        if "website" in self.workloads:
            from chaos.workloads.website import WebsiteWorkload  # noqa: PLC0415 (needs drivers)

            found.append(WebsiteWorkload())
        if "scaling" in self.workloads:
            from chaos.workloads.scaling import ScalingWorkload  # noqa: PLC0415 (needs drivers)

            found.append(ScalingWorkload())
        if "canary" in self.workloads:
            from chaos.workloads.canary import CanaryWorkload  # noqa: PLC0415 (needs PyYAML)

            found.append(CanaryWorkload(idle_s=self.idle_s))
        if "backlog" in self.workloads:
            found.append(BacklogWorkload())
        if "api" in self.workloads:
            found.append(ApiWorkload(rate=self.rate))
        return found

    def faults_of(self, workloads: list[Workload]) -> list[Fault]:
        """Returns the faults of the scenario. Raises `ValueError` for an unknown name."""
        own = [fault for workload in workloads for fault in workload.faults]
        known = {fault.name: fault for fault in (*CLUSTER_FAULTS, *packets.FAULTS, *own)}
        if self.network != "proxies" and self.workloads != ("api",):
            raise ValueError("workloads: only the workload api runs over real packets")
        for fault in packets.FAULTS if self.network == "proxies" else links.FAULTS:
            del known[fault.name]
            if fault.name in (self.faults or ()):
                setting = f'network = "{self.network}"'
                raise ValueError(f"faults: {fault.name} cannot happen with {setting}")
        names = list(known) if self.faults is None else self.faults
        if unknown := [name for name in names if name not in known]:
            raise ValueError(
                f"faults: no such fault with the workloads {', '.join(self.workloads)}: "
                f"{', '.join(unknown)}; `python -m chaos list` shows all"
            )
        return [known[name] for name in names]


def names() -> list[str]:
    """Returns the names of the scenarios in `scenarios/`."""
    return sorted(path.stem for path in FOLDER.glob("*.toml"))


def load(name: str) -> Scenario:
    """Returns the scenario with this name, or the one in this file.

    Raises:
        ValueError: there is none, or it is invalid.
    """
    path = FOLDER / f"{name}.toml" if name in names() else Path(name)
    try:
        scenario = Scenario.model_validate(tomllib.loads(path.read_text(encoding="utf-8-sig")))
        scenario.faults_of(scenario.new_workloads())
        scenario.incident_names()
    except OSError as error:
        known = ", ".join(names())
        raise ValueError(f"cannot read {name}: {error.strerror}; the names are {known}") from None
    except ImportError as error:
        raise ValueError(f"{name} needs {error.name}, which scripts/chaos installs") from None
    except ValidationError as error:
        problems = (f"{'.'.join(map(str, one['loc']))}: {one['msg']}" for one in error.errors())
        raise ValueError(f"{path}: {'; '.join(problems)}") from None
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from None
    return scenario
