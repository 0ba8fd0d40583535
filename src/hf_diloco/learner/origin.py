"""Finds out whether the initial weights of a run are untrained, which decides whether its merges are whitened."""

from torch import Tensor

from hf_diloco.core.fragments import Fragment
from hf_diloco.protocol import messages as ms


class Origin:
    """Examines the weights that a learner supplies to a new run.

    Whitening harms a fine-tuning more than its absence harms a pre-training. Weights therefore count as untrained only
    if both of these hold:

    - None of the weight matrices is in the files that the model's configuration came from.
    - The model has normalization layers, and the scales of each are still equal. Training makes them differ, so this
      also recognizes trained weights that the script has loaded by hand.
    """

    def __init__(self) -> None:
        self._loaded: set[str] = set()
        self._has_scales = False
        self._is_trained = False

    @property
    def is_untrained(self) -> bool:
        """The verdict, once all weights have been recorded."""
        return self._has_scales and not self._is_trained

    @property
    def is_trained(self) -> bool:
        """Whether a recorded weight is known to be trained. Without normalization layers, neither may be known."""
        return self._is_trained

    def record_offer(self, offer: ms.OfferBase) -> None:
        """Record how the model compares with its files. This precedes its weights."""
        self._loaded = {tensor.name for tensor in offer.tensors}

    def record_fragment(self, fragment: Fragment, values: Tensor) -> None:
        """Record the flat values of a fragment."""
        for piece in fragment.slices:
            part = values[piece.offset : piece.offset + piece.num_parameters]
            self.record_tensor(piece.name, part.view(piece.shape))

    def record_tensor(self, name: str, values: Tensor) -> None:
        """Record a parameter or a buffer."""
        if not name.endswith("weight") or values.numel() < 2:
            return
        if values.dim() == 1:
            self._has_scales = True
            self._is_trained |= bool((values != values[0]).any())
        else:
            self._is_trained |= name in self._loaded
