"""Applies every hook in this process, and prints how the patches differ from their functions.

`test_patches.py` runs it, because it imports all libraries and configures Django.
"""

from __future__ import annotations

import copy
import inspect
import json
import sys
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from inspect import Parameter
from pkgutil import resolve_name

import django
from django.conf import settings

from rendezvous_raft import AsyncClient, Client
from rendezvous_raft.instrument.automatic import INSTRUMENTORS
from rendezvous_raft.instrument.patching import patcher
from rendezvous_raft.instrument.patching.function_proxy import required_names
from rendezvous_raft.instrument.propagate import CLIENTS
from rendezvous_raft.instrument.receive import RECEIVERS
from rendezvous_raft.instrument.sql.instrumentors import ADAPTERS

VIEWS = {
    "signature": inspect.signature,
    "own signature": partial(inspect.signature, follow_wrapped=False),
    "getfullargspec": inspect.getfullargspec,
    "isfunction": inspect.isfunction,
    "iscoroutinefunction": inspect.iscoroutinefunction,
    "isgeneratorfunction": inspect.isgeneratorfunction,
    "isasyncgenfunction": inspect.isasyncgenfunction,
    "code": lambda one: (one.__code__, one.__defaults__, one.__kwdefaults__, id(one.__globals__)),
    "names": lambda one: (one.__name__, one.__qualname__, one.__module__, one.__doc__),
    "copy": lambda one: copy.deepcopy(one) is one,
    "as a method": lambda one: inspect.getfullargspec(one.__get__(object())),
}
POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)


def instrument_everything():
    """Returns the class or module, the name, the function and the hook of each patch."""
    found, check = [], patcher.check_hooks

    def note(hooks):
        check(hooks)
        found.extend((owner, name, vars(owner)[name], hook) for owner, name, hook in hooks)

    patcher.check_hooks = note
    clients = {"client": Client("127.0.0.1:1"), "async_client": AsyncClient("127.0.0.1:1")}
    for table, (place, _) in INSTRUMENTORS.items():
        kind = resolve_name(place)
        if table == "receive":
            kind().instrument()
        elif table == "propagate":
            kind([kind.rule_type(clients=list(CLIENTS), hosts=["shop"], hold=True)]).instrument()
        else:
            fields = {"when_late": "primary"} if table == "postgres" else {}
            fields |= {"patterns": ["shop/*"]} if table in {"s3", "dynamodb"} else {}
            kind([kind.rule_type(service=table, regions=["eu"], **fields)], **clients).instrument()
    settings.configure(INSTALLED_APPS=["django_tasks_db"] if django.VERSION >= (5, 2) else [])
    django.setup()
    places = [place for one in (*CLIENTS.values(), *RECEIVERS.values()) for place in one]
    for place in places:
        patcher._can_import(place.partition(":")[0])
    for module in filter(find_spec, ADAPTERS):
        import_module(module)
    return found


def refused_calls(function, hook):
    """Yields why a hook refuses calls that its function accepts."""
    parameters = inspect.signature(function).parameters.values()
    required = required_names(function)
    positional = [one.name for one in parameters if one.kind in POSITIONAL]
    keywords = [one for one in parameters if one.kind is Parameter.KEYWORD_ONLY]
    needed = [one.name for one in keywords if one.default is one.empty]
    every = [*positional[len(required) :], *(one.name for one in keywords)]
    calls = [(positional, needed), (required, every)]
    arguments = []
    while isinstance(hook, partial):
        hook, arguments = hook.func, [*hook.args, *arguments]
    signature = inspect.signature(hook)
    if any(one.kind is Parameter.VAR_KEYWORD for one in parameters):
        # A keyword of the application may have the name of a parameter of the hook.
        own = [one.name for one in signature.parameters.values() if one.kind is POSITIONAL[1]]
        calls.append((required, [*needed, "anything", *(set(own) - set(positional))]))
    if any(one.kind is Parameter.VAR_POSITIONAL for one in parameters):
        calls.append(([*positional, "one", "more"], needed))
    for given, named in calls:
        try:
            signature.bind_partial(*arguments, function, *given, **dict.fromkeys(named))
        except TypeError as error:
            yield f"{hook.__module__}.{hook.__name__}: {error}"


def main():
    patches, differences = instrument_everything(), []
    for owner, name, function, hook in patches:
        patch = vars(owner)[name]
        assert patch is not function
        if inspect.isfunction(function):
            found = [view for view, show in VIEWS.items() if show(patch) != show(function)]
            found += refused_calls(function, hook)
            differences += [f"{owner.__name__}.{name}: {one}" for one in found]
    adapter, cursor = (
        import_module(ADAPTERS["psycopg2"]),
        resolve_name("psycopg2.extras:DictCursor"),
    )
    ours = adapter._extend(cursor, adapter._Cursor).execute  # This adapter derives classes.
    differences += [
        f"DictCursor: {view}" for view, show in VIEWS.items() if show(ours) != show(cursor.execute)
    ]
    json.dump({"patches": len(patches), "differences": differences}, sys.stdout, indent=1)


if __name__ == "__main__":
    main()
