"""Finds the tokenizer or processor of a script that passed no ``processing_class``, or only a part of it."""

import logging
from typing import Any

from torch import nn
from torch.utils.data import DataLoader
from transformers import FeatureExtractionMixin, PreTrainedTokenizerBase, ProcessorMixin, Trainer
from transformers.image_processing_base import ImageProcessingMixin

from hf_diloco.integrations.shared.setup.script_objects import instances, scopes

logger = logging.getLogger(__name__)

_KINDS = (PreTrainedTokenizerBase, ImageProcessingMixin, FeatureExtractionMixin, ProcessorMixin)


def find_preprocessors(model: nn.Module, given: Any = None) -> list[Any]:
    """Search the variables on the call stack for a tokenizer, image processor, feature extractor and processor.

    At most one object of each type is returned. As in ``Trainer.save_model``, the data collator's tokenizer is
    preferred, followed by an object with the same ``name_or_path`` as the model. Ambiguous types are skipped.

    The script's ``processing_class`` is ``given``. Speech and vision recipes often pass only the feature extractor or
    image processor. The rest of their processor is then found, and ``given`` is last, so that its files prevail.
    """
    if given is not None and not isinstance(given, FeatureExtractionMixin | ImageProcessingMixin):
        return [given] if hasattr(given, "save_pretrained") else []
    variables: list[Any] = []
    for scope in scopes():
        variables += [*scope.local.values(), *scope.module.values()]
    if given is not None:
        processors = instances(variables, ProcessorMixin)
        owners = [one for one in processors if any(part is given for part in vars(one).values())]
        if owners:
            return [owners[0], given]
        variables += [getattr(processor, "tokenizer", None) for processor in processors]
    collators = [trainer.data_collator for trainer in instances(variables, Trainer)[:1]]
    collators = collators or [loader.collate_fn for loader in instances(variables, DataLoader)]
    in_collators = [getattr(collator, name, None) for collator in collators for name in ("tokenizer", "processor")]
    origin = getattr(model, "name_or_path", None)
    found = []
    for kind in _KINDS if given is None else (PreTrainedTokenizerBase,):
        candidates = instances(in_collators, kind) or instances(variables, kind)
        matching = [one for one in candidates if origin and getattr(one, "name_or_path", None) == origin] or candidates
        if len(matching) == 1:
            found += matching
        elif matching:
            logger.warning(
                "The script has %d tokenizers or processors. Pass processing_class to export one with the model.",
                len(matching),
            )
    return found if given is None else [*found, given]
