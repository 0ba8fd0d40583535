"""Write the source code of Python's standard library as JSONL files, to try pre-training without a download.

python examples/make_corpus.py corpus
"""

import argparse
import json
import sysconfig
from itertools import islice
from pathlib import Path


def documents(num_lines: int):
    """Yield the standard library in pieces of `num_lines` lines, sorted by module."""
    root = Path(sysconfig.get_path("stdlib"))
    for path in sorted(root.rglob("*.py")):
        if not {"site-packages", "test", "encodings"} & set(path.relative_to(root).parts):
            lines = [line for line in path.read_text(encoding="utf-8", errors="replace").splitlines() if line.strip()]
            for first in range(0, len(lines), num_lines):
                yield "\n".join(lines[first : first + num_lines])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--num_files", type=int, default=200, help="Training files, of 100 documents each.")
    parser.add_argument("--num_lines", type=int, default=5, help="Lines per document.")
    options = parser.parse_args()

    texts = documents(options.num_lines)
    for name in ("validation/000", *(f"train/{number:03}" for number in range(options.num_files))):
        rows = [json.dumps({"text": text}) + "\n" for text in islice(texts, 100)]
        if not rows:
            parser.error("The standard library is too small for that. Lower --num_files or --num_lines.")
        path = options.directory / f"{name}.jsonl"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("".join(rows))


if __name__ == "__main__":
    main()
