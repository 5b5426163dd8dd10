"""The private names of other libraries that loop/ and integrations/ use: the one list of them.

A new version of a library may drop any. Its source is read, because importing all takes long.
"""
import ast
import importlib.util
import re
from pathlib import Path

import harness

from viaduct.integrations.lightning.state import OF_TRAINER
from viaduct.loop.data.shard_formats import BY_SHARD

PACKAGE = harness.ROOT / "python/viaduct"
CONNECTOR = "lightning/pytorch/trainer/connectors/logger_connector"
# By the file that defines them.
FOREIGN = {
    # To capture and restore state, and to see which tensors have changed.
    "torch/_C/__init__.pyi": "_current_graph_task_id _version _indices _values _storage_Use_Count",
    "torch/nn/modules/module.py": """_parameters _buffers _modules _non_persistent_buffers_set
        _call_impl _forward_hooks _forward_pre_hooks _state_dict_pre_hooks
        _load_state_dict_pre_hooks _load_state_dict_post_hooks""",
    "torch/distributed/tensor/_api.py": "_local_tensor",
    "torch/amp/grad_scaler.py": "_growth_tracker",
    "torch/optim/lr_scheduler.py": "_last_lr _step_count _milestones _opt_called",
    "numpy/_core/multiarray.py": "_reconstruct",
    "torch/optim/optimizer.py": "_optimizer_step_post_hooks",
    "torch/storage.py": "_cdata",
    # To act at the end of a backward pass, and to know a step that only fills an optimizer's state.
    "torch/autograd/variable.py": "_execution_engine",
    "torch/distributed/checkpoint/state_dict.py": "_init_optim_state",
    # To see through wrappers and kinds of parallelism.
    "torch/__init__.py": "_C _dynamo",
    "torch/_compile.py": "_disable_dynamo",
    "torch/_dynamo/eval_frame.py": "_orig_mod",
    "torch/nn/parallel/distributed.py": """_ddp_params_and_buffers_to_ignore _ddp_init_helper
        _pre_forward _distributed_broadcast_coalesced _register_builtin_comm_hook
        _use_python_reducer _delay_all_reduce_params _divide_by_initial_world_size
        _assign_modules_buffers _sync_module_buffers""",
    "torch/distributed/algorithms/_checkpoint/checkpoint_wrapper.py": "_checkpoint_wrapped_module",
    "torch/distributed/distributed_c10d.py": "_get_default_store",
    "torch/distributed/fsdp/_common_utils.py": "_fsdp_wrapped_module _fsdp_flattened",
    "torch/distributed/fsdp/_flat_param.py": """_is_flat_param _params _param_infos
        _shared_param_infos""",
    "torch/distributed/fsdp/fully_sharded_data_parallel.py": "_flat_param",
    "torch/distributed/tensor/parallel/ddp.py": "_st_info",
    "torch/distributed/tensor/placement_types.py": "_StridedShard",
    # To know which sums of an unchanged program carry gradients.
    "torch/_C/_distributed_c10d.pyi": "_register_comm_hook _get_local_used_map",
    "torch/distributed/algorithms/join.py": "_join_config",
    "torch/distributed/fsdp/_fully_shard/_fsdp_state.py": """_root_pre_forward _lazy_init _is_root
        _state_ctx _fsdp_param_group _fsdp_param_groups _param_fqn""",
    # To tell an adapter's settings and state from those of the model that it wraps.
    "peft/peft_model.py": "_peft_config",
    "peft/tuners/tuners_utils.py": "_active_adapter",
    # To know whether a stream can be divided by shards.
    "datasets/iterable_dataset.py": "_distributed _ex_iterable " + " ".join(sorted(BY_SHARD)),
    "webdataset/filters.py": "_shuffle",
    # To go on inside an epoch of a Trainer, and to log and evaluate over all sites.
    "transformers/trainer.py": """_inner_training_loop _run_epoch _finalize_training _evaluate
        _maybe_log_save_evaluate _save_checkpoint _load_best_model _get_num_items_in_batch
        _get_train_sampler
        _determine_best_metric _globalstep_last_logged _signature_columns _internal_call
        _save_optimizer_and_scheduler""",
    "trl/trainer/dpo_trainer.py": "_precompute_ref_logps _compute_loss",
    "trl/trainer/kto_trainer.py": "_precompute_ref_logps",
    "accelerate/accelerator.py": """_models _optimizers _schedulers _custom_objects
        _is_accelerate_prepared""",
    "accelerate/data_loader.py": "_drop_last",
    # To name a collective that a site of one rank skips.
    "accelerate/utils/operations.py": "_reduce_across_processes",
    # To go on inside an epoch of Lightning, with its logged values.
    "lightning/pytorch/callbacks/model_checkpoint.py": """_last_global_step_saved
        _defer_save_until_validation _last_checkpoint_saved _last_time_checked""",
    "lightning/fabric/loggers/tensorboard.py": "_experiment _version",
    "lightning/pytorch/core/mixins/hparams_mixin.py": "_hparams _hparams_initial",
    "lightning/pytorch/utilities/parsing.py": "_hparams_name",
    "lightning/pytorch/core/module.py": "_trainer",
    "lightning/pytorch/loops/evaluation_loop.py": "_combined_loader _results",
    "lightning/pytorch/loops/fit_loop.py": "_data_fetcher",
    "lightning/pytorch/loops/training_epoch_loop.py": """_batches_that_stepped _results
        _broadcast_sigterm_tensor""",
    "lightning/pytorch/trainer/trainer.py": """_checkpoint_connector _logger_connector
        _signal_connector""",
    f"{CONNECTOR}/logger_connector.py": """_callback_metrics _logged_metrics _progress_bar_metrics
        _current_fx _first_loop_iter""",
    f"{CONNECTOR}/result.py": "_Metadata _Sync _ResultMetric _should",
    "torchmetrics/metric.py": "_update_count _computed",
    # To know whether Lightning's flag for SIGTERM may stay inside the site.
    "lightning/pytorch/trainer/connectors/signal_connector.py": """_original_handlers
        _sigterm_notifier_fn""",
    "lightning/pytorch/trainer/setup.py": "_val_check_time_interval",
    # To keep the settings of a program's own DDPStrategy.
    "lightning/pytorch/strategies/ddp.py": "_ddp_comm_hook _ddp_kwargs _timeout",
    "lightning/pytorch/strategies/strategy.py": "_checkpoint_io _precision_plugin",
}
LISTED = {name for names in FOREIGN.values() for name in names.split()}
MODULES = {"_composable", "_core",
           "_contextlib", "_functional_collectives"}        # only compared with those of callers
OF_PYTHON = {"_replace", "_asdict", "_fields", "_getframe", "_reconstructor", "_is_owned"}
# Of longer names.
PARTS = {"_runtime", "_per_second", "_time", "_degree", "_read_", "_hook", "_fully_shard"}


def nodes(*folders):
    return [node for folder in folders for path in (PACKAGE / folder).rglob("*.py")
            for node in ast.walk(ast.parse(path.read_text()))]


def defined(found):
    for node in found:
        if isinstance(node, (ast.FunctionDef, ast.ClassDef)):
            yield node.name
        elif isinstance(node, ast.arg):
            yield node.arg
        elif isinstance(getattr(node, "ctx", None), ast.Store):
            yield getattr(node, "attr", None) or getattr(node, "id", None)


def texts(found):
    """For getattr() and the like."""
    return {word for node in found if isinstance(node, ast.Constant) and isinstance(node.value, str)
            for word in node.value.split(".")}


def unlisted(names):
    """PyTorch documents its _foreach_ functions."""
    return {name for name in names if re.fullmatch(r"_(?!foreach_)[A-Za-z]\w*", name)} - (
        LISTED | MODULES | OF_PYTHON | PARTS)


def test_each_listed_name_exists(frameworks):
    missing = []
    for file, names in FOREIGN.items():
        package, _, inner = file.partition("/")
        path = Path(importlib.util.find_spec(package).origin).parent / inner
        found = list(ast.walk(ast.parse(path.read_text())))
        missing += [(file, name) for name in {*names.split()} - {*defined(found), *texts(found)}]
    assert missing == []


def test_the_list_has_the_names_that_are_used_and_no_others():
    found = nodes("common", "loop", "integrations", "adapter", "torchrun/gradients")
    used = {*texts(found), *".".join(OF_TRAINER).split("."), *BY_SHARD,
            *(node.attr for node in found if isinstance(node, ast.Attribute)),
            *(node.arg for node in found if isinstance(node, ast.keyword) and node.arg)}
    assert unlisted(used) - set(defined(found)) == set()
    assert LISTED - used == set()


def test_the_adapters_use_no_private_attribute_of_viaduct():
    """.importlinter forbids their imports of private modules."""
    found = nodes("integrations")
    of_others = {node.attr for node in found
                 if isinstance(node, ast.Attribute) and ast.unparse(node.value) != "self"}
    assert unlisted(of_others | texts(found)) == {"_viaduct"}, "which the adapter gives a Trainer"
