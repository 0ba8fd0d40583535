"""Prints the public interface of hf-diloco as JSON. Run it with a release installed to create ``interface.json``."""

import dataclasses
import importlib
import inspect
import json
import pkgutil
import re
from pathlib import Path

import typer.main

import hf_diloco

# Lower-level names that a release exported, documented or used in its examples.
LOW_LEVEL = (
    "config:SyncerConfig",
    "config:config_from_dict",
    "core.codec:decode",
    "core.codec:digest",
    "core.codec:encode",
    "core.fragments:FragmentLayout.build",
    "core.fragments:first_difference",
    "core.merge:radial_directional_average",
    "core.rounds:grace_seconds",
    "learner.data:shard_dataset",
    "links.rpc:RpcLearnerLink.__init__",
    "links.rpc:RpcSyncerLinks.__init__",
    "syncer.disk.tape:read_tape",
    "syncer.run_directory:RunDirectory",
    "syncer.saved_run:latest_run",
    "syncer.service:Syncer.__init__",
    "syncer.service:Syncer.run",
    "syncer.tape:read_tape",
)


def commands():
    """Return the options of each command, marked with `=` if they take a value and `!` if they are required."""
    main = importlib.import_module("hf_diloco.cli.main")
    app = main.app if hasattr(main, "app") else importlib.import_module("hf_diloco.cli.app").make_app()
    found = {}
    for name, command in typer.main.get_command(app).commands.items():
        arguments = [one for one in command.params if one.param_type_name == "argument"]
        found[name] = [f"ARG{number}" + "!" * one.required for number, one in enumerate(arguments)]
        for one in command.params:
            if one not in arguments:
                suffix = "=" * (not one.is_flag) + "!" * one.required
                found[name] += [flag + suffix for flag in (*one.opts, *one.secondary_opts)]
    return found


def parameters(function):
    """Return the parameter names, marked with `*` if they are keyword-only and `!` if they are required."""
    return [
        "*" * (one.kind is one.KEYWORD_ONLY) + one.name + "!" * (one.default is one.empty)
        for one in inspect.signature(function).parameters.values()
        if one.kind not in (one.VAR_KEYWORD, one.VAR_POSITIONAL)
    ]


def _signatures():
    found = {}
    for name in (*(f"hf_diloco:{name}" for name in hf_diloco.__all__), *(f"hf_diloco.{name}" for name in LOW_LEVEL)):
        try:
            value = pkgutil.resolve_name(name)
        except (ImportError, AttributeError):
            continue  # not part of this release
        members = [key for key in vars(value) if not key.startswith(("_", "on_"))] if inspect.isclass(value) else []
        for path, one in [(name, value), *((f"{name}.{key}", getattr(value, key)) for key in members)]:
            if isinstance(one, property) or one is hf_diloco.DiLoCoError:
                found[path] = None
            elif callable(one):
                found[path] = " ".join(parameters(one))
    return found


def variables(source):
    fields = {f"HF_DILOCO_{field.name.upper()}" for field in dataclasses.fields(hf_diloco.DiLoCoPlugin)}
    return fields | set(re.findall(r'"(HF_DILOCO_\w+)"', source))


def definitions(package):
    """Return the functions and classes of each module that have no leading underscore."""
    found = {}
    for path in sorted(package.rglob("*.py")):
        module = ".".join(path.relative_to(package).with_suffix("").parts).removesuffix(".__init__")
        if names := re.findall(r"(?m)^(?:async def|def|class) ([a-zA-Z]\w*)", path.read_text()):
            found[module] = " ".join(names)
    return found


if __name__ == "__main__":
    package = Path(hf_diloco.__file__).parent
    source = "".join(path.read_text() for path in package.rglob("*.py"))
    faults = importlib.import_module("hf_diloco.chaos.faults")
    interface = {
        "commands": {name: " ".join(options) for name, options in commands().items()},
        "signatures": _signatures(),
        "faults": " ".join(map(":".join, getattr(faults, "ALL", None) or faults.KINDS)),
        "trainer_metrics": sorted(set(re.findall(r'"(diloco/\w+)"', source))),
        "variables": sorted(variables(source)),
        "modules": " ".join(sorted(module.name for module in pkgutil.walk_packages([str(package)], "hf_diloco."))),
        "definitions": definitions(package),
    }
    print(json.dumps(interface, indent=2))
