"""Knows the versions of other libraries, and explains errors that arise when one lacks a private name that we use."""

import contextlib
import inspect
import sys
from collections.abc import Iterator
from types import ModuleType

from hf_diloco.errors import UnsupportedError

TESTED_VERSIONS = {  # as in constraints.txt
    "accelerate": "1.16.0",
    "datasets": "5.3.0",
    "deepspeed": "0.20.4",
    "peft": "0.22.0",
    "torch": "2.16.0",
    "transformers": "5.27.1",
}

# Errors about other names are left alone, because they may come from the user's code.
_ATTRIBUTES = {
    "accelerate": (
        "_custom_objects", "_dataloaders", "_drop_last", "_goes_first", "_models", "_optimizers", "_schedulers",
        "ddp_handler",
    ),
    "datasets": (
        "_distributed", "_ex_iterable", "_init_state_dict", "_starting_state_dict", "_state_dict", "ex_iterable",
        "ex_iterables", "generate_examples_fn", "generate_tables_fn", "kwargs", "probabilities", "stopping_strategy",
    ),
    "torch": (
        "_device_types", "_get_backend", "_non_persistent_buffers_set", "_parameters", "_schedulers",
        "_set_worker_signal_handlers",
    ),
    "transformers": ("_save_checkpoint",),
}  # fmt: skip
_MODULES = ("datasets.iterable_dataset", "torch.nn.modules.batchnorm", "torch.utils.data._utils")
_OTHER_LIBRARIES = ("bitsandbytes", "diffusers", "numpy", "sentence_transformers", "tokenizers", "trl")


def loaded_versions() -> dict[str, str]:
    """Return the versions of the imported libraries that shape a model or its data, without suffixes such as +cpu."""
    names = sorted({*TESTED_VERSIONS, *_OTHER_LIBRARIES})
    versions = {name: getattr(sys.modules.get(name), "__version__", None) for name in names}
    return {name: str(version).partition("+")[0] for name, version in versions.items() if version}


@contextlib.contextmanager
def private_names(*patched: str) -> Iterator[None]:
    """Raise ``UnsupportedError`` if the block misses a private name of a library, or one of the names ``patched``."""
    try:
        yield
    except ImportError as error:
        if error.name is not None and error.name.startswith(_MODULES):
            raise _unsupported(error.name.partition(".")[0], error) from error
        raise
    except AttributeError as error:
        for library in _libraries_of(error.obj):
            if error.name in (*patched, *_ATTRIBUTES.get(library, ())):
                raise _unsupported(library, error) from error
        raise


def check_call(owner: type, name: str, *args: object, **kwargs: object) -> None:
    """Raise ``UnsupportedError`` now if a later call of a library's method would fail because of its signature."""
    with private_names(name):
        signature = inspect.signature(getattr(owner, name))
    try:
        signature.bind(None, *args, **kwargs)
    except TypeError as error:
        problem = f"has changed the arguments of {owner.__name__}.{name}"
        raise _unsupported(_libraries_of(owner)[0], error, problem) from error


def _libraries_of(owner: object) -> list[str]:
    """Return the tested libraries that define a module, or the classes of an object."""
    if isinstance(owner, ModuleType):
        modules = [owner.__name__]
    else:
        modules = [base.__module__ for base in (owner if isinstance(owner, type) else type(owner)).__mro__]
    return [library for module in modules if (library := module.partition(".")[0]) in TESTED_VERSIONS]


def _unsupported(library: str, error: Exception, problem: str = "lacks a name that hf-diloco uses") -> UnsupportedError:
    from importlib.metadata import version  # too slow for `import hf_diloco`

    tested = TESTED_VERSIONS[library]
    return UnsupportedError(
        f"{library} {version(library)} {problem}: {error}. hf-diloco is tested with {library} "
        f"{tested}. Run `pip install {library}=={tested}`, or upgrade hf-diloco."
    )
