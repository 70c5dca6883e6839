# SPDX-License-Identifier: Apache-2.0
"""The modules of earlier releases that have moved.

Each has today's module, and those of its names that are now spelled otherwise or, as "module:name",
are elsewhere. Today's modules are relative to `scape`.
"""

ALIASES: dict[str, tuple[str, dict[str, str]]] = {
    "scape.adamw_state": ("_state.adamw", {}),
    "scape.arguments": ("_model.arguments", {}),
    "scape.audit": ("_step.audit", {}),
    "scape.backward": (
        "_step.backward",
        {
            "Observer": "_step.gradient_queue:Observer",
            "CANNOT_DROP": "_step.gradient_queue:CANNOT_DROP",
        },
    ),
    "scape.bucket": ("_engine.parameter_set", {"Bucket": "ParameterSet"}),
    "scape.communicator": ("_comm.communicator", {}),
    "scape.control": ("_step.agreement", {"Control": "StepAgreement"}),
    "scape.declared": ("_model.plain_sharding", {"Declared": "PlainSharding"}),
    "scape.engine": ("_engine.engine", {}),
    "scape.engine_state": (
        "_state.record",
        {name: f"_compat.engine_state:{name}" for name in ("EngineState", "compose", "zeros")},
    ),
    "scape.feed": ("_step.gradient_queue", {"Feed": "GradientQueue"}),
    "scape.flat_gradient": ("_compat.flat_gradient", {}),
    "scape.gradient_watch": ("_step.gradient_watch", {}),
    "scape.groups": ("_model.groups", {}),
    "scape.heap": ("_comm.heap", {}),
    "scape.integrations.checkpoint_files": ("integrations._shared.checkpoint_files", {}),
    "scape.integrations.clipping": ("integrations._shared.clipping", {}),
    "scape.integrations.consolidation": (
        "_compat.consolidation",
        {"PATIENCE_SECONDS": "integrations._shared.saving:PATIENCE_SECONDS"},
    ),
    "scape.integrations.conversion": ("integrations._shared.conversion", {}),
    "scape.integrations.freed_gradients": ("integrations._shared.freed_gradients", {}),
    "scape.integrations.lightning_checkpoints": ("integrations._shared.lightning_checkpoints", {}),
    "scape.integrations.options": ("integrations._shared.options", {}),
    "scape.integrations.prepared_optimizer": ("integrations._shared.prepared_optimizer", {}),
    "scape.integrations.pretraining": ("integrations._shared.pretraining", {}),
    "scape.integrations.saving": ("integrations._shared.saving", {}),
    "scape.integrations.sketch": (
        "_step.sketch",
        {"mean_gradient_norm": "_compat.sketch:mean_gradient_norm"},
    ),
    "scape.integrations.untrained_models": ("integrations._shared.untrained_models", {}),
    "scape.joint": ("_step.joint", {}),
    "scape.listing": ("_step.group_tracker", {"Listing": "GroupTracker"}),
    "scape.local_optimizer": ("_step.local_optimizer", {}),
    "scape.local_state": ("_state.local", {}),
    "scape.loss_scale": ("_step.loss_scale", {}),
    "scape.node": ("_compat.node", {}),
    "scape.optimizer_base": ("_optimizer_base", {}),
    "scape.optimizer_state": ("_optimizer_state", {}),
    "scape.parallel": (
        "_model.parallel",
        {"Ranks": "_comm.topology:Ranks", "ranks_of": "_comm.topology:ranks_of"},
    ),
    "scape.parameters": (
        "_model.parameters",
        {
            "check_options": "_compat.parameters:check_options",
            "FlatParameters": "_compat.parameters:FlatParameters",
        },
    ),
    "scape.planner": ("_state.dcp", {}),
    "scape.private_groups": ("_comm.private_groups", {}),
    "scape.rank_files": ("_state.rank_files", {}),
    "scape.rank_local": ("_model.rank_local", {}),
    "scape.replica_keys": ("_state.replica_keys", {"Replica": "ReplicaKey"}),
    "scape.saved_state": ("_state.load", {"parse_state": "_compat.engine_state:parse_state"}),
    "scape.second_optimizer": ("_step.second_optimizer", {}),
    "scape.selection": ("_model.selection", {}),
    "scape.sliced_node": ("_compat.sliced_node", {}),
    "scape.state": (
        "_state.format",
        {"SavedState": "_state.load:SavedState", "bucket_key": "record_key"},
    ),
    "scape.state_conversion": (
        "_state.transfer",
        {"Conversion": "_compat.state_conversion:Conversion"},
    ),
    "scape.state_layout": (
        "_state.geometry",
        {name: f"_compat.state_layout:{name}" for name in ("Layout", "Run", "layout_of")},
    ),
    "scape.state_names": ("_state.names", {"match_buckets": "match_sets"}),
    "scape.state_transfer": ("_compat.state_transfer", {}),
    "scape.step": ("_step.step", {}),
    "scape.survey": ("_model.inventory", {"Survey": "ModelInventory"}),
    "scape.sync": ("_step.replica", {"Squares": "_step.step:Squares", "Sync": "Replica"}),
    "scape.tensor_table": ("_model.tensor_table", {}),
    "scape.topology": ("_comm.topology", {}),
    "scape.worker": ("_step.worker", {}),
}
