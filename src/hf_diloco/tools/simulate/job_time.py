"""Estimates the time from the first call of ``train()`` until the model is written.

All learners have the base model, and share the data. `benchmarks/network/whole_job_virtual.py`
compares the estimates with simulated runs.
"""

from dataclasses import replace

from hf_diloco.protocol.link_meter import NUM_PROBES, probe_bytes
from hf_diloco.protocol.syncer.transfers.link_policy import LinkSteps, finest_format, plan_links, relative_size
from hf_diloco.tools.simulate.plan import Needs, Site


def job_seconds(
    needs: Needs, site: Site, num_steps: int, *, is_syncer_at_home: bool = False, others_join_late: bool = False
) -> float:
    """Estimate the duration of a job that takes one machine ``num_steps`` steps.

    A syncer at home runs on the first learner's machine, so all other learners share that machine's link. If they
    join just after its first merges, they download those before they train.
    """
    num_local = int(is_syncer_at_home)
    num_remote = site.num_learners - num_local
    if not num_remote:
        return num_steps * site.step_seconds
    link = _link_to_home(needs, site, num_remote) if is_syncer_at_home else needs.link_steps(site)
    links = [link] * num_remote + [LinkSteps()] * num_local
    num_parameters, num_fragments = needs.layout.num_parameters, needs.layout.num_fragments
    upload = plan_links(needs.resolved_config, dict(enumerate(links)), num_parameters=num_parameters).uploads[0]
    if upload.needed_speedup is not None:  # such learners get no data
        return num_steps * site.step_seconds

    probe_steps = link.upload * NUM_PROBES * probe_bytes(num_parameters) / (2 * num_parameters)
    delivery_steps = link.upload * relative_size(upload.wire_format)
    merge_steps = num_fragments / needs.max_merges_per_second(site) / site.step_seconds
    if not is_syncer_at_home:
        return (probe_steps + num_steps / site.num_learners + max(delivery_steps, merge_steps)) * site.step_seconds
    # The local learner trains while the others do not.
    idle_steps = delivery_steps
    if others_join_late:
        idle_steps += probe_steps + link.download * relative_size(finest_format(link.download / upload.interval))
    training_steps = min((num_steps + num_remote * idle_steps) / site.num_learners, num_steps)
    return (training_steps + merge_steps) * site.step_seconds


def _link_to_home(needs: Needs, site: Site, num_remote: int) -> LinkSteps:
    remote = replace(site, num_learners=num_remote)
    upload = needs.link_steps(replace(remote, syncer_mbit=site.downstream.learner_mbit)).upload
    download = needs.link_steps(replace(remote, syncer_mbit=site.learner_mbit)).download
    return LinkSteps(upload, download)
