"""Opens the files of a stream directly, with the credentials and retries of its ``datasets`` builder."""

import sys
from typing import IO, Any

import datasets


def builder_of(reader: Any) -> Any:
    """Return the builder behind the first stage of a stream, or None if it has none, as with ``from_generator``."""
    function = getattr(reader, "generate_tables_fn", None) or getattr(reader, "generate_examples_fn", None)
    builder = getattr(function, "__self__", None)
    is_builder = isinstance(builder, datasets.DatasetBuilder) and builder.name != "generator"
    return builder if is_builder else None


def open_binary(builder: Any, path: str) -> IO[bytes]:
    """Open a local or remote file. ``datasets`` gives the module of each builder an ``open`` that reaches both."""
    modules = (vars(sys.modules[kind.__module__]) for kind in type(builder).__mro__)
    file: IO[bytes] = next((names["open"] for names in modules if "open" in names), open)(path, "rb")
    return file


def is_reachable(reader: Any) -> bool:
    """Return False if the store refuses the file that ``reader`` reads, whatever exception its client uses for that.

    This reads one byte without decompressing or parsing it, so the content of the file cannot cause an error.
    """
    builder = builder_of(reader)
    values = (value[0] for value in reader.kwargs.values() if isinstance(value, list) and value)
    path = next((value for value in values if isinstance(value, str)), "").rpartition("::")[2]
    if builder is None or "://" not in path:  # the errors of a local disk have an errno
        return True
    try:
        with open_binary(builder, path) as file:
            file.read(1)
    except Exception:
        return False
    return True
