"""Acts on the bad data that the ledger finds: skips it, tells the user, and stops the run if there is too much.

`quarantine.jsonl` has one line for each skipped batch, each unreadable file, and each of the first 1,000 files with bad
rows. A line has these keys:

- `kind`: `row`, `file` or `batch`.
- `file`, `offset`: The file, and the number of examples that it yielded before the first error. With shuffling,
  batching or packing, `offset` differs from the bad row's index in the file.
- `num_rows`: The number of bad rows in the file so far.
- `examples`: The examples in a skipped batch. For instance, `index 4711` means `dataset[4711]`.
- `is_confirmed`: Present and `false` for a file that has failed only once, and will be tried again.
- `error`, `learner_ids`: The error, and the learners that met it.
- `dataset`: The dataset's fingerprint, as in `hf-diloco status --json`.
"""

import json
import logging
from collections.abc import Iterator
from pathlib import Path

from hf_diloco.data.leases.ledger import DataLedger
from hf_diloco.data.leases.quarantine import Quarantine, Skipped
from hf_diloco.data.leases.skip_limits import exceeded_limit, forgive_rows
from hf_diloco.data.leases.skipping import is_skipped
from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.data_records import FILE_SIZE, RowCount
from hf_diloco.storage import events
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.tape import Tape

logger = logging.getLogger(__name__)

_QUARANTINE_FILE = "quarantine.jsonl"


class BadData:
    """Applies the limits on bad data, and keeps the list of it in the run directory.

    Attributes:
        stop_reason: Why learners are refused until the syncer restarts, if a limit was exceeded.
    """

    def __init__(self, run_spec: RunSpec, links: SyncerLinks, tape: Tape, directory: Path | None) -> None:
        self.stop_reason: str | None = None
        self._run_spec = run_spec
        self._links = links
        self._tape = tape
        self._directory = directory
        self._num_bad_rows: dict[str, int] = {}  # by dataset, at the latest report
        self._latest_bad_rows: dict[str, str] = {}  # by dataset, if this syncer has seen one
        self._warned: set[tuple[str, tuple[str, ...]]] = set()  # topics and files; after reshard(), a file has parts
        self._listed: list[tuple[int, ...]] | None = None  # the sizes of the quarantines when the list was written

    def on_restored(self, ledger: DataLedger) -> None:
        """Continue from the state of a stored run."""
        for name, data in ledger.state.datasets.items():
            forgive_rows(self._run_spec.config, data)
            self._num_bad_rows[name] = data.quarantine.rows.num_bad
        self._listed = None
        self.write_list(ledger)

    def on_report(self, ledger: DataLedger, learner_id: int, report: ms.DataReport) -> None:
        """Act on the bad data in a report that the ledger has recorded."""
        dataset = ledger.state.readers[learner_id].dataset
        if bad_rows := [count for step in report.steps for count in step.rows if count.num_bad]:
            self._note_rows(ledger, learner_id, dataset, bad_rows[-1])
        # Even a report of good rows may complete the first pass, after which no share of bad ones is tolerated.
        row = self._latest_bad_rows.get(dataset)
        if row and (limit := exceeded_limit(self._run_spec.config, ledger.state, dataset)):
            self._stop(ledger, limit, row, (learner_id,))
        self.skip_confirmed(ledger)
        for fault in report.faults if isinstance(report, ms.DataRequest) else ():
            is_suspect = fault.is_shard and fault.spans and not is_skipped(ledger.state.datasets[dataset], fault)
            if is_suspect and self.stop_reason is None and self._is_news("suspect", fault.names):
                text = f"Learner {learner_id} cannot read {', '.join(fault.names)}: {fault.error}"
                self._tape.warn(text, [learner_id])

    def skip_confirmed(self, ledger: DataLedger) -> None:
        """Skip the batches and files that were found to be bad, or stop the learners if that is too much."""
        while ledger.blame.confirmed:
            item = ledger.blame.confirmed.pop(0)
            if is_skipped(ledger.state.datasets[item.dataset], item.fault):
                continue
            if limit := exceeded_limit(self._run_spec.config, ledger.state, item.dataset, item):
                self._stop(ledger, limit, str(item), item.learner_ids)
                continue
            ledger.skip(item)
            self._tape.record(events.Quarantined(item=item), durable=True)
            if item.is_batch or self._is_news("skipped", item.fault.names):
                self._tape.warn(f"Skipping {item} (listed in {_QUARANTINE_FILE})", item.learner_ids)
        self.write_list(ledger)

    def write_list(self, ledger: DataLedger) -> None:
        """List the lost data in the run directory if it has changed. A failure is only logged: the ledger has it."""
        quarantines = {name: data.quarantine for name, data in ledger.state.datasets.items()}
        sizes: list[tuple[int, ...]] = [
            (len(one.skipped), len(one.retried), len(one.suspects), one.rows.num_bad) for one in quarantines.values()
        ]
        if self._directory is None or sizes == self._listed:
            return
        self._listed = sizes
        path = self._directory / _QUARANTINE_FILE
        text = "".join(json.dumps(line) + "\n" for name, one in quarantines.items() for line in _lines(name, one))
        try:
            if text:
                path.with_suffix(".tmp").write_text(text)
                path.with_suffix(".tmp").replace(path)
            else:
                path.unlink(missing_ok=True)
        except OSError as error:
            logger.warning("[syncer] %s cannot be written: %s", path, error)

    def _note_rows(self, ledger: DataLedger, learner_id: int, dataset: str, latest: RowCount) -> None:
        rows = ledger.state.datasets[dataset].quarantine.rows
        num_before, self._num_bad_rows[dataset] = self._num_bad_rows.get(dataset, 0), rows.num_bad
        if rows.num_bad == num_before:
            return
        row = f"a row of {latest.file} near example {latest.position % FILE_SIZE:,}: {latest.error}"
        self._latest_bad_rows[dataset] = row
        if not num_before or len(str(rows.num_bad)) > len(str(num_before)):  # at each power of ten
            self._tape.warn(
                f"Skipping {row} ({rows.num_bad:,} of {rows.num_rows:,} rows so far, listed in {_QUARANTINE_FILE})",
                [learner_id],
            )

    def _is_news(self, topic: str, names: tuple[str, ...]) -> bool:
        is_new = (topic, names) not in self._warned
        self._warned.add((topic, names))
        return is_new

    def _stop(self, ledger: DataLedger, limit: str, latest: str, learner_ids: tuple[int, ...]) -> None:
        if self.stop_reason is None:
            self.stop_reason = f"The run is stopped, because {limit}, and resume it. The latest bad data is {latest}"
            self._tape.warn(self.stop_reason, learner_ids)
            self._links.send(sorted(ledger.state.readers), ms.Refused(reason=self.stop_reason))


def _lines(dataset: str, quarantine: Quarantine) -> Iterator[dict[str, object]]:
    for item in (*quarantine.skipped, *quarantine.retried):
        yield item.to_line()
    for suspect in quarantine.suspects:
        if suspect.fault.is_shard:
            yield Skipped(dataset, suspect.fault, tuple(suspect.learner_ids)).to_line() | {"is_confirmed": False}
    for file, rows in quarantine.rows.files.items():
        yield {
            "kind": "row",
            "file": file,
            "offset": rows.first.position % FILE_SIZE,
            "num_rows": rows.num_bad,
            "error": rows.first.error,
            "dataset": dataset,
            "learner_ids": rows.learner_ids,
        }
