"""Links a learner's last checkpoint into ``output_dir``, where a script looks for it after ``train()``."""

import logging
from pathlib import Path

from hf_diloco.integrations.shared.position import set_aside
from hf_diloco.integrations.shared.saving.results import locked
from hf_diloco.integrations.trainer.saving.checkpoints import position_in
from hf_diloco.integrations.trainer.saving.directories import is_assigned, is_published, read_state
from hf_diloco.protocol.ancestry import Relation
from hf_diloco.storage.files import link_tree

logger = logging.getLogger(__name__)


def publish_checkpoint(checkpoint: Path) -> None:
    """Give a checkpoint its name in ``output_dir``, unless another learner has done so."""
    own = checkpoint.absolute().parent
    run_key = _run_key(checkpoint)
    if not (run_key and is_assigned(own)):  # `save_total_limit` may have spared only the best checkpoint.
        return
    target = own.parent / checkpoint.name
    try:
        with locked(own.parent):
            if _run_key(target) == run_key:
                return
            for link in filter(is_published, own.parent.glob("checkpoint-*")):
                if link == target or not link.exists():
                    link.unlink()
            if target.exists():
                set_aside(target, target, Relation.FOREIGN)
            try:
                target.symlink_to(Path(own.name, checkpoint.name), target_is_directory=True)
            except OSError:  # The file system has no symbolic links.
                link_tree(checkpoint, target)
    except OSError as error:  # The script has yet to save its model.
        logger.warning("%s could not be linked into %s: %s", checkpoint, own.parent, error)


def _run_key(checkpoint: Path) -> str:
    return str(position_in(read_state(checkpoint)).get("run_key", ""))
