"""Generates the model card for an exported model."""

import contextlib
import html
import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from hf_diloco.algorithm.rules import rule_of
from hf_diloco.core.model_notes import ModelNotes
from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.storage.catalog.catalog import Catalog
from hf_diloco.storage.catalog.scores import ScriptScore
from hf_diloco.storage.files import write_whole
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.status_file import Status
from hf_diloco.syncer.status.accounting import Ledger
from hf_diloco.syncer.status.offers import script_results
from hf_diloco.syncer.status.scores import EVALUATED_WEIGHTS, describe_kept, describe_score

_EVALUATION_HEADING = "\n## Evaluation\n"
# Emphasis, code, links, tables, the Hub's formulas and bare URLs. An underscore within a word has no meaning.
_MARKDOWN = re.compile(r"[][\\`*~|$#]|(?<![^\W_])_|_(?![^\W_])|:(?=//)|(?<=www)\.")


def run_facts(
    run_spec: RunSpec, ledger: Ledger, coverage: Sequence[Coverage], step: int, num_steps: int
) -> dict[str, str]:
    """Return the training details for the card of a model that has taken ``step`` of the run's ``num_steps``."""
    config, accounts = run_spec.config, ledger.accounts.values()
    num_merges, num_participants = ledger.num_merges, ledger.num_participants
    merged = sum(item.tokens_merged for item in accounts)
    trained = sum(item.tokens_trained for item in accounts)
    lost = sum(item.tokens_lost for item in accounts)
    mean = f", with {num_participants / num_merges:.2f} learners on average" if num_merges else ""
    momentum = "chosen automatically" if config.outer_momentum is None else config.outer_momentum
    boost = f", boost {config.outer_boost}" if config.outer_boost else ""
    interval = ""
    if ledger.workload is not None and num_participants:
        interval = f", each synchronized every {ledger.workload.num_steps / num_participants:.1f} steps on average"
    wire_format = "not recorded"
    if (formats := ledger.formats).uploads:
        wire_format = f"{_shares(formats.uploads)} for updates; {_shares(formats.downloads)} for merged parameters"
    damped = ledger.damping.describe(num_merges)
    return {
        "learners": f"{sum(item.num_learners for item in accounts)}",
        "steps": f"{step:,} of {num_steps:,}",
        "tokens merged": f"{merged:,} of {trained:,} trained" + (f"; {lost:,} lost before merging" if lost else ""),
        **{f"dataset {number}" if len(coverage) > 1 else "data": str(one) for number, one in enumerate(coverage, 1)},
        "merges": f"{num_merges:,}{mean}",
        "fragments": f"{config.num_fragments}{interval}",
        "outer optimizer": config.outer_optimizer
        or f"SGD, learning rate {config.outer_lr}, Nesterov momentum {momentum}{boost}",
        "merge rule": rule_of(config).description or config.merge,
        **({"damping": damped} if damped else {}),
        "steps taken during a merge": "kept" if config.on_arrival == "carry" else "overwritten",
        "wire format": wire_format,
        **_script_facts(run_spec),
    }


def _script_facts(run_spec: RunSpec) -> dict[str, str]:
    """Return the settings and libraries of the run's script, as far as they are known."""
    facts = {}
    training, recipe = run_spec.hello.training, run_spec.recipe
    if training is not None and training.peak_rates:
        rate = training.peak_rates[0] * run_spec.config.lr_scale
        facts["inner optimizer"] = f"{training.optimizer_label or training.optimizer}, peak learning rate {rate:g}"
    if recipe.is_known:
        counts_batches = run_spec.hello.data is not None and run_spec.hello.data.unit == "batches"
        facts["batches per step" if counts_batches else "batch size of the recipe"] = f"{recipe.size:,}"
    elif num_examples := run_spec.hello.step.num_examples * run_spec.hello.step.num_by_hand:
        facts["batch size of the first learner"] = f"{num_examples:,}"
    libraries = [f"{trait.name} {trait.value}" for trait in run_spec.hello.traits if trait.kind == "library"]
    facts["versions"] = ", ".join([f"hf-diloco {run_spec.hello.library_version}", *libraries])
    return facts


def add_evaluation(model_dir: Path, catalog: Catalog, saved_loss: float | None = None) -> None:
    """Write or replace the evaluation in an exported model's card. Cards get published, so it names no host or path."""
    results = script_results(catalog)
    lines = [] if saved_loss is None else [f"- held-out loss of this model: {saved_loss:.4f}\n"]
    if results.latest is not None:
        label = "last evaluation" if results.latest.model == "final" else "last evaluation, of an earlier model"
        lines.append(f"- {label}: {_as_text(describe_score(results.latest))}\n")
    if results.best and results.selected[0].model != "final":
        lines.append(f"- best checkpoint, which is not stored here: {_as_text(describe_score(results.selected[0]))}\n")
    _write_evaluation(model_dir, lines)


def add_selection(model_dir: Path, status: Status, step: int, digest: str | None) -> None:
    """Replace the evaluation in the card of a checkpoint that was kept as a best model, before its score was known."""
    lines = []
    for score in status.script_results.selected:
        kept = status.kept_models.get(score.stage)
        if kept is not None and (kept.named_step, kept.digest) == (step, digest):
            lines += _selection_lines(score, describe_kept(kept))
    _write_evaluation(model_dir, lines)


def add_exact_selection(model_dir: Path, score: ScriptScore) -> None:
    """Replace the evaluation in the card of a model that has the evaluated weights of a score."""
    _write_evaluation(model_dir, _selection_lines(score, EVALUATED_WEIGHTS))


def _selection_lines(score: ScriptScore, stored: str) -> list[str]:
    return [f"- best evaluation: {_as_text(describe_score(score))}\n", f"- stored here: {stored}\n"]


def _write_evaluation(model_dir: Path, lines: Sequence[str]) -> None:
    if not lines:
        return
    card = model_dir / "README.md"
    # The temporary file is outside the model, which the mirror may be uploading.
    temporary = model_dir.absolute().with_name(f".{model_dir.name}.card")
    with contextlib.suppress(OSError):  # the user may have moved the model already
        rest = card.read_text(encoding="utf-8").partition(_EVALUATION_HEADING)[0]
        write_whole(temporary, f"{rest}{_EVALUATION_HEADING}\n{''.join(lines)}")
        temporary.replace(card)


def _as_text(text: str) -> str:
    """Escape a name that the user has chosen, so that Markdown shows it as it is, on one line."""
    return html.escape(_MARKDOWN.sub(r"\\\g<0>", " ".join(text.split())), quote=False)


def _shares(counts: Mapping[str, int]) -> str:
    """Name the formats that were used and, if there were several, the share of each."""
    names = sorted(counts, key=lambda name: -counts[name])
    if len(names) == 1:
        return names[0]
    return ", ".join(f"{name} ({counts[name] / sum(counts.values()):.1%})" for name in names)


def model_card(kind: str, notes: ModelNotes, facts: Mapping[str, Any], library: str = "transformers") -> str:
    """Render the model card as Markdown from the model's metadata and the output of :func:`run_facts`."""
    is_adapter = notes.adapter_names is not None
    lines = ["---", f"library_name: {'peft' if is_adapter else library}"]
    if notes.base_model:
        lines += [f"base_model: {json.dumps(notes.base_model)}"]
        facts = {**facts, "base model": notes.base_model}
    lines += ["tags:", "- diloco", "- hf-diloco", "---", "", f"# {_as_text(kind)}, trained with hf-diloco", ""]
    lines += [
        f"This {'adapter' if is_adapter else 'model'} was trained with "
        "[Decoupled DiLoCo](https://arxiv.org/abs/2604.21428). Learners trained independently, and a syncer merged "
        "their updates into the global parameters, which are stored here in fp32."
    ]
    if facts:
        lines += ["", "## Training procedure", ""]
        lines += [f"- {label}: {_as_text(str(value))}" for label, value in facts.items()]
    return "\n".join(lines) + "\n"
