"""Checks that a mirror which has reported success restores its run, and that it harms nothing else."""

import shutil
from dataclasses import replace

import torch

from fault_simulation.checks.applicability import Check, applies
from fault_simulation.checks.marks import expect, read_buffer, read_model
from fault_simulation.disk import EPOCH_SECONDS, ROOT
from fault_simulation.scheduler import scheduler
from fault_simulation.services import hf_diloco
from fault_simulation.store import Bucket, buckets
from fault_simulation.world import World
from hf_diloco.errors import DiLoCoError
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import latest_run
from hf_diloco.storage.status_file import Status
from hf_diloco.syncer.history.restore import restore_if_empty
from hf_diloco.syncer.history.resumption import Resumption
from hf_diloco.syncer.status.offers import describe_catalog


def reports_success(world: World) -> bool:
    """Return whether the status shows no error, and an upload that began after the mirror last lost an object."""
    status = world.main.status()
    if status.mirror_step is None or status.mirror_error is not None:
        return False
    return mirrored_at(status) > world.expired_at


def mirrored_at(status: Status) -> float:
    """Return a time just before the last successful upload began."""
    return status.time - status.mirror_age_seconds - EPOCH_SECONDS - 0.1  # the age is rounded


def check_mirror(world: World) -> None:
    """Check the mirror of the finished main run."""
    run, bucket = world.main, world.bucket
    expect(world.user_files.items() <= bucket.objects.items(), "mirror deletes: the user's files are gone")
    expect(bucket.writers <= {run.syncer.name}, f"mirror owner: it was changed by {sorted(bucket.writers)}")
    printed = [*run.syncer.process.output, *run.syncer.process.warnings]
    if run.has_had("fill_disk") and any("The mirror lacks" in line for line in printed):
        return  # the syncer has reported the failure, but a full disk can keep it from updating the status too
    if not applies(Check.MIRROR, reports_success(world)):
        is_excused = max(bucket.fails_until, bucket.denies_deletes_until, world.expired_at) > 0
        is_excused |= run.has_had("preempt", "fill_disk")
        expect(is_excused, f"mirror fails: on a healthy store: {run.status().mirror_error}")
        return
    final, final_buffer = read_model(run.directory.model), read_buffer(run.directory.model)
    if world.rng.random() < 0.3:
        scheduler.note("the model is moved away, and the syncer's command is repeated")
        shutil.rmtree(run.directory.model)
        hf_diloco("syncer", listen=run.job.address, run_dir=run.path, no_tls=True, mirror=run.options["mirror"])
    expect("model/model.safetensors" in bucket.objects, "mirror deletes: the final model is gone")
    buckets["replica"] = Bucket(dict(bucket.objects))
    directory = RunDirectory(ROOT / "restored")
    try:
        step = restore_if_empty(directory, "simulated://replica")
        expect(step == run.status().mirror_step, f"mirror restore: step {step} instead of {run.status().mirror_step}")
        hf_diloco("export", directory.path, ROOT / "exported")
    except DiLoCoError as error:
        scheduler.fail(f"mirror restore: {error}")
        return
    run.promises.lose_disks(mirrored_at(run.status()))
    resumption = Resumption(replace(latest_run(directory).run_spec.config, total_steps=None), directory)
    describe_catalog(status := Status(), resumption.catalog)
    run.promises.review(status, directory, run.job.evaluated)
    run.promises.check_files(directory, run.job.evaluated)
    restored = read_model(ROOT / "exported")
    expect(all(torch.equal(restored[name], final[name]) for name in final), "mirror restore: the model differs")
    expect(torch.equal(read_buffer(ROOT / "exported"), final_buffer), "mirror restore: the buffer differs")
