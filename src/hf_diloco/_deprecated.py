"""Backward compatibility for the import paths of earlier releases, which emit a warning with the new path."""

from __future__ import annotations

import functools
import importlib
import operator
import warnings
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, TypeVar, cast

_PREFIX = "hf_diloco."
_Class = TypeVar("_Class", bound=type[Any])
_Function = TypeVar("_Function", bound=Callable[..., Any])

# A former module, and the modules that now hold its contents.
MOVED_MODULES: dict[str, list[str]] = {
    "algorithm.balance": ["algorithm.rules.retired"],
    "algorithm.state_average": ["algorithm.auxiliary_average"],
    "algorithm.step_rule": ["algorithm.rules.default"],
    "chaos.island": ["chaos.network"],
    "chaos.storm": ["chaos.injector"],
    "cli.guarded": ["cli.guard"],
    "cli.launchers": ["launcher.commands"],
    "cli.local_run": ["launcher.local", "monitoring.formatting"],
    "cli.notices": ["monitoring.notices"],
    "cli.processes": ["processes.child", "launcher.commands", "launcher.devices"],
    "cli.settings": ["cli.options", "launcher.commands"],
    "cli.shared": [],
    "cli.shared.launchers": ["launcher.commands", "launcher.devices"],
    "cli.shared.local_run": ["launcher.local", "launcher.supervisor"],
    "cli.shared.metrics": ["monitoring.metrics"],
    "cli.shared.notices": ["monitoring.notices"],
    "cli.shared.run_status": ["monitoring.status"],
    "cli.shared.settings": ["cli.options", "launcher.commands"],
    "cli.shared.table": ["monitoring.display"],
    "cli.shared.words": ["monitoring.formatting"],
    "cli.supervised": ["processes.child"],
    "cli.table": ["monitoring.display", "monitoring.formatting"],
    "core.ancestry": ["protocol.ancestry"],
    "core.arithmetic": ["algorithm.arithmetic"],
    "core.clock": ["protocol.syncer.open_rounds"],
    "core.codec": ["algorithm.codec"],
    "core.coverage": ["data.leases.coverage"],
    "core.data_bookmark": ["data.leases.bookmark"],
    "core.data_cursor": ["data.leases.cursor"],
    "core.data_ledger": ["data.leases.ledger"],
    "core.data_quarantine": ["data.leases.quarantine"],
    "core.data_records": ["protocol.data_records"],
    "core.data_shard_leases": ["data.leases.file_leases"],
    "core.data_shards": ["data.leases.catalog"],
    "core.data_state": ["data.leases.state"],
    "core.ending": ["protocol.syncer.ending"],
    "core.fault_detection": ["protocol.syncer.fault_detection"],
    "core.flow": ["protocol.syncer.flow"],
    "core.learner_counters": ["protocol.learner.counters"],
    "core.local_fragment": ["protocol.learner.local_fragment"],
    "core.loss_spikes": ["protocol.syncer.loss_spikes"],
    "core.members": ["protocol.syncer.members"],
    "core.merge": ["algorithm.merge", "algorithm.weighting", "legacy.merge"],
    "core.message_json": ["protocol.message_json"],
    "core.messages": ["protocol.messages"],
    "core.open_rounds": ["protocol.syncer.open_rounds"],
    "core.orthogonalize": ["algorithm.orthogonalize"],
    "core.outer": ["legacy.outer"],
    "core.own_fragment": ["protocol.learner.local_fragment"],
    "core.pace": ["protocol.pace"],
    "core.participation": ["protocol.syncer.participation"],
    "core.progress": ["protocol.learner.state"],
    "core.rounds": ["protocol.syncer.rounds"],
    "core.shard_messages": ["protocol.shard_messages"],
    "core.shards": ["protocol.shards"],
    "core.shares": ["protocol.syncer.shares"],
    "core.state_limits": ["core.auxiliary"],
    "data.custom_loaders": ["data.sources.custom_loaders"],
    "data.fingerprint": ["data.sources.fingerprint"],
    "data.open_shard": ["data.readers.files.open_file"],
    "data.orders": ["data.readers.orders"],
    "data.read_errors": ["data.readers.read_errors"],
    "data.readers": ["data.sources.source", "data.readers.batch", "data.readers.indexed", "data.readers.sequential"],
    "data.sampler_order": ["data.sources.sampler_order"],
    "data.samplers": ["data.sources.samplers"],
    "data.shard_assignment": ["data.partition.assignment"],
    "data.shard_mixer": ["data.readers.files.mixer"],
    "data.shard_names": ["data.readers.files.names"],
    "data.shard_reader": ["data.readers.files.reader"],
    "data.sharding": ["data.partition.datasets"],
    "data.sources": ["data.sources.inspection"],
    "data.split_stream": ["data.readers.files.split_stream"],
    "data.stream_shard": ["data.partition.streams"],
    "data.stream_sources": ["data.sources.streams"],
    "data.stream_stages": ["data.readers.files.stream_stages"],
    "integrations.arguments": ["integrations.shared.arguments"],
    "integrations.autoattach.source": ["integrations.shared.lookahead"],
    "integrations.autoattach.stages": ["integrations.shared.lookahead"],
    "integrations.checkpoints": ["integrations.trainer.checkpoints"],
    "integrations.directories": ["integrations.trainer.directories"],
    "integrations.distribution": ["integrations.shared.distribution"],
    "integrations.loop_data": ["integrations.loop.data"],
    "integrations.membership": ["integrations.shared.membership", "data.sources.samplers"],
    "integrations.model_files": ["integrations.shared.model_files"],
    "integrations.outputs": ["integrations.trainer.outputs"],
    "integrations.preprocessors": ["integrations.shared.preprocessors"],
    "integrations.schedules": ["integrations.shared.schedules"],
    "integrations.sentence_model": ["integrations.shared.sentence_model"],
    "integrations.shared.connection": ["integrations.shared.learner_id"],
    "integrations.trainer_data": ["integrations.trainer.data"],
    "integrations.trainer_hooks": ["integrations.shared.overrides"],
    "integrations.trainer_loss": ["integrations.trainer.loss"],
    "integrations.trainer_stack": ["integrations.trainer.stack", "integrations.trainer.adapter"],
    "learner.adapters": ["model.adapters"],
    "learner.auxiliary.last_upload": ["protocol.learner.last_upload"],
    "learner.changing_state": ["learner.auxiliary.watcher", "learner.auxiliary.sender"],
    "learner.constants": ["learner.auxiliary.loading"],
    "learner.data": ["data.partition.datasets"],
    "learner.data_client": ["learner.data.client"],
    "learner.data_workers": ["learner.preemption"],
    "learner.departure": ["protocol.learner.departure"],
    "learner.drain": ["protocol.learner.departure"],
    "learner.feed": ["learner.data.feed"],
    "learner.gathering": ["model.gathering"],
    "learner.launchers": ["processes.guard"],
    "learner.learner": ["learner.leader"],
    "learner.operations": ["protocol.learner.state", "learner.agreement"],
    "learner.optimizer_steps": ["learner.warm_up"],
    "learner.parameters": ["model.parameters"],
    "learner.ranks": ["learner.agreement"],
    "learner.scheduler_steps": ["protocol.learner.position"],
    "learner.shard_feed": ["learner.data.file_feed"],
    "learner.snapshots": ["model.snapshots"],
    "learner.stored": ["model.stored"],
    "learner.tokens": ["data.tokens"],
    "learner.undone": ["learner.overwrite_check"],
    "learner.zero": ["model.zero"],
    "links.agent": ["links.torch_rpc.agent"],
    "links.buffers": ["links.host.buffers"],
    "links.channel": ["links.host.channel"],
    "links.child": ["links.host.helper"],
    "links.courier": ["links.torch_rpc.client"],
    "links.door": ["links.port.listener"],
    "links.gateway": ["links.torch_rpc.server"],
    "links.handshake": ["links.port.handshake"],
    "links.listening": ["links.port.handshake"],
    "links.loop": ["links.host.loop"],
    "links.port.door": ["links.port.listener"],
    "links.received": ["links.inbox"],
    "links.relay": ["links.port.relay"],
    "links.rpc": ["legacy.links", "links.learner_end", "links.syncer_end"],
    "links.sandbox": ["links.torch_rpc.sandbox"],
    "links.tls": ["links.port.tls"],
    "links.token": ["links.port.token"],
    "links.torch_rpc.courier": ["links.torch_rpc.client"],
    "links.torch_rpc.gateway": ["links.torch_rpc.server"],
    "links.torch_rpc.zygote": ["links.torch_rpc.fork_server"],
    "links.wire": ["links.torch_rpc.wire"],
    "links.zygote": ["links.torch_rpc.fork_server"],
    "protocol.learner.state_budget": ["protocol.learner.auxiliary_budget"],
    "report.story": ["report.timeline"],
    "storage.run_length": ["protocol.length"],
    "storage.state_journal": ["storage.auxiliary_journal"],
    "storage.retention": ["storage.checkpoint", "storage.evaluated"],
    "storage.script_results": ["catalog.scores", "storage.status_file"],
    "syncer.accounting": ["syncer.status.accounting"],
    "syncer.admission": ["storage.run_spec", "syncer.learners.admission", "legacy.syncer"],
    "syncer.bad_data": ["syncer.data.bad_data"],
    "syncer.bottleneck": ["syncer.status.bottleneck"],
    "syncer.branching": ["syncer.history.branching"],
    "syncer.checkpoint": ["storage.checkpoint"],
    "syncer.checkpointing": ["syncer.history.checkpointing"],
    "syncer.constants": ["syncer.learners.auxiliary"],
    "syncer.continuation": ["syncer.history.continuation"],
    "syncer.data": ["syncer.data.distribution"],
    "syncer.differences": ["storage.global_model.differences"],
    "syncer.disk": [],
    "syncer.disk.checkpoint": ["storage.checkpoint"],
    "syncer.disk.events": ["storage.events"],
    "syncer.disk.files": ["storage.files"],
    "syncer.disk.fragment_files": ["storage.fragment_files"],
    "syncer.disk.journal": ["storage.journal", "legacy.syncer"],
    "syncer.disk.resumption": ["syncer.history.resumption"],
    "syncer.disk.rollback": ["storage.rollback"],
    "syncer.disk.run_directory": ["storage.run_directory"],
    "syncer.disk.run_format": ["storage.run_format"],
    "syncer.disk.saved_run": ["storage.saved_run", "catalog.migration"],
    "syncer.disk.saver": ["storage.saver"],
    "syncer.disk.status_file": ["storage.status_file"],
    "syncer.disk.tape": ["storage.tape"],
    "syncer.disk.tape_parts": ["storage.tape_parts"],
    "syncer.distribution": ["syncer.data.distribution"],
    "syncer.evaluation": ["syncer.learners.evaluation"],
    "syncer.evictions": ["syncer.learners.evictions"],
    "syncer.export": ["syncer.export.model_directory"],
    "syncer.extension": ["syncer.history.extension", "legacy.syncer"],
    "syncer.gate": ["storage.global_model.gate"],
    "syncer.hangs": ["protocol.syncer.hangs"],
    "syncer.health": ["syncer.status.health"],
    "syncer.history": ["storage.saved_run"],
    "syncer.history.best_models": ["catalog.catalog"],
    "syncer.history_check": ["syncer.history.history_check"],
    "syncer.initialization": ["storage.global_model.initialization"],
    "syncer.inspection": ["syncer.merge.updates"],
    "syncer.learners.constants": ["syncer.learners.auxiliary"],
    "syncer.learners.script_evaluation": ["syncer.learners.score_reports"],
    "syncer.learners.deliveries": ["protocol.syncer.deliveries"],
    "syncer.learners.hangs": ["protocol.syncer.hangs"],
    "syncer.learners.interruptions": ["protocol.syncer.interruptions"],
    "syncer.learners.workload": ["protocol.syncer.workload"],
    "syncer.ledger": ["syncer.status.accounting"],
    "syncer.merge.rivals": ["protocol.syncer.rivals"],
    "syncer.merging": ["syncer.merge.merging"],
    "syncer.mirror": [],
    "syncer.mirror.background": ["storage.mirror.background"],
    "syncer.mirror.final_model": ["storage.mirror.final_model"],
    "syncer.mirror.ownership": ["storage.mirror.ownership"],
    "syncer.mirror.restore": ["syncer.history.restore"],
    "syncer.mirror.store": ["storage.mirror.store"],
    "syncer.mirror.upload": ["storage.mirror.upload"],
    "syncer.model_card": ["syncer.export.model_card"],
    "syncer.overlap": ["syncer.data.overlap"],
    "syncer.published": ["storage.global_model.published"],
    "syncer.recovery": ["syncer.history.recovery"],
    "syncer.roster": ["storage.run_spec", "syncer.learners.admission", "syncer.status.accounting"],
    "syncer.run_directory": ["storage.run_directory"],
    "syncer.saved_run": ["storage.saved_run"],
    "syncer.saver": ["storage.saver"],
    "syncer.state": ["storage.global_model.state"],
    "syncer.supply": ["storage.global_model.initialization"],
    "syncer.tape": ["storage.tape"],
    "syncer.terms": ["storage.run_spec", "syncer.learners.admission", "legacy.syncer"],
    "syncer.updates": ["syncer.merge.updates"],
    "syncer.weight_files": ["syncer.export.weight_files"],
}
# Single names that were renamed or left their module.
MOVED_NAMES = {
    "algorithm.outer.OuterOptimizer": "legacy.outer.OuterOptimizer",
    "chaos.faults.storm": "chaos.faults.fault_schedule",
    "chaos.report.judge": "chaos.report.build_report",
    "chaos.report.unaccounted": "chaos.report.accounting_errors",
    "chaos.storm.Happening": "chaos.injector.InjectedFault",
    "chaos.storm.Storm": "chaos.injector.FaultInjector",
    "cli.chaos.StormyRun": "cli.chaos.ChaosRun",
    "cli.guard.Guard": "processes.guard.Guard",
    "cli.guard.main": "processes.guard.main",
    "cli.guard.stop_signals": "processes.guard.stop_signals",
    "cli.options.script_words": "cli.options.script_command",
    "cli.shared.settings.script_words": "cli.options.script_command",
    "core.data_bookmark.write_bookmark": "legacy.data.write_bookmark",
    "core.orthogonalize.is_classifier": "algorithm.rules.retired.is_classifier",
    "core.own_fragment.Cut": "protocol.learner.local_fragment.PendingUpdate",
    "core.own_fragment.OwnFragment": "protocol.learner.local_fragment.LocalFragment",
    "core.own_fragment.Settled": "protocol.learner.local_fragment.AppliedVersion",
    "core.own_fragment.Shipped": "protocol.learner.local_fragment.SentUpdate",
    "core.settings.minimal_settings": "core.given_settings.minimal_settings",
    "core.settings.predates_0_6": "core.settings.has_legacy_decay",
    "core.settings.without_fixed_waits": "core.given_settings.without_fixed_waits",
    "data.fingerprint.is_one_shot": "legacy.data.is_one_shot",
    "data.fingerprint.stream_fingerprint": "legacy.data.stream_fingerprint",
    "data.fingerprint.stream_fingerprints": "legacy.data.stream_fingerprints",
    "data.fingerprint.table_fingerprints": "legacy.data.table_fingerprints",
    "data.open_shard.OpenShard": "data.readers.files.open_file.OpenFile",
    "data.shard_mixer.ShardMixer": "data.readers.files.mixer.FileMixer",
    "data.shard_names.ShardName": "data.readers.files.names.FileName",
    "data.shard_reader.ShardBatch": "data.readers.files.reader.FileBatch",
    "data.shard_reader.ShardReader": "data.readers.files.reader.FileReader",
    "data.sharding.unsharded": "legacy.data.unsharded",
    "data.split_stream.MAX_OPEN_SHARDS": "data.readers.files.split_stream.MAX_OPEN_FILES",
    "data.split_stream.Shard": "data.readers.files.split_stream.StreamFile",
    "data.split_stream.WeightedShards": "data.readers.files.split_stream.WeightedFiles",
    "integrations.autoattach.source.uses_hf_diloco": "integrations.shared.lookahead.joins_later",
    "integrations.autoattach.source.uses_trainer": "integrations.shared.lookahead.trains_later",
    "integrations.trainer.user_files.mirror": "integrations.trainer.user_files.link_user_files",
    "integrations.trainer_hooks.MethodHook": "integrations.shared.overrides.Override",
    "learner.constants.adopt_constants": "learner.auxiliary.loading.load_auxiliary",
    "learner.joining.Patience": "learner.joining.JoinTimeout",
    "learner.learner.Learner": "learner.leader.Leader",
    "learner.operations.Kind": "protocol.learner.operations.OperationKind",
    "learner.overwrite_check.Undone": "learner.overwrite_check.OverwriteCheck",
    "launcher.join.hold_identity": "legacy.identity.hold_identity",
    "learner.preemption.spare": "learner.preemption._shield_data_workers",
    "learner.preemption.spare_no_more": "learner.preemption._unshield_data_workers",
    "learner.shard_feed.ShardFeed": "learner.data.file_feed.FileFeed",
    "learner.undone.Undone": "learner.overwrite_check.OverwriteCheck",
    "learner.warm_up.has_learned": "learner.warm_up.has_optimizer_state",
    "learner.warm_up.scheduled_rates": "learner.step_hooks.scheduled_rates",
    "links.courier.Courier": "links.torch_rpc.client.RpcClient",
    "links.courier.in_words": "links.torch_rpc.client.describe_disconnect",
    "links.direct.connection.Kind": "links.direct.connection.FrameKind",
    "links.gateway.Gateway": "links.torch_rpc.server.RpcServer",
    "links.host.loop.UNTOLD_TIMEOUT_SECONDS": "links.host.loop.DEFAULT_TIMEOUT_SECONDS",
    "links.port.tls.door_context": "links.port.tls.server_context",
    "links.learner_end.RpcLearnerLink": "legacy.links.RpcLearnerLink",
    "links.syncer_end.RpcSyncerLinks": "legacy.links.RpcSyncerLinks",
    "links.torch_rpc.courier.Courier": "links.torch_rpc.client.RpcClient",
    "links.torch_rpc.courier.in_words": "links.torch_rpc.client.describe_disconnect",
    "links.torch_rpc.gateway.Gateway": "links.torch_rpc.server.RpcServer",
    "processes.child.Leash": "processes.child.StopChannel",
    "processes.lifecycle.Kind": "processes.lifecycle.EventKind",
    "protocol.data_records.SHARD_SIZE": "protocol.data_records.FILE_SIZE",
    "protocol.data_records.ShardLease": "protocol.data_records.Lease",
    "protocol.data_records.ShardList": "protocol.data_records.FileList",
    "protocol.data_records.shard_key": "protocol.data_records.file_key",
    "protocol.learner.state.Kind": "protocol.learner.operations.OperationKind",
    "protocol.learner.state.Progress": "protocol.learner.state.LearnerState",
    "protocol.messages.NeedConstants": "protocol.messages.NeedAuxiliary",
    "protocol.messages.Statistic": "protocol.messages.AuxiliaryUpdate",
    "protocol.messages.SupplyConstant": "protocol.messages.SupplyAuxiliary",
    "protocol.messages.WIRE_FORMATS": "core.settings.WIRE_FORMATS",
    "protocol.pace.RoundsConfig": "core.settings.SyncerConfig",
    "protocol.syncer.rounds.RoundsConfig": "core.settings.SyncerConfig",
    "protocol.syncer.rounds.grace_seconds": "protocol.pace.grace_seconds",
    "report.charts.timeline": "report.charts.overview",
    "report.story.Spell": "report.timeline.StateSpan",
    "report.story.Story": "report.timeline.Timeline",
    "simulate.recording.Life": "simulate.recording.LearnerProcess",
    "simulate.taped_run.Counted": "simulate.taped_run.TokenCounter",
    "storage.run_directory.link_or_copy": "storage.files.link_or_copy",
    "storage.run_directory.link_tree": "storage.files.link_tree",
    "storage.saved_run.put_newer_aside": "storage.saved_run.archive_newer_checkpoints",
    "storage.saved_run.run_of_step": "storage.saved_run.run_at_step",
    "storage.saved_run.traces": "storage.saved_run.read_history",
    "syncer.disk.rollback.pending_rollback": "legacy.rollback.pending_rollback",
    "syncer.merge.updates.Inspector": "protocol.syncer.fault_detection.FaultDetector",
    "syncer.roster.Terms": "storage.run_spec.RunSpec",
    "syncer.run.Run": "syncer.run.RunCoordinator",
    "syncer.supply.Supply": "storage.global_model.initialization.InitialModel",
    "syncer.terms.Terms": "storage.run_spec.RunSpec",
    "syncer.terms.fragments_misfit": "syncer.learners.admission.num_fragments_error",
    "syncer.terms.undivided_data": "legacy.syncer.unsharded_data_warning",
}


def moved_attributes(module_name: str) -> Callable[[str], Any]:
    """Return a module-level ``__getattr__`` that resolves moved or renamed names with a deprecation warning."""
    old_module = module_name.removeprefix(_PREFIX)

    def resolve(name: str) -> Any:
        if name == "__all__" and old_module in MOVED_MODULES:  # for `from module import *`
            return _public_names(old_module)
        candidates = [f"{module}.{name}" for module in MOVED_MODULES.get(old_module, [])]
        if moved := MOVED_NAMES.get(f"{old_module}.{name}"):
            candidates = [moved]
        for candidate in [] if name.startswith("_") else candidates:
            new_module, _, new_name = candidate.rpartition(".")
            module = importlib.import_module(_PREFIX + new_module)
            if hasattr(module, new_name):
                _warn(f"{module_name}.{name}", _PREFIX + candidate)
                return getattr(module, new_name)
        raise AttributeError(f"module {module_name!r} has no attribute {name!r}")

    return resolve


def _public_names(old_module: str) -> list[str]:
    names = {old.rpartition(".")[2] for old in MOVED_NAMES if old.rpartition(".")[0] == old_module}
    for new_module in MOVED_MODULES[old_module]:
        names.update(vars(importlib.import_module(_PREFIX + new_module)))
    return sorted(name for name in names if not name.startswith("_"))


def renamed(**new_names: str) -> Callable[[_Class], _Class]:
    """Return a class decorator that keeps the former names of attributes and constructor arguments working."""

    def decorate(cls: _Class) -> _Class:
        def describe(old: str) -> str:
            return f"{cls.__module__}.{cls.__name__}.{old}"

        def forward(self: Any, old: str) -> Any:
            _warn(describe(old), new_names[old])
            return operator.attrgetter(new_names[old])(self)

        cls.__init__ = _accept_old_names(cls.__init__, new_names, describe)
        for old in new_names:
            setattr(cls, old, property(functools.partial(forward, old=old)))
        return cls

    return decorate


def moved_method(old: str, new: str) -> Callable[..., Any]:
    """Return a stand-in for the method ``old``, which has become the function ``new`` of a higher layer."""
    module, _, name = new.rpartition(".")

    def call(*args: Any, **kwargs: Any) -> Any:
        _warn(old, _PREFIX + new)
        return getattr(importlib.import_module(_PREFIX + module), name)(*args, **kwargs)

    return call


def renamed_arguments(**new_names: str) -> Callable[[_Function], _Function]:
    """Return a function decorator that keeps the former names of keyword arguments working."""

    def decorate(function: _Function) -> _Function:
        return _accept_old_names(function, new_names, lambda old: f"The argument {old} of {function.__qualname__}")

    return decorate


def _accept_old_names(function: _Function, new_names: dict[str, str], describe: Callable[[str], str]) -> _Function:
    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        for old in new_names.keys() & kwargs.keys():
            _warn(describe(old), new_names[old])
            kwargs[new_names[old]] = kwargs.pop(old)
        return function(*args, **kwargs)

    return cast(_Function, call)


def _warn(old: str, new: str) -> None:
    warnings.warn(f"{old} is deprecated. Use {new} instead.", DeprecationWarning, stacklevel=3)


class MovedModuleFinder:
    """Import hook that provides the modules in ``MOVED_MODULES``."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith(_PREFIX) or (targets := MOVED_MODULES.get(name.removeprefix(_PREFIX))) is None:
            return None
        # Inheriting from importlib.abc.Loader would slow down every start by importing importlib.resources.
        return ModuleSpec(name, self, is_package=not targets)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = moved_attributes(module.__name__)
