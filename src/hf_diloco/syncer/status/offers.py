"""Puts the catalog's scores and offers into the status."""

from hf_diloco.storage.catalog.catalog import Catalog, Offer, is_exact_copy
from hf_diloco.storage.catalog.scores import NUM_RECENT
from hf_diloco.storage.checkpoint import step_name
from hf_diloco.storage.status_file import BetterModel, KeptModel, ScriptResults, Status

_TOLERATED_RISE = 0.01  # of the evaluation loss, from its lowest value to that of the saved model


def describe_catalog(status: Status, catalog: Catalog) -> None:
    """Add the scores and the kept models to a status that has the loss of the saved model, if that is known."""
    status.script_results = script_results(catalog)
    status.step_scale = catalog.scale
    status.lost_scores = catalog.lost
    for offer in catalog.offers:
        score, kept = offer.score, kept_model(offer, catalog)
        if offer.is_uploaded:
            status.uploaded_stage = score.stage
        if kept and score.metric:
            status.kept_models[score.stage] = kept
        elif kept:
            step, loss = score.global_step, score.cost
            status.lowest_losses.append(
                BetterModel(
                    outer_step=step, loss=loss, checkpoint_step=kept.checkpoint_step, kept=kept, stage=score.stage
                )
            )
    if not (evaluations := catalog.scores.evaluations):
        return
    latest = evaluations[-1]
    status.eval_loss = latest.loss
    status.evaluations = [(one.global_step, one.cost) for one in evaluations[-NUM_RECENT:]]
    if best := catalog.scores.lowest_value(latest.stage):
        status.best_evaluation = best.global_step, best.cost
    status.lowest_losses.sort(key=lambda one: one.stage != latest.stage)
    for lowest in status.lowest_losses[:1]:
        rise = 0.0 if status.saved_model_loss is None else status.saved_model_loss - lowest.loss
        if lowest.stage == latest.stage and not rise <= _TOLERATED_RISE * abs(lowest.loss):
            status.better_model = lowest


def script_results(catalog: Catalog) -> ScriptResults:
    """Return the scripts' evaluations, beginning with the current stages."""
    scores = catalog.scores
    current = {stage.deciding_name(scores.recent) for stage in scores.stages.values()}
    offers = sorted((one for one in catalog.offers if one.score.metric), key=lambda one: one.score.stage not in current)
    return ScriptResults(
        recent=scores.recent,
        best=tuple(one.saved or one.score for one in offers),
        best_unsaved=tuple(one.score for one in offers if one.saved not in (None, one.score)),
        stages=scores.stages,
        warnings=scores.warnings,
    )


def has_evaluated_weights(offer: Offer) -> bool:
    """Return whether the syncer has the very model of an offer, with its buffers."""
    return offer.is_uploaded or offer.score.model == "final" or is_exact_copy(offer.checkpoint, offer.score)


def kept_model(offer: Offer, catalog: Catalog) -> KeptModel | None:
    """Describe the syncer's checkpoint of an offer, if it has one."""
    found, weights = offer.checkpoint, offer.score.weights
    if found is None or weights is None:
        return None
    # Commands name a checkpoint by its step, which leads to the first one with the latest such global step.
    step = catalog.scale.step(found.outer_step)
    latest = max(one.outer_step for one in (found, *catalog.stored) if catalog.scale.step(one.outer_step) == step)
    named = next((one for one in catalog.stored if one.path.name == step_name(latest)), None)
    is_exact = found.weights.digest == weights.digest
    return KeptModel(
        checkpoint_step=found.outer_step,
        step=None if step == found.outer_step else step,
        is_exact=is_exact,
        steps_ahead=0.0 if is_exact else found.weights.step - weights.step,
        has_other_buffers=found.has_other_buffers,
        digest=None if named and named.weights.digest == found.weights.digest else found.weights.digest,
    )
