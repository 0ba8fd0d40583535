"""Deprecated import path. Use `hf_diloco.Run`."""

from hf_diloco.launcher.local import LocalRun
from hf_diloco.launcher.supervisor import new_run_dir
from hf_diloco.monitoring.formatting import shorter

__all__ = ["LocalRun", "new_run_dir", "shorter"]
