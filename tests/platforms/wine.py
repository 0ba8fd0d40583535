"""Installs the Windows builds of Python and of the dependencies, and runs them under Wine."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[2]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "hf-diloco-tools" / "windows"
# Under Wine, Python does not accept the log file as a standard stream, so it gets pipes.
PYTHON = ["bash", "-c", 'exec wine "$@" < <(:) > >(cat) 2>&1', "wine", CACHE / "python" / "python.exe"]
VERSION = "3.14"
ENVIRONMENT = {
    "WINEPREFIX": str(CACHE / "prefix"),
    "WINEDEBUG": "-all",
    "WINEPATH": f"Z:{CACHE}/python;Z:{CACHE}/python/Library/bin",
    "WINEDLLOVERRIDES": "mscoree,mshtml,winedbg.exe=;ucrtbase=n,b",  # NumPy needs Microsoft's C library
    "KMP_AFFINITY": "disabled",  # Wine lacks a call with which OpenMP lists the cores
    "PYTHONPATH": f"Z:{ROOT}/src",
}
# Wheels that are built with Rust need this library, which Wine 8 lacks.
BUILD_FORWARDER = """
printf 'LIBRARY bcryptprimitives.dll\\nEXPORTS\\nProcessPrng = advapi32.SystemFunction036\\n' > exports.def
echo ret | as -o empty.o
objcopy -O pe-x86-64 empty.o empty.obj
ld -m i386pep --shared -e 0 -o "$0" empty.obj exports.def
"""


def install() -> None:
    """Create or update the cached environment, which takes about 2 GB."""
    python = CACHE / "python"
    if not (python / "python.exe").exists():
        channel = ["--override-channels", "-c", "conda-forge", "--platform", "win-64"]
        subprocess.run(["micromamba", "create", "-qy", "-p", python, *channel, f"python={VERSION}"], check=True)
    command = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--target", python / "Lib" / "site-packages"]
    command += ["--python-platform", "x86_64-pc-windows-msvc", "--python-version", VERSION]
    subprocess.run([*command, "-c", "constraints.txt", "-r", "pyproject.toml"], cwd=ROOT, check=True)
    if not (CACHE / "prefix").exists():
        subprocess.run(["wine", "winecfg", "-v", "win10"], env=os.environ | ENVIRONMENT, check=True)
        stop()
    library = CACHE / "prefix/drive_c/windows/system32/bcryptprimitives.dll"
    if not library.exists():
        with tempfile.TemporaryDirectory() as directory:
            subprocess.run(["sh", "-ec", BUILD_FORWARDER, library], cwd=directory, check=True)


def stop() -> None:
    """End the processes of this Wine environment."""
    for option in ("--kill", "--wait"):
        subprocess.run(["wineserver", option], env=os.environ | ENVIRONMENT, check=False)
