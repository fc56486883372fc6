"""Makes a patch look like the function that it replaces, and accept the same calls.

`patcher.py` puts a *patch* in the place of a library's function. The patch calls a *hook*, a
function of Rendezvous that receives the original function and the call's arguments.

`functools.wraps` satisfies only `inspect.signature`. `getfullargspec`, `isgeneratorfunction` and
libraries such as SQLAlchemy read `__code__`. A real function's `__code__` is always the code that
it runs, so it would reveal the patch. A patch is therefore a `FunctionProxy`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import update_wrapper
from inspect import Parameter
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any

_POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_SHARED = frozenset(
    {"__annotate__", "__annotations__", "__defaults__", "__kwdefaults__", "__type_params__"}
    | {"__builtins__", "__closure__", "__code__", "__globals__"}
)
"""The attributes that a proxy reads from its original, and writes there."""


class FunctionProxy:
    """Runs `call`, and shows `original` to all code that inspects it."""

    # With `__call__` as a slot, Python calls the function directly, without a frame of this class.
    __slots__ = ("__call__", "__dict__", "__weakref__")

    if TYPE_CHECKING:

        def __call__(self, *arguments: Any, **options: Any) -> Any:
            """Runs `call`."""

    def __init__(self, call: Callable[..., Any], original: Callable[..., Any]) -> None:
        object.__setattr__(self, "__call__", call)
        vars(self).update(vars(original), __wrapped__=original)
        for name in ("__module__", "__name__", "__qualname__", "__doc__"):
            vars(self)[name] = getattr(original, name)

    def disconnect(self) -> None:
        """Makes further calls go straight to the original."""
        object.__setattr__(self, "__call__", self.__wrapped__)

    def __getattr__(self, name: str) -> Any:
        if name not in _SHARED:
            raise AttributeError(f"'function' object has no attribute {name!r}")
        return getattr(self.__wrapped__, name)

    def __setattr__(self, name: str, value: object) -> None:
        if name in _SHARED:
            setattr(self.__wrapped__, name, value)
        else:
            object.__setattr__(self, name, value)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return FunctionType

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., Any]:
        return self if instance is None else MethodType(self, instance)

    def __reduce_ex__(self, protocol: object) -> str:
        return str(self.__qualname__)  # Python copies and serializes a function by its name.

    def __repr__(self) -> str:
        return f"<function {self.__qualname__} at {id(self):#x}>"


def looking_like(original: Callable[..., Any], call: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a replacement for `original` that runs `call`."""
    if inspect.isfunction(original):
        return FunctionProxy(call, original)
    return update_wrapper(call, original)  # A function in C has no code object to show.


def required_names(function: Callable[..., Any]) -> tuple[str, ...]:
    """Returns the names of the positional parameters without a default, if Python knows them."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except (NameError, TypeError, ValueError):
        return ()
    return tuple(
        one.name for one in parameters if one.kind in _POSITIONAL and one.default is one.empty
    )


def by_position(
    names: tuple[str, ...], arguments: tuple[Any, ...], options: dict[str, Any]
) -> tuple[Any, ...]:
    """Returns `arguments` plus the required arguments that the caller has passed by keyword.

    `names` is the result of `required_names`. The added values are removed from `options`.
    """
    for name in names[len(arguments) :]:
        if name not in options:
            break
        arguments += (options.pop(name),)
    return arguments


def accepts_calls(hook: Callable[..., Any], function: Callable[..., Any]) -> bool:
    """Returns whether a hook accepts the required arguments of a function."""
    names = required_names(function)
    try:
        inspect.signature(hook).bind_partial(function, *names)
    except (NameError, ValueError):  # Python does not know the parameters of the hook.
        return True
    except TypeError:
        return False
    return True
