"""Deprecated import paths of the modules that moved to `hf_diloco.launcher` and `hf_diloco.monitoring`."""

import importlib
import sys

_MOVED = {
    "launchers": "launcher.commands",
    "local_run": "cli.local_run",
    "metrics": "monitoring.metrics",
    "notices": "monitoring.notices",
    "run_status": "monitoring.status",
    "settings": "cli.options",
    "table": "monitoring.display",
    "words": "monitoring.formatting",
}
for _old, _new in _MOVED.items():
    globals()[_old] = sys.modules[f"{__name__}.{_old}"] = importlib.import_module(f"hf_diloco.{_new}")
