"""Takes single outer steps with the rule that a run's settings select."""

from hf_diloco.algorithm.arithmetic import Arithmetic
from hf_diloco.algorithm.recipe import new_outer_optimizer
from hf_diloco.algorithm.rules.base import Context


class OuterSteps:
    """Updates ``value``, the flat parameters of the first fragment of ``layout``, in place."""

    def __init__(self, value, layout, config, arithmetic=None):
        self.optimizer = new_outer_optimizer(value, layout.fragments[0], layout, config)
        self._value = value
        self._arithmetic = arithmetic or Arithmetic()

    def step(self, update, num_learners, **context):
        descent = self.optimizer.step(self._arithmetic, update.clone(), Context(num_learners, **context))
        self._arithmetic.descend_and_publish(self._value, descent.terms, self._value.clone(), "bf16")
