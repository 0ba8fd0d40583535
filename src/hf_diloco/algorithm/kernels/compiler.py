"""Compiles Python functions on fixed-width vectors to machine code, using llvmlite.

A :class:`Kernel` traces its function once for each combination of argument types. During tracing, operations on a
:class:`Value` emit instructions instead of computing a result. Python loops and conditions are resolved at compile
time, so use the methods of :class:`Builder` for control flow at run time.

Vector widths and summation orders are explicit, and LLVM may not reorder floating-point operations, so optimization
does not change the results. A kernel compiles in tens of milliseconds, so no disk cache is needed. Kernels run without
the GIL and do not check bounds, so callers must validate array sizes.

Numba gives identical results, but has no vector types. Its merges are slower, and a machine without its cache takes
far longer to compile them. ``benchmarks/syncer/merge_rate.py --against 67ece8f`` runs an implementation with Numba.
"""

import ctypes
import functools
import itertools
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, NamedTuple, cast

import llvmlite.binding as llvm
import numpy as np
from llvmlite import ir

F32, F64 = ir.FloatType(), ir.DoubleType()
BOOL, I8, I16, I32, I64 = (ir.IntType(bits) for bits in (1, 8, 16, 32, 64))
_DTYPES = {"float32": F32, "float64": F64, "uint8": I8, "int64": I64}
_POINTER = ir.PointerType()  # opaque, because llvmlite is removing typed pointers
_compiling = threading.Lock()
_numbers = itertools.count()  # all kernels share one namespace


def _is_float(dtype: ir.Type) -> bool:
    return not isinstance(dtype, ir.IntType)


def _num_bits(dtype: ir.Type) -> int:
    return {F32: 32, F64: 64}.get(dtype) or dtype.width


def _vector(dtype: ir.Type, width: int) -> ir.Type:
    return dtype if width == 1 else ir.VectorType(dtype, width)


def _operator(for_floats: str, for_integers: str) -> Callable[[Value, Operand], Value]:
    def emit(left: Value, right: Operand) -> Value:
        instruction = getattr(left.builder, for_floats if _is_float(left.dtype) else for_integers)
        return Value(left.builder, instruction(*left.aligned(right)))

    return emit


def _comparison(symbol: str) -> Callable[[Value, Operand], Value]:
    def emit(left: Value, right: Operand) -> Value:
        compare = left.builder.fcmp_ordered if _is_float(left.dtype) else left.builder.icmp_signed
        return Value(left.builder, compare(symbol, *left.aligned(right)))

    return emit


class Value:
    """A scalar or vector in a kernel. Scalars broadcast, integers are signed, and comparisons with NaN are false."""

    def __init__(self, builder: ir.IRBuilder, raw: ir.Value) -> None:
        self.builder = builder
        self.raw = raw
        self.dtype = getattr(raw.type, "element", raw.type)
        self.width: int = getattr(raw.type, "count", 1)

    __add__ = __radd__ = _operator("fadd", "add")
    __sub__ = _operator("fsub", "sub")
    __mul__ = __rmul__ = _operator("fmul", "mul")
    __truediv__ = __floordiv__ = _operator("fdiv", "sdiv")
    __mod__ = _operator("frem", "srem")
    __and__ = _operator("", "and_")
    __or__ = _operator("", "or_")
    __xor__ = _operator("", "xor")
    __lshift__ = _operator("", "shl")
    __rshift__ = _operator("", "ashr")
    __lt__ = _comparison("<")
    __le__ = _comparison("<=")
    __gt__ = _comparison(">")
    __ge__ = _comparison(">=")
    equals = _comparison("==")

    def __bool__(self) -> bool:
        raise TypeError("a kernel's value is unknown while it compiles; use Builder.when or Value.where")

    def __getitem__(self, lanes: slice | Sequence[int]) -> Value:
        """Return a vector of the lanes at the given indices."""
        return self.shuffle(self, range(self.width)[lanes] if isinstance(lanes, slice) else lanes)

    def shuffle(self, other: Value, lanes: Sequence[int]) -> Value:
        """Select lanes from the concatenation of two vectors."""
        if len(lanes) == 1:
            return Value(self.builder, self.builder.extract_element(self.raw, I32(lanes[0])))
        mask = ir.Constant(ir.VectorType(I32, len(lanes)), [*lanes])
        return Value(self.builder, self.builder.shuffle_vector(self.raw, other.raw, mask))

    def broadcast(self, width: int) -> Value:
        """Broadcast a scalar to a vector of ``width`` lanes. A vector of that width is returned unchanged."""
        if width == self.width:
            return self
        assert self.width == 1
        first = self.builder.insert_element(ir.VectorType(self.dtype, width)(ir.Undefined), self.raw, I32(0))
        return Value(self.builder, first)[[0] * width]

    def aligned(self, *others: Operand) -> list[ir.Value]:
        """Convert this value and ``others`` to LLVM values of the same type."""
        values = [self, *(_as_value(self.builder, other, self.dtype) for other in others)]
        width = max(value.width for value in values)
        return [value.broadcast(width).raw for value in values]

    def where(self, condition: Value, otherwise: Operand) -> Value:
        """Select lanes from ``self`` where ``condition`` is true and from ``otherwise`` elsewhere."""
        chosen, other = self.broadcast(max(self.width, condition.width)).aligned(otherwise)
        return Value(self.builder, self.builder.select(condition.raw, chosen, other))

    def at_least(self, bound: Operand) -> Value:
        """Return the elementwise maximum."""
        return self.where(self > bound, bound)

    def at_most(self, bound: Operand) -> Value:
        """Return the elementwise minimum."""
        return self.where(self < bound, bound)

    def to(self, dtype: ir.Type) -> Value:
        """Cast each lane to ``dtype``. Integers are truncated when narrowed, and booleans are converted to 0 or 1."""
        widens = _num_bits(dtype) > _num_bits(self.dtype)
        name = {
            (True, True): "fpext" if widens else "fptrunc",
            (True, False): "fptosi",
            (False, True): "sitofp",
            (False, False): "zext" if self.dtype == BOOL else "sext" if widens else "trunc",
        }[_is_float(self.dtype), _is_float(dtype)]
        return Value(self.builder, getattr(self.builder, name)(self.raw, _vector(dtype, self.width)))

    def view(self, dtype: ir.Type) -> Value:
        """Reinterpret the bits, like ``Tensor.view``."""
        width = self.width * _num_bits(self.dtype) // _num_bits(dtype)
        return Value(self.builder, self.builder.bitcast(self.raw, _vector(dtype, width)))

    def round(self) -> Value:
        """Round to the nearest integer, with ties to even."""
        return self._intrinsic("rint")

    def sqrt(self) -> Value:
        """Return the square root of each lane."""
        return self._intrinsic("sqrt")

    def abs(self) -> Value:
        """Return the magnitude of each lane."""
        return self._intrinsic("fabs")

    def pair_products(self, other: Operand) -> Value:
        """Multiply 256 bits of integers, and add adjacent products in lanes of twice the size. Needs :func:`has_avx2`.

        The lanes have 16 bits, or 8 bits of which the highest is 0.
        """
        name, dtype = {I8: ("pmadd.ub.sw", I16), I16: ("pmadd.wd", I32)}[self.dtype]
        result = _vector(dtype, self.width // 2)
        return Value(self.builder, _call(self.builder, f"llvm.x86.avx2.{name}", result, self.aligned(other)))

    def multiply_add(self, factor: Operand, addend: Operand) -> Value:
        """Return ``self * factor + addend``, using a fused multiply-add if the CPU supports it."""
        return self._intrinsic("fmuladd", factor, addend)

    def fold(self, combine: Callable[[Value, Value], Value], width: int = 1) -> Value:
        """Reduce the vector to ``width`` lanes by repeatedly applying ``combine`` to its two halves."""
        half = self.width // 2
        return self if self.width <= width else combine(self[:half], self[half:]).fold(combine, width)

    def sum(self, width: int = 1) -> Value:
        """Reduce the vector to ``width`` lanes by pairwise summation."""
        return self.fold(Value.__add__, width)

    def _intrinsic(self, name: str, *others: Operand) -> Value:
        operands = self.aligned(*others)
        result = operands[0].type
        name = f"llvm.{name}.v{result.count}f{_num_bits(self.dtype)}"
        return Value(self.builder, _call(self.builder, name, result, operands))


Operand = Value | float | list[int]


def _as_value(builder: ir.IRBuilder, operand: Operand, dtype: ir.Type) -> Value:
    if isinstance(operand, Value):
        return operand
    if isinstance(operand, list):
        return Value(builder, ir.VectorType(dtype, len(operand))(operand))
    return Value(builder, dtype(float(operand) if _is_float(dtype) else operand))


def _call(builder: ir.IRBuilder, name: str, result: ir.Type, operands: Sequence[ir.Value]) -> ir.Value:
    signature = ir.FunctionType(result, [operand.type for operand in operands])
    return builder.call(builder.module.globals.get(name) or ir.Function(builder.module, signature, name), operands)


class Array(NamedTuple):
    """A typed pointer in a kernel. It need not be aligned, and indices are in elements rather than bytes."""

    builder: ir.IRBuilder
    pointer: ir.Value
    dtype: ir.Type

    def at(self, index: Value | int, dtype: ir.Type | None = None) -> Array:
        """Return a view that starts at ``index``, optionally reinterpreted as ``dtype``."""
        pointer = self.builder.gep(self.pointer, [_as_value(self.builder, index, I64).raw], source_etype=self.dtype)
        return Array(self.builder, pointer, dtype or self.dtype)

    def load(self, index: Value | int = 0, width: int = 1) -> Value:
        """Read ``width`` consecutive elements."""
        return Value(self.builder, self.builder.load(self.at(index).pointer, align=1, typ=_vector(self.dtype, width)))

    def store(self, index: Value | int, value: Value) -> None:
        """Write the lanes of a value to consecutive elements."""
        assert value.dtype == self.dtype
        self.builder.store(value.raw, self.at(index).pointer, align=1)

    def increment(self) -> Value:
        """Add 1 to the first element atomically, and return its previous value."""
        return Value(self.builder, self.builder.atomic_rmw("add", self.pointer, self.dtype(1), "monotonic"))

    def prefetch(self, index: Value | int) -> None:
        """Prefetch the cache line that contains ``index``. An out-of-bounds index is safe."""
        _call(self.builder, "llvm.prefetch.p0", ir.VoidType(), [self.at(index).pointer, I32(0), I32(2), I32(1)])


class Variable:
    """A mutable kernel variable, for values that are reassigned in a loop or branch."""

    def __init__(self, initial: Value) -> None:
        self._builder = initial.builder
        with self._builder.goto_entry_block():
            self._pointer = self._builder.alloca(initial.raw.type)
        self._type = initial.raw.type
        self.value = initial

    @property
    def value(self) -> Value:
        return Value(self._builder, self._builder.load(self._pointer, typ=self._type))

    @value.setter
    def value(self, value: Value) -> None:
        self._builder.store(value.raw, self._pointer)


class Builder:
    """Emits LLVM IR for the constants, stack allocations and control flow of one kernel."""

    def __init__(self, builder: ir.IRBuilder) -> None:
        self._builder = builder
        self._failed = Variable(self.constant(0, BOOL))

    def constant(self, value: Operand, dtype: ir.Type = I64, width: int = 1) -> Value:
        """Create a scalar constant from a number, or a vector constant from a list."""
        constant = _as_value(self._builder, value, dtype)
        return constant.broadcast(max(width, constant.width))

    def scratch(self, size: int) -> Array:
        """Reserve uninitialized fp32 memory on the stack."""
        with self._builder.goto_entry_block():
            pointer = self._builder.alloca(F32, size)
        pointer.align, pointer.type = 64, _POINTER
        return Array(self._builder, pointer, F32)

    def require(self, condition: Value) -> None:
        """Make the kernel return ``False`` if ``condition`` is false. The kernel still runs to completion."""
        self._failed.value |= condition ^ 1

    def when(self, condition: Value) -> AbstractContextManager[Any]:
        """Emit a conditional block."""
        return cast(AbstractContextManager[Any], self._builder.if_then(condition.raw))

    def either(self, condition: Value) -> AbstractContextManager[Any]:
        """Emit an if/else. The context manager yields one context manager per branch."""
        return cast(AbstractContextManager[Any], self._builder.if_else(condition.raw))

    @contextmanager
    def repeat_while(self, condition: Callable[[], Value]) -> Iterator[None]:
        """Emit a ``while`` loop around the body of the ``with`` statement."""
        test, body, end = (self._builder.append_basic_block() for _ in range(3))
        self._builder.branch(test)
        self._builder.position_at_end(test)
        self._builder.cbranch(condition().raw, body, end)
        self._builder.position_at_end(body)
        yield
        self._builder.branch(test)
        self._builder.position_at_end(end)

    def range(self, start: Value | int, stop: Value | int, step: int = 1) -> Iterator[Value]:
        """Emit a counting loop around the body of a ``for`` statement."""
        index = Variable(self.constant(start))
        with self.repeat_while(lambda: index.value < stop):
            yield index.value
            index.value += step

    def finish(self) -> None:
        """Emit the return instruction, which reports whether all :meth:`require` checks passed."""
        self._builder.ret((self._failed.value ^ 1).to(I8).raw)


class Kernel:
    """A decorator that JIT-compiles a function, which receives a :class:`Builder` followed by the caller's arguments.

    A NumPy array is passed as an :class:`Array`, an ``int`` as an int64 :class:`Value` and a ``float`` as an fp32
    value. Any other argument is a compile-time constant that selects a variant of the kernel. A call returns whether
    all :meth:`Builder.require` checks passed.
    """

    def __init__(self, function: Callable[..., object]) -> None:
        self._function = function
        self._variants: dict[tuple[Any, ...], Callable[..., bool]] = {}

    def __call__(self, *arguments: Any) -> bool:
        """Run the kernel, compiling it on the first call with these argument types."""
        kinds: list[Any] = []
        passed: list[float] = []
        for argument in arguments:
            if isinstance(argument, np.ndarray):
                kinds.append(argument.dtype.type)
                passed.append(argument.ctypes.data)
            elif isinstance(argument, int | float):
                kinds.append(int if isinstance(argument, int) else float)
                passed.append(argument)
            else:
                kinds.append(argument)
        key = tuple(kinds)
        if key not in self._variants:
            with _compiling:
                self._variants[key] = self._variants.get(key) or self._compile(key)
        return self._variants[key](*passed)

    def _compile(self, kinds: Sequence[Any]) -> Callable[..., bool]:
        passed = [kind for kind in kinds if isinstance(kind, type)]
        scalars = {int: I64, float: F32}
        types = [scalars.get(kind, _POINTER) for kind in passed]
        module = ir.Module()
        function = ir.Function(module, ir.FunctionType(I8, types), f"{self._function.__name__}_{next(_numbers)}")
        builder = ir.IRBuilder(function.append_basic_block())
        body = function.append_basic_block()
        builder.branch(body)  # the entry block holds only the variables
        builder.position_at_end(body)
        parameters = iter(
            Value(builder, raw) if kind in scalars else Array(builder, raw, _DTYPES[kind.__name__])
            for kind, raw in zip(passed, function.args, strict=True)
        )
        kernel = Builder(builder)
        self._function(kernel, *(next(parameters) if isinstance(kind, type) else kind for kind in kinds))
        kernel.finish()
        c_scalars: dict[type, Any] = {int: ctypes.c_int64, float: ctypes.c_float}
        c_types = [c_scalars.get(kind, ctypes.c_void_p) for kind in passed]
        return ctypes.CFUNCTYPE(ctypes.c_bool, *c_types)(_load(module, function.name))


def check_usable() -> None:
    """Compile and run a small kernel that uses memory and a loop, propagating any error from llvmlite."""

    @Kernel
    def copy(k: Builder, values: Array) -> None:
        scratch = k.scratch(8)
        for at in k.range(0, 8):
            scratch.store(at, values.load(at))
        values.store(0, scratch.load(0, 8).round())

    copy(np.zeros(8, np.float32))


@functools.cache
def has_avx2() -> bool:
    """Return whether this CPU has the integer instructions of AVX2."""
    return bool(llvm.get_host_cpu_features().get("avx2"))


@functools.cache
def _engine() -> tuple[llvm.TargetMachine, llvm.ExecutionEngine]:
    llvm.initialize_native_target()
    llvm.initialize_native_asmprinter()
    llvm.check_jit_execution()
    target = llvm.Target.from_triple(llvm.get_process_triple())
    machine = target.create_target_machine(llvm.get_host_cpu_name(), llvm.get_host_cpu_features().flatten(), jit=True)
    engine = llvm.create_mcjit_compiler(llvm.parse_assembly(""), machine)
    return machine, engine


def _load(module: ir.Module, name: str) -> int:
    """Compile a module and return the address of one of its functions."""
    machine, engine = _engine()
    module.triple = machine.triple
    module.data_layout = str(machine.target_data)
    parsed = llvm.parse_assembly(str(module))
    parsed.verify()
    passes = llvm.create_pass_builder(machine, llvm.create_pipeline_tuning_options(speed_level=1))
    passes.getModulePassManager().run(parsed, passes)
    engine.add_module(parsed)
    engine.finalize_object()
    return int(engine.get_function_address(name))
