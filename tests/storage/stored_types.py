"""Describes the types of the records in a run directory.

To pin those of a release: PYTHONPATH=CHECKOUT/src python stored_types.py > released_types/COMMIT.json
"""

import dataclasses
import json
import typing

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.shard_messages import FragmentInfo
from hf_diloco.storage import events
from hf_diloco.storage.run_format import RUN_FORMAT
from hf_diloco.storage.saved_run import Facts
from hf_diloco.storage.stored_hello import StoredHello
from hf_diloco.syncer.status.accounting import Account


def describe(kind, found):
    """Return the name of a type, and add the fields of every record type in it to ``found``."""
    if arguments := typing.get_args(kind):
        origin = getattr(typing.get_origin(kind), "__name__", "Union").replace("UnionType", "Union")
        return f"{origin}[{', '.join(describe(argument, found) for argument in arguments)}]"
    if dataclasses.is_dataclass(kind) or hasattr(kind, "_fields") or hasattr(kind, "__struct_fields__"):
        hints = typing.get_type_hints(kind)
        found[kind] = "; ".join(f"{name}: {describe(hint, found)}" for name, hint in hints.items())
    return getattr(kind, "__name__", repr(kind))


def stored_kinds():
    """Return the fields of every stored record type, by its class."""
    found = {}
    for kind in (Facts, Account, FragmentInfo, StoredHello, SyncerConfig, *events.KINDS.values()):
        describe(kind, found)
    return found


def stored_types():
    """Return the run format and the fields of every stored record type, by its name."""
    by_name = {kind.__name__: fields for kind, fields in stored_kinds().items()}
    return {"format": RUN_FORMAT, "types": dict(sorted(by_name.items()))}


if __name__ == "__main__":
    print(json.dumps(stored_types(), indent=1))
