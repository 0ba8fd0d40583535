"""Entry point and error reporting for the ``hf-diloco`` command."""

import errno
import os
import sys

from hf_diloco.errors import ConfigError, DiLoCoError


def main() -> None:
    """Run the command given in ``sys.argv``."""
    try:
        match sys.argv[1:]:
            # `status` is polled often, and importing typer would take longer than the command itself.
            case ["status", run, *json] if not run.startswith("-") and json in ([], ["--json"]):
                from hf_diloco.syncer.monitoring.status import show_status

                show_status(run, as_json=bool(json))
            case argv:
                from hf_diloco.cli.app import COMMANDS, make_app

                make_app(*(name for name in argv[:1] if name in COMMANDS))()
    except DiLoCoError as error:
        from rich.console import Console

        console = Console(stderr=True, markup=False, emoji=False, highlight=False, soft_wrap=True)
        console.print(f"Error: {error}", style="bold red")
        sys.exit(2 if isinstance(error, ConfigError) else 1)
    except BrokenPipeError:  # the reader has exited, as with `| head`; discard the remaining output
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(1)
    except OSError as error:
        if error.errno != errno.ENAMETOOLONG:
            raise
        print(f"Error: The path {error.filename!s:.100}... is too long for the file system.", file=sys.stderr)
        sys.exit(2)


if __name__ == "__main__":
    main()
