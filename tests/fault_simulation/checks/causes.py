"""Compares the causes that a run gives for lost work with what has happened in the simulation."""

from fault_simulation.checks.marks import expect
from fault_simulation.network import network
from fault_simulation.scenario import BATCH_SIZE
from fault_simulation.scheduler import scheduler
from fault_simulation.world import Run
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.discard_reason import DiscardReason


def check_causes(run: Run) -> None:
    """Check the main run. Any other one has inherited the losses of learners that it never had."""
    for row in run.status().learners:
        name = run.service_name(row.learner_id)
        processes = [process for process in scheduler.processes.values() if process.name == name]
        is_possible = {
            DiscardReason.UNSTEADY_LINK: network.num_connections[name] > 1,
            DiscardReason.HUNG: any(process.disturbed_until for process in processes),
            DiscardReason.OVERWRITTEN: run.options["on_arrival"] == "overwrite",
            DiscardReason.EVICTED: run.has_had("evict", "write_nan"),
        }
        for reason, holds in is_possible.items():
            num_lost = row.tokens_lost_by_reason.get(reason.value, 0)
            expect(holds or not num_lost, f"cause: {name} has not lost {num_lost} tokens because {reason.cause}")

        num_lost = row.tokens_lost_by_reason.get(DiscardReason.SLOW_LINK.value, 0)
        num_explained = len(processes) * _tokens_during_delivery(run, name)
        expect(
            num_lost <= num_explained, f"cause: the link of {name} explains {num_explained:.0f} of {num_lost} tokens"
        )


def _tokens_during_delivery(run: Run, name: str) -> float:
    """Return what all learners train while one uploads the model. Giving up more of its work would save no time."""
    bytes_per_value = 4 if run.options.get("wire_format") == "fp32" else 2
    fragment_seconds = bytes_per_value * run.world.scenario.fragment_size * network.slowest_seconds_per_byte[name]
    seconds = run.options["num_fragments"] * (fragment_seconds + network.quality.latency_seconds)
    # An update may have to wait for the upload of the model's buffer, which has one bf16 value for each mark.
    seconds += 2 * run.world.scenario.num_marks * network.slowest_seconds_per_byte[name]
    if seconds <= SyncerConfig.overlap_steps * run.world.scenario.step_seconds:
        return 0.0
    return sum(BATCH_SIZE * seconds / script.step_seconds for script in run.learners.values())
