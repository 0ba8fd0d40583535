r"""Use Adam as the outer optimizer. From the root of the repository:

    hf-diloco launch --num-learners 2 \
        --outer-optimizer examples.outer_adam:outer_adam examples/quickstart.py

Pass the same option to a resume, to `hf-diloco shard` and to `hf-diloco replay`. See docs/extending.md.
"""

import torch


def outer_adam(parameters: list[torch.nn.Parameter]) -> torch.optim.Optimizer:
    """Create the optimizer for one fragment. Before each step, `grad` holds the merged pseudogradient.

    A pseudogradient is a distance in parameter space. With the usual tiny `eps`, Adam would move every parameter by
    about `lr`, however little the learners had moved it, and so undo their warm-up and decay. With `eps` equal to `lr`,
    it follows small updates and limits large ones. These values are a starting point and have not been tuned.
    """
    return torch.optim.Adam(parameters, lr=0.01, betas=(0.5, 0.95), eps=0.01)
