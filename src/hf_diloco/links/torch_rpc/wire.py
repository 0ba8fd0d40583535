"""A pickle-free RPC codec that sends JSON and tensors, and only calls allowlisted functions.

By default, PyTorch RPC unpickles requests and runs any function that a peer asks for. :func:`install` replaces the
codec, and must be called before the agent starts because the agent caches it. The C++ layer still runs ATen operators
on request, so the listener process only forwards connections from authenticated peers.
"""

# torch does not annotate these:
# mypy: disable-error-code="attr-defined, no-untyped-call, no-any-return, assignment"

from __future__ import annotations

import json
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed.rpc as rpc
from torch.distributed.rpc import api, internal

from hf_diloco.errors import MessageError, UnsupportedError
from hf_diloco.links.torch_rpc import TESTED_TORCH

MAX_CALL_BYTES = 40 << 20  # above channel.MAX_FRAME_BYTES
MAX_POLL_ITEMS = 64  # per answer to `poll`
WINDOW = 4  # pieces of payloads in flight per direction
DISTANT_WINDOW = 2 * WINDOW  # keeps several streams busy while one recovers from a loss
_MAX_DEPTH = 32

if TYPE_CHECKING:
    Future = torch.futures.Future[Any]
else:
    Future = torch.futures.Future

_endpoints: dict[str, Callable[..., Any]] = {}  # the allowlist


def offer(name: str, function: Callable[..., Any], *, is_async: bool = False) -> None:
    """Register ``function`` as an RPC endpoint. If ``is_async`` is set, it must return a Future."""
    _endpoints[name] = rpc.functions.async_execution(function) if is_async else function


def call(to: str, name: str, *args: Any, timeout_seconds: float, is_async: bool = False) -> Future:
    """Call a remote endpoint. ``is_async`` must match how it was registered. A timeout of 0 means no limit."""
    return rpc.rpc_async(to, _Stub(name, is_async=is_async), args=args, timeout=timeout_seconds)


def exact_piece(payload: torch.Tensor, offset: int, size: int) -> torch.Tensor:
    """Return a zero-copy slice with its own storage object, since RPC copies ordinary slices before sending."""
    return torch.frombuffer(payload.numpy(), dtype=torch.uint8, count=size, offset=offset)


class _Stub:
    """Placeholder for a remote endpoint, serialized as just its name."""

    def __init__(self, name: str, *, is_async: bool) -> None:
        self.__name__ = self.__qualname__ = name
        self.endpoint = name
        if is_async:
            self._wrapped_async_rpc_function = None  # its presence marks an async endpoint for RPC

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        raise AssertionError("an endpoint of the peer is called through RPC")


class _Codec:
    def serialize(self, value: Any) -> tuple[bytes, list[torch.Tensor]]:
        tensors: list[torch.Tensor] = []
        if isinstance(value, internal.PythonUDF):
            document = {"call": value.func.endpoint, "args": [_encode(argument, tensors) for argument in value.args]}
        elif isinstance(value, internal.RemoteException):
            document = {"error": str(value.msg)[:500]}
        else:
            document = {"value": _encode(value, tensors)}
        return json.dumps(document).encode(), tensors

    def deserialize(self, data: bytes, tensors: list[torch.Tensor]) -> Any:
        try:
            if len(data) > MAX_CALL_BYTES:
                raise MessageError(f"{len(data)} bytes in one call")
            document = json.loads(bytes(data))
            if "call" in document:
                function = _endpoints.get(document["call"])
                if function is None:
                    raise MessageError("no such endpoint")
                return internal.PythonUDF(function, tuple(_decode(document["args"], tensors)), {})
            if "error" in document:
                return internal.RemoteException(str(document["error"]), RemoteError)
            return _decode(document["value"], tensors)
        except Exception as error:
            # RPC reports a decoding failure this way. Raising here would abort the process.
            return AttributeError(f"refused: {type(error).__name__}: {str(error)[:100]}")


class RemoteError(Exception):
    """Raised when a remote endpoint fails with an exception."""


def _encode(value: Any, tensors: list[torch.Tensor], depth: int = 0) -> Any:
    if depth > _MAX_DEPTH:
        raise MessageError("nested too deeply")
    if isinstance(value, torch.Tensor):
        tensors.append(value)
        return {"$tensor": len(tensors) - 1}
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, list | tuple):
        return [_encode(item, tensors, depth + 1) for item in value]
    if isinstance(value, dict):
        return {str(key): _encode(item, tensors, depth + 1) for key, item in value.items()}
    raise MessageError(f"cannot send a {type(value).__name__}")


def _decode(value: Any, tensors: list[torch.Tensor], depth: int = 0) -> Any:
    if depth > _MAX_DEPTH:
        raise MessageError("nested too deeply")
    if isinstance(value, dict):
        if "$tensor" in value:
            return tensors[value["$tensor"]]
        return {key: _decode(item, tensors, depth + 1) for key, item in value.items()}
    if isinstance(value, list):
        return [_decode(item, tensors, depth + 1) for item in value]
    return value


def _run_function(call: Any) -> Any:
    try:
        if type(call) is not internal.PythonUDF or call.func not in _endpoints.values():
            raise MessageError(str(call)[:200] if isinstance(call, Exception) else "not a call")
        return call.func(*call.args)
    except Exception as error:
        return internal.RemoteException(f"{type(error).__name__}: {str(error)[:200]}", RemoteError)


def _handle_exception(result: Any) -> None:
    if isinstance(result, internal.RemoteException):
        raise RemoteError(result.msg)
    if isinstance(result, AttributeError):
        raise RemoteError(str(result))


_REPLACED = ("serialize", "deserialize", "_run_function", "_handle_exception", "_internal_rpc_pickler")


def install() -> None:
    """Replace the RPC codec before the agent starts. Raises `UnsupportedError` on incompatible PyTorch versions."""
    missing = [name for name in _REPLACED if not hasattr(internal, name)]
    missing += [name for name in ("_default_pickler", "_internal_rpc_pickler") if not hasattr(api, name)]
    if missing:
        raise UnsupportedError(
            f"torch {torch.__version__} has no {missing[0]!r} in torch.distributed.rpc, where hf-diloco replaces its "
            f"pickle codec. Install a tested torch version ({TESTED_TORCH})."
        )
    codec = _Codec()
    internal._internal_rpc_pickler = api._internal_rpc_pickler = api._default_pickler = codec
    internal.serialize = codec.serialize
    internal.deserialize = codec.deserialize
    internal._run_function = _run_function
    internal._handle_exception = _handle_exception
