"""Access to the runs in ``releases/``, which earlier releases wrote."""

import tarfile
from pathlib import Path

FIXTURES = Path(__file__).with_name("releases")
RELEASES = ("b697e99", "2546aff")


def unpack(release: str, kind: str, directory: Path) -> Path:
    """Unpack the finished or the interrupted run of a release, and return its run directory."""
    with tarfile.open(FIXTURES / release / f"{kind}.tar.gz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(directory)
    return directory / "run"


def contents(directory: Path) -> dict[Path, bytes]:
    """Return all files below a directory by relative path."""
    return {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*") if path.is_file()}
