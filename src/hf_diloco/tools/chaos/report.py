"""Evaluates a chaos test from its event tape and the learners' token counts.

`chaos` writes its results to `report.json` in its `--run-dir`.

- `faults`, `detection`: `faults` lists each injected fault. `detection` summarizes how many seconds the syncer took
  to notice a fault, for each kind of fault that affects a single learner.
- `tokens`, `accounts`: How many tokens were trained on, merged and lost. `tokens` has the totals, and `accounts` has
  the counts for each learner process. `lost` includes `overwritten` and `voided`. `overwritten` tokens are from
  unmerged steps that a learner discarded when it replaced its weights with those of the global model. `voided`
  tokens were merged, and then lost in a restart of the syncer.
- `gaps`, `first_merge_after_syncer`: `gaps` summarizes the seconds between consecutive merges.
  `first_merge_after_syncer` lists the seconds from the end of each outage of the syncer to the next merge.
- `rejoins`, `rejoin`: `rejoins` lists the seconds that each restart of a learner took, in three phases: until the
  new process joined the run (`start`), then until it had the global model (`fetch`), and then until its first merge
  (`first_merge`). `rejoin` has the median, 99th percentile and maximum of each phase. The keys `link` and `load` are
  always null, because connecting is included in `start`, and loading in `first_merge`.
- `share_left_by_faults`: The fraction of the learners' time in which they were neither paused nor being restarted
- `syncer_down_seconds`, `nobody_seconds`: The seconds in which the syncer was dead or paused, and the seconds in
  which all learners were dead, paused or cut off at once
- `cpu_share`: The fraction of this machine's CPU cores that the run used
- `grown`, `left`: Signs of leaks. `grown` shows how many file descriptors and shared memory regions each process
  gained during the run. `left` lists the processes that were still alive after the run.
- `calm`: The results of the run without faults
- `goodput`, `goodput_of_what_faults_leave`: `goodput` is the throughput as a fraction of the throughput without
  faults. The second key is `goodput` divided by `share_left_by_faults`. A value of 1 there means that the faults
  cost only the time in which learners were paused or being restarted.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import dropwhile, pairwise
from typing import Any

from rich.console import Group
from rich.table import Table
from rich.text import Text

from hf_diloco.storage import events
from hf_diloco.storage.saved_run import History
from hf_diloco.syncer.status.accounting import Account
from hf_diloco.tools.chaos.downtime import downtime, summary
from hf_diloco.tools.chaos.faults import NETWORK_KINDS
from hf_diloco.tools.chaos.injector import InjectedFault
from hf_diloco.tools.report.fault_labels import display_name

_DETECTION_SECONDS = 5.0  # a disconnect later than this after a fault's end has another cause


def build_report(
    tape: Sequence[events.Event | events.Line],
    injected: Sequence[InjectedFault],
    accounts: Sequence[Account],
    survivors: Collection[int],
    seconds: float = math.inf,
) -> dict[str, Any]:
    """Build the chaos test report from the event tape, the injected faults and the learners' final token counts.

    ``survivors`` contains the ids of the learners that finished the run. ``seconds`` is the duration of the fault
    injection period.
    """
    recorded = list(events.as_events(tape))
    began_at = next(event.time - event.seconds for event in recorded if isinstance(event, events.Start))
    merges = [event.seconds for event in recorded if isinstance(event, events.Round)]
    gaps = summary(later - earlier for earlier, later in pairwise(merges))
    faults = [_describe_fault(recorded, one, began_at) for one in injected]
    spans = []
    detection = defaultdict(list)
    for one, row in zip(injected, faults, strict=True):
        if not row["missed"]:
            spans.append((one.fault, (row["at_seconds"], row["at_seconds"] + row["seconds"])))
            if one.fault.affects_one_learner:
                detection[f"{one.fault.kind}:{one.fault.target}"].append(row["noticed_after"])
    processes = _process_accounts(recorded, accounts, survivors)
    tokens = {name: sum(getattr(one, f"tokens_{name}") for one in accounts) for name in ("trained", "merged", "lost")}
    tokens |= {name: sum(process[name] for process in processes) for name in ("overwritten", "voided")}
    tokens["held"] = sum(process["unmerged"] for process in processes if process["finished"])
    return {
        "faults": faults,
        "seconds": min(seconds, merges[-1] - merges[0]) if merges else 0.0,
        "merged_in_window": merged_tokens(recorded, seconds),
        "seconds_between_merges": gaps["max"],
        "gaps": gaps,
        "detection": {name: {"faults": len(values), **summary(values)} for name, values in sorted(detection.items())},
        **downtime(recorded, spans, seconds),
        "tokens": tokens,
        "accounts": processes,
        "problems": accounting_errors(tape, accounts, survivors),
    }


def comparison(report: Mapping[str, Any], calm: Mapping[str, Any]) -> dict[str, Any]:
    """Compare the report of a run with ``calm``, the report of a baseline run without faults."""
    goodput = report["merged_in_window"] / calm["merged_in_window"] if calm["merged_in_window"] else None
    available = report["share_left_by_faults"]
    baseline = {name: calm[name] for name in ("seconds", "merged_in_window", "gaps", "eval_loss", "cpu_share")}
    return {
        "calm": baseline | {"merged": calm["tokens"]["merged"]},
        "goodput": goodput,
        "goodput_of_what_faults_leave": goodput / available if goodput is not None and available else None,
        "problems": report["problems"] + [f"without faults: {problem}" for problem in calm["problems"]],
    }


def _process_accounts(
    tape: Sequence[events.Event], accounts: Iterable[Account], survivors: Collection[int]
) -> list[dict[str, Any]]:
    """Count the trained, merged, overwritten and unmerged tokens of each learner process."""
    kept = set(map(id, History(set(), set(), incarnation=0).read(tape).merges))
    voided: Counter[str] = Counter()  # tokens in merges that a syncer restart rolled back
    for event in tape:
        if isinstance(event, events.Round) and id(event) not in kept:
            voided.update({update.incarnation: update.tokens for update in event.participants})
    rows = []
    for account in accounts:
        for process, trained in account.trained.items():
            outcomes = {
                "merged": account.merged.get(process, 0.0),
                "overwritten": account.overwritten.get(process, 0),
                "voided": voided[process] / _num_fragments(tape),
            }
            outcomes["unmerged"] = max(round(trained - sum(outcomes.values()), 6), 0.0)
            finished = account.learner_id in survivors and process == account.incarnation
            identity = {"learner_id": account.learner_id, "incarnation": process}
            rows.append({**identity, "trained": trained, **outcomes, "finished": finished})
    return rows


def _num_fragments(tape: Iterable[events.Event]) -> int:
    return next((event.num_fragments for event in tape if isinstance(event, events.Layout)), 1)


def merged_tokens(tape: Sequence[events.Event | events.Line], seconds: float) -> float:
    """Return the number of tokens merged within ``seconds`` of the first merge, averaged over the fragments."""
    recorded = list(events.as_events(tape))
    rounds = [event for event in recorded if isinstance(event, events.Round)]
    within = [event for event in rounds if event.seconds <= rounds[0].seconds + seconds]
    return float(sum(item.tokens for event in within for item in event.participants)) / _num_fragments(recorded)


def accounting_errors(
    tape: Iterable[events.Event | events.Line], accounts: Iterable[Account], survivors: Collection[int]
) -> list[str]:
    """Check the token counts against the event tape, and return a message for each mismatch.

    If a learner process finished the run, the tokens merged for each fragment must equal the tokens that it trained on,
    minus those whose updates were overwritten. For every process, the syncer's count must match the event tape.
    """
    problems = []
    num_fragments = 1
    tokens: Counter[tuple[str, int]] = Counter()  # by process and fragment
    merged: Counter[tuple[str, int]] = Counter()  # by update and fragment
    for event in events.as_events(tape):
        if isinstance(event, events.Layout):
            num_fragments = event.num_fragments
        elif isinstance(event, events.Recovered) and event.merges_lost:
            problems.append(f"{event.merges_lost} merges were lost in a syncer restart")
        elif isinstance(event, events.Round):
            for item in event.participants:
                merged[item.update_id, event.fragment_index] += 1
                tokens[item.incarnation, event.fragment_index] += item.tokens
    problems += [f"update {name} of fragment {index} was merged twice" for (name, index), n in merged.items() if n > 1]
    for account in accounts:
        for process, trained in account.trained.items():
            found = [tokens[process, index] for index in range(num_fragments)]
            counted = account.merged.get(process, 0)
            if abs(sum(found) / num_fragments - counted) > 1:
                problems.append(
                    f"process {process} of learner {account.learner_id} trained {trained:,} tokens, and {counted:,.0f} "
                    "count as merged; merged per fragment: " + ", ".join(f"{number:,}" for number in found)
                )
        if account.learner_id in survivors:
            own = account.incarnation
            trained = account.trained.get(own, 0)
            overwritten = account.overwritten.get(own, 0)
            found = [tokens[own, index] for index in range(num_fragments)]
            is_exact = overwritten or set(found) == {trained}
            if not is_exact or abs(trained - overwritten - sum(found) / num_fragments) > 1:
                less = f", {overwritten:,} of them overwritten" if overwritten else ""
                problems.append(
                    f"learner {account.learner_id} trained {trained:,} tokens{less}; merged per fragment: "
                    + ", ".join(f"{number:,}" for number in found)
                )
    return problems


def _describe_fault(tape: Sequence[events.Event], one: InjectedFault, began_at: float) -> dict[str, Any]:
    """Build the report entry for a fault, including how long it took to detect it and to resume merging."""
    fault = one.fault
    at = one.began_at - began_at
    until = (one.ended_at or one.began_at) - began_at + _DETECTION_SECONDS
    who = fault.learner_id if fault.affects_one_learner else None  # None matches any learner

    def is_sign(event: events.Event) -> bool:
        """Return whether an event shows that the syncer has noticed the fault."""
        if fault.kills_syncer:
            return isinstance(event, events.Start)
        if fault.target == "shard":
            # A coordinator restart also restores all shards. A short suspension causes no restore event.
            is_restore = isinstance(event, events.ShardRestored | events.Recovered)
            return is_restore and (fault.kind == "kill" or event.seconds <= until)
        return isinstance(event, events.Leave) and event.seconds <= until and who in (None, event.learner_id)

    noticed = merged = None
    since_fault = (event for event in tape if event.seconds >= at)
    if later := list(dropwhile(lambda event: not is_sign(event), since_fault)):
        sign = later[0]
        noticed = sign.seconds - at
        merges = (event for event in later if isinstance(event, events.Round) and _is_merge_of(who, event))
        if isinstance(sign, events.ShardRestored):  # the other shards never stopped merging
            owned = dict(sign.checkpoint)
            merges = (event for event in merges if event.fragment_index in owned)
        merged = next((event.seconds - at for event in merges), None)
    missed = "" if one.hit or fault.kind in NETWORK_KINDS else " (not running)"
    return {
        "fault": f"{fault}{missed}",
        "at_seconds": at,
        "noticed_after": noticed,
        "merged_again_after": merged,
        "kind": fault.kind,
        "victim": str(fault).partition(":")[2],
        "seconds": (one.ended_at or one.began_at) - one.began_at,
        "missed": bool(missed),
        "detail": ", ".join(f"pid {process.pid}" for process in one.hit) or ("not running" if missed else "network"),
    }


def _is_merge_of(learner_id: int | None, event: events.Round) -> bool:
    return any(learner_id in (None, item.learner_id) for item in event.participants)


def render(report: Mapping[str, Any]) -> Group:
    """Render the report for a terminal."""
    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in ("time", "fault", "detected after", "merged again after"):
        table.add_column(column, justify="left" if column == "fault" else "right")
    for fault in report["faults"]:
        table.add_row(
            _seconds(fault["at_seconds"]),
            display_name(fault["fault"]),
            _seconds(fault["noticed_after"]),
            _seconds(fault["merged_again_after"]),
        )
    tokens = report["tokens"]
    goodput = report.get("goodput")
    lines = [
        f"tokens trained {tokens['trained']:,}, merged {tokens['merged']:,}, lost with killed processes or overwritten "
        f"{tokens['lost']:,}",
        f"longest time between two merges: {_seconds(report['seconds_between_merges'])}",
        "goodput: " + ("-" if goodput is None else f"{100 * goodput:.1f} % of the throughput without failures"),
    ]
    problems = [Text(f"FAILED: {text}", style="red") for text in report["problems"]]
    good = Text("Every token is accounted for.", style="green")
    return Group(table, Text("\n".join(lines)), *(problems or [good]))


def _seconds(value: float | None) -> str:
    return "-" if value is None else f"{value:.1f} s"
