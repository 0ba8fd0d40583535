"""Reversibly overrides a method or an attribute of another library's object or class."""

import functools
import inspect
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from hf_diloco.learner.uncompiled import uncompiled
from hf_diloco.libraries import private_names


class Override:
    """Patches a method so that ``target.<name>(...)`` calls ``wrapper(original, ...)`` until the patch is removed.

    Like a bound method, the patch keeps ``target`` alive, so ``Trainer(...).evaluate()`` works. Nothing else does, so
    the garbage collector still frees an unused Trainer, which disconnects its learner. The reference to
    ``wrapper.__self__`` is weak. If that object has been collected, the original method is called directly.

    Args:
        target: A module, an instance, or a class to override the method for all its instances.
        name: The name of the method.
        wrapper: A function that is called with the bound original method, followed by the arguments of the call.
    """

    def __init__(self, target: Any, name: str, wrapper: Callable[..., Any]) -> None:
        self._target = weakref.ref(target)
        self._name = name
        self._wrapper: Callable[[], Callable[..., Any] | None] = (
            weakref.WeakMethod(wrapper) if inspect.ismethod(wrapper) else lambda: wrapper
        )
        self._previous = vars(target).get(name)
        with private_names(name):
            current = getattr(target, name)
        if isinstance(target, type):

            @functools.wraps(current)
            def method(instance: Any, /, *args: Any, **kwargs: Any) -> Any:
                return self._call(_bind(current, instance), *args, **kwargs)
        else:

            def method(*args: Any, **kwargs: Any) -> Any:  # type: ignore[misc]
                original = self._previous or _bind(getattr(type(target), name), target)
                return self._call(original, *args, **kwargs)

            vars(method).update(__signature__=inspect.signature(current))
            if inspect.ismodule(target):  # so that the function can still be pickled, e.g. for a process pool
                functools.update_wrapper(method, current).__module__ = target.__name__
        self._method = weakref.ref(method)
        setattr(target, name, method)

    def remove(self) -> None:
        """Restore the original method. If it has been patched again since, only disable this wrapper."""
        self._wrapper = lambda: None
        target, method = self._target(), self._method()
        if target is not None and method is not None and vars(target).get(self._name) is method:
            delattr(target, self._name)
            if self._previous is not None:
                setattr(target, self._name, self._previous)

    def _call(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        wrapper = self._wrapper()
        with private_names():
            return wrapper(original, *args, **kwargs) if wrapper else original(*args, **kwargs)


@uncompiled
def _bind(function: Any, instance: Any) -> Any:
    """Bind a method outside the compiler, which would look it up again by its name and so call the override forever."""
    return function.__get__(instance)


class Hooks(ExitStack):
    """Overrides and other changes that are undone together, by ``close``."""

    def override(self, target: Any, name: str, wrapper: Callable[..., Any]) -> None:
        """Install an :class:`Override`."""
        self.callback(Override(target, name, wrapper).remove)


@contextmanager
def temporarily(target: Any, name: str, value: Any) -> Iterator[None]:
    """Give an attribute another value inside the block."""
    previous = getattr(target, name)
    setattr(target, name, value)
    try:
        yield
    finally:
        setattr(target, name, previous)
