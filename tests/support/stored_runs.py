"""Helpers for loading the runs in ``releases/``, which were created by earlier releases."""

import tarfile
from pathlib import Path

FIXTURES = Path(__file__).parents[1] / "releases"
RELEASES = (
    "b697e99",
    "2546aff",
    "58eaa23",
    "e0bdd8e",
    "aed0e0f",
    "b0a7560",
    "ec4ff43",
    "d3ee530",
    "9e787fb",
    "c479295",
    "d243d5c",
    "ea3e16b",
    "28f61b4",
    "e31f70a",
    "15607a8",
    "a60f3a6",
)
ALL_RUNS = [
    (release, path.name.removesuffix(".tar.gz"))
    for release in RELEASES
    for path in sorted((FIXTURES / release).glob("*.tar.gz"))
    if path.name != "mirror.tar.gz"
]
KILLED_RUNS = [(release, kind) for release, kind in ALL_RUNS if kind.endswith("killed")]
RUNS = [run for run in ALL_RUNS if run not in KILLED_RUNS]  # finished, or stopped in good order


def training_script(release: str, kind: str = "finished") -> Path:
    """Return the training script that created a stored run of a release."""
    name = {"stream": "train_stream.py", "steps": "train_steps.py"}.get(kind.partition("-")[0], "train.py")
    for earlier in reversed(RELEASES[: RELEASES.index(release) + 1]):
        if (FIXTURES / earlier / name).exists():
            return FIXTURES / earlier / name
    return FIXTURES / name


def unpack(release: str, kind: str, directory: Path) -> Path:
    """Unpack a run of a release, and return its run directory."""
    with tarfile.open(FIXTURES / release / f"{kind}.tar.gz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(directory)
    return directory / "run"


def contents(directory: Path) -> dict[Path, bytes]:
    """Return the contents of all files in a directory tree, keyed by relative path."""
    return {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*") if path.is_file()}
