"""Decides what may differ between two machines that run one script.

| A difference in | Result | Found by |
|---|---|---|
| Library versions, attention backend | Accepted | ``_RULES`` |
| The dtype of frozen weights | Accepted | ``base_model/frozen.py`` |
| The dtype of trained weights | Reported | ``_RULES`` |
| The date or the time zone | Accepted: chat templates get the run's date. | ``integrations/shared/setup/run_date.py`` |
| Columns beside the tokens, or where tokens are truncated | Accepted | ``data/leases/identity.py`` |
| The order of a stream's files | Accepted | ``data/leases/matching.py`` |
| Locale, line ends, the order of other files | Reported if the examples differ | ``data/leases/identity.py`` |
| Chat template, extra tokens, model configuration, adapter dropout | Reported | ``_RULES`` |
| The name of a label or a reserved token | Reported, unless a name has moved to another id | ``_renamed`` |
| The checkpoint that the script loads | Reported if its name and its weights differ | ``_other_checkpoint`` |
| Model revision, quantization | Refused if weights differ that the run does not store | ``base_model/frozen.py`` |
| The ids of tokens or labels, other adapter settings | Refused | ``_RULES`` |

``data/leases/declaration.py`` lets the user overrule a difference in the examples.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator
from typing import NamedTuple

from hf_diloco.core.fragments import first_difference
from hf_diloco.protocol.messages import DIGEST_PREFIX, Hello
from hf_diloco.protocol.traits import CHECKPOINT_TRAIT, Trait, TraitKind
from hf_diloco.storage.base_model.frozen import frozen_difference
from hf_diloco.storage.run_spec import RunSpec


class _Result(enum.Enum):
    ACCEPTED = enum.auto()
    REPORTED = enum.auto()
    REFUSED = enum.auto()


class _Rule(NamedTuple):
    result: _Result
    remedy: str = ""


_RULES: dict[TraitKind, _Rule] = {
    "library": _Rule(_Result.ACCEPTED),
    "attention": _Rule(_Result.ACCEPTED),
    # The dtype, the checkpoint and the quantization matter only through the weights, which are compared themselves.
    "loading": _Rule(_Result.ACCEPTED),
    "precision": _Rule(
        _Result.REPORTED,
        "load the model with dtype=torch.float32 on every learner, or convert an adapter with float(). Half precision "
        "rounds away small updates, including those of the other learners",
    ),
    # A later stage of a run may change these on purpose, for example to extend the context.
    "configuration": _Rule(_Result.REPORTED, "load the same revision of the model with the same options"),
    "tokenizer": _Rule(_Result.REPORTED, "load the same tokenizer and chat template"),
    "dropout": _Rule(_Result.REPORTED, "use the same adapter settings"),
    "vocabulary": _Rule(_Result.REFUSED, "load the same tokenizer, and add any tokens in the same order"),
    "labels": _Rule(_Result.REFUSED, "number the labels from one fixed list, in the data and in id2label"),
    "adapter": _Rule(_Result.REFUSED, "use the same adapter settings"),
}


def model_mismatch(run_spec: RunSpec, hello: Hello) -> str | None:
    """Return why the run's weights would mean something else in a learner's model, and the remedy, or ``None``."""
    who = _first_learner(run_spec)
    if refused := _findings(run_spec, hello, _Result.REFUSED):
        clause, remedy = refused[0]
        return f"its weights would not mean the same as those of {who}: {clause}. On every learner, {remedy}."
    if difference := first_difference(dict(run_spec.hello.shapes), dict(hello.shapes)):
        return f"its model has a different layout from that of {who}: {difference}. Load the same model everywhere."
    if difference := _base_difference(run_spec, hello):
        clauses = "; ".join([difference, *_differences(run_spec, hello, "loading").values()])
        return (
            f"this learner's frozen parameters or persistent buffers differ from those of {who}: {clauses}. Load the "
            "same base model and revision, and quantize it in the same way, if at all. If the script initializes some "
            "of them at random, call set_seed() with the same seed on every learner before it creates the model."
        )
    return None


def model_warnings(run_spec: RunSpec, learner_id: int, hello: Hello) -> list[str]:
    """Describe the differences that are allowed, but may be mistakes."""
    findings = [*_findings(run_spec, hello, _Result.REPORTED), *_other_checkpoint(run_spec, hello)]
    first = "the script that began this run" if learner_id == run_spec.learner_id else _first_learner(run_spec)
    return [
        f"Learner {learner_id} differs from {first}: {clause}. Unless that is intended, {remedy}."
        + libraries_note(run_spec, hello)
        for clause, remedy in findings
    ]


def _other_checkpoint(run_spec: RunSpec, hello: Hello) -> Iterator[tuple[str, str]]:
    """Yield a finding if a new process has loaded another model, whose weights the run's are about to replace.

    Neither difference is enough alone: machines store one model under different paths, and new layers are random.
    """
    has_same_weights = hello.weights_digest and hello.weights_digest == run_spec.hello.weights_digest
    if has_same_weights or hello.resumed_at or hello.held:
        return
    for trait, clause in _differences(run_spec, hello, "loading").items():
        if trait.name == CHECKPOINT_TRAIT:
            yield f"{clause}, and the run's weights replace it", "start a new run with another --run-dir"


def accepted_differences(run_spec: RunSpec, hello: Hello) -> list[str]:
    """Describe the harmless differences, for the log."""
    kinds = [kind for kind, rule in _RULES.items() if rule.result is _Result.ACCEPTED]
    return [clause for kind in kinds for clause in _differences(run_spec, hello, kind).values()]


def libraries_note(run_spec: RunSpec, hello: Hello) -> str:
    """Return a sentence to append to a message, which names the libraries whose versions differ, if any do."""
    clauses = _differences(run_spec, hello, "library").values()
    return f" Its libraries differ from those that the run began with: {', '.join(clauses)}." if clauses else ""


def _first_learner(run_spec: RunSpec) -> str:
    return f"learner {run_spec.learner_id} (first in this run)"


def _findings(run_spec: RunSpec, hello: Hello, result: _Result) -> list[tuple[str, str]]:
    """Return the first difference of each kind that has the given result, with its remedy."""
    findings = []
    for kind, rule in _RULES.items():
        renamed = _renamed(run_spec, hello, kind)
        for trait, clause in _differences(run_spec, hello, kind).items():
            found = _Result.REPORTED if trait in renamed else rule.result
            if found is result:
                findings.append((clause, rule.remedy))
                break
    return findings


def _renamed(run_spec: RunSpec, hello: Hello, kind: TraitKind) -> set[Trait]:
    """Return the learner's labels or tokens whose names are new, and did not merely move between ids."""
    own = {trait for trait in hello.traits if trait.kind == kind and trait.names_an_id}
    shared = {trait for trait in run_spec.hello.traits if trait.kind == kind and trait.names_an_id}

    # Case is ignored, so that NEGATIVE as label 1 contradicts negative as label 0.
    earlier_ids: dict[str, set[str]] = {}
    for trait in shared - own:
        earlier_ids.setdefault(trait.value.casefold(), set()).add(trait.name)
    moved_ids: set[str] = set()
    for trait in own - shared:
        if other_ids := earlier_ids.get(trait.value.casefold(), set()) - {trait.name}:
            moved_ids |= {trait.name, *other_ids}
    return {trait for trait in own - shared if trait.name not in moved_ids}


def _differences(run_spec: RunSpec, hello: Hello, kind: TraitKind) -> dict[Trait, str]:
    """Describe each trait of one kind that both a learner and the run have, with different values."""
    shared = {trait.name: trait.value for trait in run_spec.hello.traits if trait.kind == kind}
    common = [trait for trait in hello.traits if trait.kind == kind and trait.name in shared]
    differing = [trait for trait in common if trait.value != shared[trait.name]]
    return {trait: f"{trait.name} is {trait.value} instead of {shared[trait.name]}" for trait in differing}


def _base_difference(run_spec: RunSpec, hello: Hello) -> str | None:
    first = run_spec.hello
    checks_itself = run_spec.legacy_digest and hello.constants_digest.startswith(DIGEST_PREFIX)
    digests = (hello.constants_digest, hello.earlier_digest or hello.constants_digest)
    if checks_itself or first.constants_digest in digests:
        return None
    if first.frozen is not None and hello.frozen is not None:
        return frozen_difference(hello.frozen, first.frozen)
    return (
        f"their digest is {hello.constants_digest[-12:]} instead of {first.constants_digest[-12:]}, and this run knows "
        "them only by that digest, which another dtype can change"
    )
