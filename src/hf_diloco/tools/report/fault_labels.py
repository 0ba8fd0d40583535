"""Describes the faults of a run in a few words, for the labels of a chart."""

from hf_diloco.tools.report.timeline import Incident, IncidentKind

# Faults are stored under the roles by which the helper processes are named.
CURRENT_TARGETS = {"door": "listener", "courier": "rpc_client", "gateway": "rpc_server"}
_TARGETS = {
    "syncer+learner": "syncer and a learner",
    "everything": "all processes",
    "shard": "syncer shard",
    "rank": "rank",
    "courier": "RPC client",
    "gateway": "RPC server",
    "door": "listener",
}
_EFFECTS = {
    "kill": "{} killed",
    "stop": "{} paused",
    "late": "syncer killed, {} cut off",
    "cut": "{} cut off",
    "one_way": "{} cut off one way",
    "slow": "slow link to {}",
    "reset": "connections of {} reset",
    "drop": "link to {} loses bytes",
    "disk_full": "disk of the {} full",
    "broken_checkpoint": "{} killed, checkpoint corrupted",
}


def display_name(fault: str) -> str:
    """Return a stored fault name, such as ``kill:courier 1``, as ``--kinds`` spells it."""
    for stored, current in CURRENT_TARGETS.items():
        fault = fault.replace(f":{stored}", f":{current}")
    return fault


def label_of(fault: Incident) -> str:
    """Return a label such as "learner 1 killed". An injected fault of an unknown kind keeps its recorded name."""
    who = "syncer" if fault.learner_id is None else f"learner {fault.learner_id}"
    if fault.what is not IncidentKind.INJECTED:
        return f"{who} {fault.what}"
    kind, _, target = fault.reason.partition(" ")[0].partition(":")  # as in "kill:rank 1"
    if target in _TARGETS:
        who = _TARGETS[target] if fault.learner_id is None else f"{_TARGETS[target]} of {who}"
    return _EFFECTS[kind].format(who) if kind in _EFFECTS else fault.reason
