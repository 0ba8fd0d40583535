"""Tests for package layering, the dependencies of the core package, and lightweight imports."""

import ast
import collections
import functools
import graphlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

import hf_diloco

pytestmark = pytest.mark.fast

SOURCE = Path(hf_diloco.__file__).parent

# From bottom to top. Packages in one layer never import each other.
LAYERS = (
    ("errors", "timebase"),
    ("cgroups", "core", "libraries", "limits", "systems"),
    ("algorithm",),
    ("protocol",),
    ("config", "processes"),
    ("links", "data"),
    ("storage",),
    ("learner", "syncer"),
    ("integrations",),
    ("launcher", "tools"),
    ("cli",),
)
MAX_FILES_PER_FOLDER = 25
MAY_IMPORT = {
    package: {below for lower in LAYERS[:height] for below in lower}
    for height, layer in enumerate(LAYERS)
    for package in layer
}
IMPURE = ("time", "threading", "os", "logging", "torch.distributed", "socket", "subprocess", "asyncio", "random")
MODULES = sorted(SOURCE.rglob("*.py"))
PURE_PACKAGES = ("core", "algorithm", "protocol", "storage.catalog", "data.leases")
KERNELS = SOURCE / "algorithm" / "kernels"  # they compile code and run it in threads
PURE_MODULES = [
    path
    for name in PURE_PACKAGES
    for path in sorted((SOURCE / name.replace(".", "/")).rglob("*.py"))
    if path.parent != KERNELS
]


@functools.cache
def imported_names(path: Path) -> set[str]:
    """Return the qualified names imported by a module, including function-level and type-checking imports."""
    names: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            names |= {f"{node.module}.{alias.name}" for alias in node.names}
    return names


def part_of(path: Path) -> str:
    return path.relative_to(SOURCE).parts[0].removesuffix(".py")


@pytest.mark.parametrize("path", MODULES, ids=lambda path: str(path.relative_to(SOURCE)))
def test_packages_import_only_lower_layers(path):
    part = part_of(path)
    if part == "__init__":
        return  # it lists the modules of the public names
    assert part in MAY_IMPORT, f"{part} has no place in the order of the tree"
    # Only the version may be imported from the top-level package.
    ours = {name.split(".")[1] for name in imported_names(path) if name.startswith("hf_diloco.")} - {"__version__"}
    assert ours <= MAY_IMPORT[part] | {part}


def test_imported_libraries_are_declared():
    project = (Path(__file__).parents[2] / "pyproject.toml").read_text()
    for_users = project[project.index("\ndependencies = ") : project.index("\ndev = ")]
    declared = {name.replace("-", "_") for name in re.findall(r'"([\w-]+)>=', for_users)}
    imported = {name.partition(".")[0] for path in MODULES for name in imported_names(path)}
    libraries = imported - sys.stdlib_module_names - {"hf_diloco"}
    distributions = {"pyyaml" if name == "yaml" else name for name in libraries}
    assert distributions - declared == {"deepspeed", "mlflow", "peft"}, "these are imported only if the job uses them"


def test_examples_import_only_public_names():
    imported = {
        name for path in (Path(__file__).parents[2] / "examples").rglob("*.py") for name in imported_names(path)
    }
    ours = {name.removeprefix("hf_diloco.") for name in imported if name.startswith("hf_diloco.")}
    public = {*hf_diloco.__all__, "errors", "storage.events", "storage.tape"}  # see docs/api.md
    assert "DiLoCoCallback" in ours
    assert [name for name in ours - public if name.rpartition(".")[0] not in public] == []


def module_name(path: Path) -> str:
    return ".".join(path.relative_to(SOURCE.parent).with_suffix("").parts).removesuffix(".__init__")


def test_no_import_cycles():
    """Imports inside functions are included. The top-level package is skipped because it only re-exports names."""
    paths = {module_name(path): path for path in MODULES if path != SOURCE / "__init__.py"}
    graph = {
        module: {name if name in paths else name.rpartition(".")[0] for name in imported_names(path)} & paths.keys()
        for module, path in paths.items()
    }
    assert "hf_diloco.protocol.messages" in graph["hf_diloco.protocol.syncer.rounds"]
    graphlib.TopologicalSorter(graph).prepare()  # raises CycleError with the modules of a cycle


@pytest.mark.parametrize("path", PURE_MODULES, ids=lambda path: str(path.relative_to(SOURCE)))
def test_state_machines_import_no_io_time_or_random_modules(path):
    impure = {name for name in imported_names(path) for no in IMPURE if name == no or name.startswith(no + ".")}
    assert not impure
    ours = {name.removeprefix("hf_diloco.") for name in imported_names(path) if name.startswith("hf_diloco.")}
    allowed = tuple(f"{package}." for package in (*PURE_PACKAGES, "errors"))
    assert not {name for name in ours if not name.startswith(allowed) or name.startswith("algorithm.kernels.")}


def test_no_folder_has_too_many_files():
    paths = [*MODULES, *Path(__file__).parents[1].rglob("*.py")]
    counts = collections.Counter(path.parent for path in paths)
    assert [folder for folder, count in counts.items() if count > MAX_FILES_PER_FOLDER] == []


def test_timeouts_do_not_use_the_wall_clock():
    """The wall clock can jump, so it is only used for timestamps, ages and outages, and by `doctor`."""
    found = {str(path.relative_to(SOURCE)) for path in MODULES if "time.time()" in path.read_text(encoding="utf-8")}
    assert found == {
        "tools/chaos/injector.py",
        "cli/commands/doctor.py",
        "syncer/monitoring/status.py",
        "processes/silence.py",
        "storage/status_file.py",
        "storage/tape.py",
        "storage/mirror/background.py",
        "storage/mirror/ownership.py",
        "storage/mirror/upload.py",
        "syncer/status/run_clock.py",
        "syncer/service.py",
    }


def loaded_by(code: str) -> set[str]:
    script = f"{code}\nimport sys; print(*sys.modules)"
    return set(
        subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout.split()
    )


@pytest.mark.parametrize(
    "code", ["import hf_diloco", "import hf_diloco.config", "import hf_diloco.cli.app as m; m.make_app()"]
)
def test_lightweight_modules_do_not_import_torch_or_transformers(code):
    assert not loaded_by(code) & {"torch", "transformers", "accelerate", "datasets", "numpy", "wrapt"}


def test_report_counts_tokens_without_importing_torch():
    assert "torch" not in loaded_by("import hf_diloco.tools.report.timeline")


def test_guard_module_does_not_import_heavy_dependencies():
    assert not loaded_by("import hf_diloco.processes.guard") & {"torch", "typer", "rich"}


def test_dunder_all_matches_public_names():
    assert set(hf_diloco.__all__) == {*hf_diloco._HOMES, "__version__"}
    for name in hf_diloco.__all__:
        assert getattr(hf_diloco, name) is not None
    with pytest.raises(AttributeError, match="no_such_name"):
        hf_diloco.no_such_name  # noqa: B018
