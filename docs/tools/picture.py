"""Make the README's picture, docs/run.png and docs/run-dark.png: `python docs/tools/picture.py runs/picture`.

The script runs a chaos test in that directory, unless one is already there, and takes a screenshot of the timeline in
its report. It needs Chromium, the Inter font, and root or unprivileged user namespaces. Run it on idle cores, because
restarts take much longer on busy ones.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

DOCS = Path(__file__).parents[1]
CLI = [sys.executable, "-m", "hf_diloco.cli.main"]
# This seed schedules each of the four faults once, and leaves time to recover between them.
CHAOS = "--kinds kill:learner,kill:syncer,kill:everything,cut --seed 15391 --minutes 5 --every-seconds 70 --no-compare"
WIDTH, HEIGHT = 1000, 700  # of the timeline and its margin, in CSS pixels
# Plotly measures its labels in an <svg> element of the body, which must not be hidden.
ONLY_TIMELINE = """<style>
body { max-width: none; padding: 0 12px; background: var(--paper); overflow: hidden; }
body > :not(svg), body > section > p { display: none !important; }
body > section:first-of-type { display: block !important; border: 0; padding: 0; }
</style></head>"""
COLOR_SCHEMES = {"run.png": 1, "run-dark.png": 0}  # values of Chromium's preferredColorScheme


def take_screenshot(page: Path, target: Path, color_scheme: int) -> None:
    """Render a local page with Chromium, which is given no access to the network."""
    options = [
        "--headless",
        "--disable-background-networking",
        "--host-resolver-rules=MAP * ~NOTFOUND",
        f"--user-data-dir={page.with_name('profile')}",
        f"--blink-settings=preferredColorScheme={color_scheme}",
        f"--window-size={WIDTH},{HEIGHT}",
        "--force-device-scale-factor=2",
        "--virtual-time-budget=10000",
        f"--screenshot={target}",
    ]
    if os.geteuid() == 0:
        options.append("--no-sandbox")  # Chromium does not start as root without it
    subprocess.run(["chromium", *options, page.as_uri()], check=True, capture_output=True)


def main() -> None:
    """Run the chaos test if necessary, and write both pictures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run_dir", type=Path)
    run_dir = parser.parse_args().run_dir
    if not (run_dir / "report.json").exists():
        subprocess.run([*CLI, "chaos", "--run-dir", run_dir, *CHAOS.split()], check=True)
    with tempfile.TemporaryDirectory() as directory:
        page = Path(directory, "report.html")
        subprocess.run([*CLI, "report", run_dir / "storm", "--out", page], check=True, stdout=subprocess.DEVNULL)
        page.write_text(page.read_text(encoding="utf-8").replace("</head>", ONLY_TIMELINE, 1), encoding="utf-8")
        for name, color_scheme in COLOR_SCHEMES.items():
            take_screenshot(page, DOCS / name, color_scheme)


if __name__ == "__main__":
    main()
