"""Checks the Raft rules in every state that they can reach within small bounds.

    python -m chaos.model_check             the quick models
    python -m chaos.model_check figure-8    one model
    python -m chaos.model_check --all       also the large models

Exits with 1 and a shortest trace if an invariant fails, and with 2 if a search is incomplete.
rendezvous_raft/cluster/replication/DESIGN.md lists the invariants under "Model checking".
"""

from __future__ import annotations

import argparse
import gc
import sys
import time
from collections.abc import Sequence

from chaos.model_check.models import MODELS, QUICK
from chaos.model_check.search import Incomplete, check
from chaos.model_check.wording import describe_bounds


def main(arguments: Sequence[str] | None = None) -> int:
    """Checks the chosen models up to the first violation, and returns the exit status."""
    names, states, began_s = _chosen_models(arguments), 0, time.process_time()
    for name in names:
        print(name, *describe_bounds(MODELS[name]), sep="\n  ", flush=True)
        try:
            result = check(MODELS[name])
        except Incomplete as error:
            print(f"  INCOMPLETE: {error}")
            return 2
        if result.violation is not None:
            if result.states:
                print(f"  VIOLATION after {result.states:,} states. A shortest trace:\n")
            else:
                print("  VIOLATION in the fixed steps that lead to the model's first state:\n")
            print(*result.trace, f"\n{result.violation}", sep="\n")
            return 1
        print(f"  all invariants hold in {result.states:,} states\n")
        states += result.states
        gc.collect()
    print(f"No violation in {states:,} states ({time.process_time() - began_s:.0f} s of CPU time).")
    return 0


def _chosen_models(arguments: Sequence[str] | None) -> list[str]:
    parser = argparse.ArgumentParser(
        prog="python -m chaos.model_check",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("models", nargs="*", metavar="MODEL", help=", ".join(MODELS))
    parser.add_argument("--all", action="store_true", help="check the quick and the large models")
    options = parser.parse_args(arguments)
    for name in options.models:
        if name not in MODELS:
            parser.error(f"there is no model {name!r}; choose from {', '.join(MODELS)}")
    return list(MODELS if options.all else options.models or QUICK)


if __name__ == "__main__":
    sys.exit(main())
