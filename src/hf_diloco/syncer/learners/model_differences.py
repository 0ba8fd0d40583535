"""Finds the differences between a learner's model, tokenizer and libraries and those of the run."""

from collections.abc import Iterator
from pathlib import Path
from typing import get_args

from hf_diloco.core.fragments import Shape, added_names, first_difference
from hf_diloco.protocol.messages import Hello
from hf_diloco.protocol.traits import CHECKPOINT_TRAIT, WEIGHTS_TRAIT, Trait, TraitKind
from hf_diloco.storage.base_model.digests import DIGEST_PREFIX
from hf_diloco.storage.base_model.files import stored_digest
from hf_diloco.storage.base_model.frozen import frozen_difference
from hf_diloco.storage.migrations.frozen_digests import digest_to_check
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.syncer.learners.difference import Difference

_REMEDIES: dict[TraitKind, str] = {
    "precision": (
        "train the weights in one dtype, because half precision would round away the small updates of the others. For "
        "float32, which FSDP2 and DeepSpeed may choose, load the model with dtype=torch.float32, or convert an adapter "
        "with float(). If the run's dtype is not the one that you want, start a new run"
    ),
    "configuration": "load the same revision of the model with the same options",
    "tokenizer": "load the same tokenizer and chat template",
    "dropout": "use the same adapter settings",
    "vocabulary": "load the same tokenizer, and add any tokens in the same order",
    "labels": "number the labels from one fixed list, in the data and in id2label",
    "adapter": "use the same adapter settings",
}


def trait_differences(run_spec: RunSpec, hello: Hello) -> Iterator[Difference]:
    """Yield the first difference of each kind of trait, and the first label and token that have only a new name."""
    for kind in get_args(TraitKind):
        renamed = _renamed(run_spec, hello, kind)
        clauses = _differences(run_spec, hello, kind)
        if kind not in _REMEDIES:
            yield from (Difference(kind, f"{clause}.") for clause in clauses.values())
            continue
        remedy = f"On every learner, {_REMEDIES[kind]}."
        if clause := next((text for trait, text in clauses.items() if trait not in renamed), None):
            yield Difference(kind, f"Its model is not the run's: {clause}. {remedy}")
        if clause := next((text for trait, text in clauses.items() if trait in renamed), None):
            yield Difference("renamed", f"Its model is not the run's: {clause}. {remedy}")


def weight_differences(
    run_spec: RunSpec, hello: Hello, exported: Path | None = None, *, is_pretrained: bool = False
) -> Iterator[Difference]:
    """Compare the weights that a learner has loaded with the run's first ones, or with those that it has exported.

    ``is_pretrained`` means that the run has its first weights, and that they were trained.
    """
    who = f"learner {run_spec.learner_id} (first in this run)"
    own = dict(hello.shapes)
    # A learner that lacks some of the run's additions is told of them, and the run may follow one that has more.
    lacking = added_names(run_spec.hello.additions) - own.keys()
    extra = _unfrozen_earlier(run_spec, hello)
    shared = {name: shape for name, shape in run_spec.hello.shapes if name not in lacking}
    if difference := first_difference(shared | extra, own):
        text = f"Its model has a different layout from that of {who}: {difference}. Load the same model everywhere."
        yield Difference("layout", text)
    elif difference := _base_difference(run_spec, hello):
        clauses = "; ".join([difference, *_differences(run_spec, hello, "loading").values()])
        yield Difference(
            "frozen weights",
            f"Its frozen parameters or persistent buffers differ from those of {who}: {clauses}. Load the same base "
            "model and revision, and quantize it in the same way, if at all. If the script initializes some of them at "
            "random, call set_seed() with the same seed on every learner before it creates the model.",
        )
    elif not (hello.resumed_at or hello.held or hello.adapters):  # The base of an adapter is frozen.
        yield from _other_checkpoint(run_spec, hello, exported, is_pretrained=is_pretrained)


def _unfrozen_earlier(run_spec: RunSpec, hello: Hello) -> dict[str, Shape]:
    """Return the run's frozen parameters that a learner trains, if its script may have unfrozen them in time."""
    first = run_spec.hello
    # A script that resumes may unfreeze before its first step. An adapter's file has no room for further tensors.
    names = dict(hello.shapes) if hello.resumed_at and not first.adapters else added_names(hello.additions)
    return {tensor.name: tensor.shape for tensor in first.frozen or () if tensor.name in names and not tensor.digest}


def _other_checkpoint(
    run_spec: RunSpec, hello: Hello, exported: Path | None, *, is_pretrained: bool
) -> Iterator[Difference]:
    """Yield a difference if a new process has loaded another model, whose weights the run's would replace.

    A model that the run's learners have saved is the run's own.
    Machines store one model under different paths, and new layers are random, so the files have to differ too. If
    they cannot be compared, as with ``cache_dir=`` or a ``.bin`` file, the name of a trained model decides.
    """
    first = run_spec.hello
    if first.resumed_at and first.weights_origin != "replaced":
        return  # The run knows only its training checkpoint, which other machines lack, and not the model before it.
    if hello.saved_by_run and hello.saved_by_run.partition("/")[0] == run_spec.training_key.partition("/")[0]:
        return
    own, shared = _loading(hello.traits), _loading(first.traits)
    own_files, shared_files = own.get(WEIGHTS_TRAIT), shared.get(WEIGHTS_TRAIT)
    if hello.weights_digest and hello.weights_digest == first.weights_digest:
        return
    if own_files and (own_files == shared_files or (exported and own_files == stored_digest(str(exported)))):
        return
    own_name, shared_name = own.get(CHECKPOINT_TRAIT, "none"), shared.get(CHECKPOINT_TRAIT, "none")
    is_verified = own_files and shared_files
    # A configuration also has a name, but random weights are as good as any others.
    is_trained = "trained" in (hello.weights_origin, first.weights_origin) or (is_pretrained and not first.resumed_at)
    if is_verified or (is_trained and own_name != shared_name):
        other = "with other weights than the run began with" if own_name == shared_name else f"instead of {shared_name}"
        how = "" if is_verified else " under the same name, because their files cannot be compared"
        yield Difference(
            "pre-trained weights",
            f"Its checkpoint is {own_name} {other}, but the run's weights replace those that a learner loads. To train "
            f"another model, start a new run with another --run-dir. Otherwise, load the run's{how}.",
        )


def _loading(traits: tuple[Trait, ...]) -> dict[str, str]:
    return {trait.name: trait.value for trait in traits if trait.kind == "loading"}


def libraries_note(run_spec: RunSpec, hello: Hello) -> str:
    """Return a sentence to append to a message, which names the libraries whose versions differ, if any do."""
    clauses = _differences(run_spec, hello, "library").values()
    return f" Its libraries differ from those that the run began with: {', '.join(clauses)}." if clauses else ""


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
    checks_itself = digest_to_check(first.constants_digest) and hello.constants_digest.startswith(DIGEST_PREFIX)
    digests = (hello.constants_digest, hello.digest_alias or hello.constants_digest)
    if checks_itself or first.constants_digest in digests:
        return None
    if first.frozen is not None and hello.frozen is not None:
        trained = dict(hello.shapes)
        own, shared = ([one for one in frozen if one.name not in trained] for frozen in (hello.frozen, first.frozen))
        return frozen_difference(own, shared)
    return (
        f"their digest is {hello.constants_digest[-12:]} instead of {first.constants_digest[-12:]}, and this run knows "
        "them only by that digest, which another dtype can change"
    )
