"""Messages between learners and the syncer.

Each message is a subclass of ``Message``, serialized by :mod:`hf_diloco.protocol.message_json`. Some have a payload
(one uint8 tensor). Messages with a payload, even an empty one, arrive in order. Messages without one may overtake them.

The modules of this package group the messages by job.
"""

# ruff: noqa: F403

from typing import NamedTuple

from hf_diloco.protocol.messages.auxiliary import *
from hf_diloco.protocol.messages.base import Message as Message
from hf_diloco.protocol.messages.data import *
from hf_diloco.protocol.messages.ending import *
from hf_diloco.protocol.messages.initial_model import *
from hf_diloco.protocol.messages.joining import *
from hf_diloco.protocol.messages.measuring import *
from hf_diloco.protocol.messages.merging import *
from hf_diloco.protocol.messages.routing import *
from hf_diloco.protocol.messages.script_results import *
from hf_diloco.protocol.messages.training import *
from hf_diloco.protocol.messages.versions import *


class Send(NamedTuple):
    """An action that tells the syncer to send a message to the given learners."""

    learner_ids: tuple[int, ...]
    message: Message
