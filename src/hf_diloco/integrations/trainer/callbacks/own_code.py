"""Tells the callbacks of a script or its framework from those of Transformers and hf-diloco."""

from transformers import TrainerCallback


def handles(callback: TrainerCallback, *events: str) -> bool:
    """Return whether the script or its framework has given a callback code for any of the events."""
    modules = (getattr(getattr(callback, event, None), "__module__", None) or "" for event in events)
    return not all(module.startswith(("transformers.", "hf_diloco.")) for module in modules)
