"""The base class of all messages."""

from dataclasses import dataclass, field
from typing import dataclass_transform

SUBCLASSES: list[type[Message]] = []  # including indirect ones


@dataclass_transform(frozen_default=True, kw_only_default=True, field_specifiers=(field,))
@dataclass(frozen=True)
class Message:
    """A message between a learner and the syncer. Every subclass is a frozen dataclass with keyword-only fields."""

    def __init_subclass__(cls) -> None:
        SUBCLASSES.append(dataclass(frozen=True, kw_only=True)(cls))
