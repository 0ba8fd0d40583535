"""Keeps our hooks out of a model that a script copies or pickles, so that it loads as it does after plain training."""

import weakref
from collections import OrderedDict
from typing import Any

from torch.utils.hooks import RemovableHandle


class _Reducer:
    """Describes one of a module's dictionaries of hooks to ``pickle`` and ``copy``, without some of its entries."""

    def __init__(self, hooks: OrderedDict[int, Any]) -> None:
        self.omitted_ids: set[int] = set()
        self._hooks = weakref.proxy(hooks)

    def __call__(self, protocol: int) -> tuple[Any, ...]:
        items = [(key, value) for key, value in self._hooks.items() if key not in self.omitted_ids]
        return OrderedDict, (), None, None, iter(items)


def uncopied(handle: RemovableHandle) -> RemovableHandle:
    """Leave a hook that was just registered out of all copies of its module, and return its handle."""
    for reference in (handle.hooks_dict_ref, *handle.extra_dict_ref):
        hooks: Any = reference()
        # The dictionary cannot be replaced with a subclass, because the handles of the script's hooks refer to it.
        vars(hooks).setdefault("__reduce_ex__", _Reducer(hooks)).omitted_ids.add(handle.id)
    return handle
