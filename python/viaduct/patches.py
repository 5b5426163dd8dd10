"""Viaduct changes nothing in PyTorch or a framework, except for the names in this table.

tests/torchrun/test_patches.py checks that each row names a test, and that no other module patches.
"""
from __future__ import annotations

import functools
import importlib
from collections.abc import Mapping
from types import ModuleType
from typing import Any, Callable, NamedTuple

from .imports import after_import


class Patch(NamedTuple):
    why: str
    test: str       # FILE::FUNCTION under tests/


# Lightning is published under two names.
_FABRICS = ("lightning.fabric", "lightning_fabric")
LIGHTNING_DEVICES = tuple(f"{owner}._set_parallel_devices_and_init_accelerator" for owner in (
    *(f"{package}.connector:_Connector" for package in _FABRICS),
    *(f"{package}.trainer.connectors.accelerator_connector:_AcceleratorConnector"
      for package in ("lightning.pytorch", "pytorch_lightning"))))
LIGHTNING_CHECKS = tuple(
    f"{package}.plugins.environments.torchelastic:TorchElasticEnvironment.validate_settings"
    for package in _FABRICS)
LIGHTNING_LOOPS = tuple(
    f"{package}.{name}" for package in ("lightning.pytorch", "pytorch_lightning") for name in (
        "loops.fit_loop:_FitLoop.setup_data", "loops.fit_loop:_FitLoop.run",
        "trainer.connectors.checkpoint_connector:_CheckpointConnector._get_loops_state_dict",
        *(f"loops.training_epoch_loop:_TrainingEpochLoop.{method}"
          for method in ("on_load_checkpoint", "on_run_start", "on_advance_end"))))
LIGHTNING_LOGGERS = tuple(f"{package}.trainer.connectors.logger_connector.logger_connector"
                          for package in ("lightning.pytorch", "pytorch_lightning"))
TENSORBOARD_WRITERS = tuple(f"{package}.writer:FileWriter.add_summary"
                            for package in ("torch.utils.tensorboard", "tensorboardX"))
WANDB_HISTORY = "wandb.sdk.interface.interface_shared:InterfaceShared._publish_partial_history"

# Before Python 3.11, pathlib keeps the functions of `os` that it has found at its import.
REMOVALS = ("os:remove", "os:unlink", "os:rmdir", "shutil:rmtree", "pathlib:Path.unlink",
            "pathlib:Path.rmdir")
RENAMES = "os:rename", "os:replace", "pathlib:Path.rename", "pathlib:Path.replace"
BACKENDS = tuple(f"ProcessGroup{name}"
                 for name in ("Gloo", "NCCL", "NCCL2", "NCCLLazy", "UCC", "XCCL"))
FILE_STORE_READS = tuple(f"torch.distributed:FileStore.{name}" for name in (
    "get", "multi_get", "add", "check", "wait", "compare_set", "num_keys"))
STORE_WAITS = tuple(f"torch.distributed:{kind}Store.{name}" for kind in ("TCP", "Prefix")
                    for name in ("get", "multi_get", "wait", "queue_pop"))
GROUP_METHODS = (
    "allreduce", "allreduce_coalesced", "reduce", "broadcast", "barrier", "gather", "gather_single",
    "scatter", "allgather", "allgather_coalesced", "_allgather_base", "all_gather_single",
    "allgather_into_tensor_coalesced", "all_gather_single_coalesced", "reduce_scatter",
    "_reduce_scatter_base", "reduce_scatter_single", "reduce_scatter_tensor_coalesced",
    "reduce_scatter_single_coalesced", "alltoall", "alltoall_base", "all_to_all_single", "send")
SIZES_OF_FRAMEWORKS = (
    "transformers.training_args:TrainingArguments.world_size",
    "accelerate.accelerator:Accelerator.num_processes",
    *(f"{package}:Trainer.{name}" for package in ("lightning.pytorch", "pytorch_lightning")
      for name in ("num_devices", "num_nodes")))
RANKS_OF_LIGHTNING = tuple(f"{package}.utilities.rank_zero:rank_zero_only.rank"
                           for package in _FABRICS)
_OF_SITE = "loop/test_site_only.py::test_each_way_to_reach_one_site_is_named"
_OF_FRAMEWORKS = "torchrun/test_stops_frameworks.py::test_a_site_leaves_and_returns"
_OF_LOOP = "long/test_rehearse_torchrun_runs.py::test_a_short_port_is_found"
_OF_TRAINER = "long/test_rehearse_torchrun_runs.py::test_a_trainer"

# The key is MODULE:ATTRIBUTE.
PATCHES: dict[str, Patch] = {
    # ---- parallel: torchrun, the program's files; open() only after an edit ----
    **dict.fromkeys(
        ("builtins:open", "io:open", "io:open_code", "tokenize:_builtin_open",
         "importlib.machinery:SourceFileLoader.get_code"),
        Patch("the program reads the files of the run's version",
              "torchrun/test_versions.py::test_a_program_reads_its_version")),
    **dict.fromkeys(
        ("os:system", "subprocess:Popen.__init__", "subprocess:Popen.wait",
         "subprocess:Popen.poll"),
        Patch("what a tool of the program writes is no edit",
              "torchrun/test_version_writes.py::test_any_tool_writes_for_the_program")),
    # ---- parallel: torchrun, groups ----
    "torch.distributed.distributed_c10d:_new_process_group_helper": Patch(
        "a group over several sites is Viaduct's, whatever the backend's name",
        "torchrun/test_groups.py::test_calls"),
    "torch.distributed.distributed_c10d:_maybe_attach_flight_recorder": Patch(
        "it records only PyTorch's own groups, with ranks of the world",
        "torchrun/test_groups.py::test_calls"),
    "torch.distributed.rendezvous:_rendezvous_helper": Patch(
        "every init_method leads to rank 0's store", "torchrun/test_groups.py::test_calls"),
    "torch.distributed:TCPStore.__init__": Patch(
        "MASTER_ADDR leads to rank 0 from every site; a server listens only on the site's address",
        "torchrun/test_groups.py::test_calls"),
    **{f"torch._C._distributed_c10d:{name}.__init__": Patch(
        "refuses a group that would bypass Viaduct", "torchrun/test_groups.py::test_bypass")
       for name in BACKENDS},
    "torch.distributed.rpc:init_rpc": Patch("likewise", "torchrun/test_groups.py::test_bypass"),
    **dict.fromkeys(FILE_STORE_READS, Patch(
        "tells that it stays at its site", "torchrun/test_groups.py::test_bypass")),
    **dict.fromkeys(STORE_WAITS, Patch(
        "does not time out while a rank waits for a file",
        "torchrun/test_limits.py::test_the_timeouts_of_pytorch")),
    "os:_exit": Patch(
        "delivers the rank's last messages first, and sees its code",
        "torchrun/test_groups.py::test_sudden_exit"),
    **dict.fromkeys((*REMOVALS, *RENAMES), Patch(
        "only on request: succeeds if another site has done the same already",
        "torchrun/test_folder_owner.py::test_each_node_removes_the_same_save")),
    **dict.fromkeys(
        ("threading:Thread.start", "concurrent.futures.thread:ThreadPoolExecutor.submit",
         "multiprocessing.process:BaseProcess.start"),
        Patch("a save in the background is finished when its job ends; likewise for Popen",
              "torchrun/test_folder_savers.py::test_a_save_counts_when_its_job_has_ended")),
    "sys:exit": Patch("tells a caught error from the answer of a shell's condition",
                      "torchrun/test_stops.py::test_a_condition_may_skip_the_training"),
    **dict.fromkeys(("torch:Future.then", "torch:Future.add_done_callback"), Patch(
        "a collective in a callback is matched by the call that it follows",
        "torchrun/test_collectives.py::test_calls_in_callbacks_match_in_any_order")),
    "torch.distributed:ProcessGroup.recv": Patch(
        "orders a call of another group in such a callback, as all GROUP_METHODS do; like "
        "send, counts a step's bytes inside the site",
        "torchrun/test_groups.py::test_calls"),
    "torch.distributed.distributed_c10d:_set_pg_timeout": Patch(
        "reaches a group over several sites", "torchrun/test_groups.py::test_calls"),
    **{f"torch.distributed{module}:batch_isend_irecv": Patch(
        "the calls with neighbours inside the site become one batch of NCCL",
        "simgpu/test_world_runs.py::test_all_ranks_carry_the_load")
       for module in ("", ".distributed_c10d")},
    "torch.distributed.fsdp._fully_shard._fsdp_param_group:FSDPParamGroup.finalize_backward": Patch(
        "waits for the sum over the replicas",
        "simgpu/test_world_runs.py::test_fsdp_goes_on_while_its_sums_cross"),
    **dict.fromkeys(("torch._C:_cuda_synchronize", "torch._C:_accelerator_synchronizeDevice"),
                    Patch("waits for open calls on the device, as it does for NCCL's",
                          "torchrun/test_collectives.py::test_a_device_has_the_order_of_nccl")),
    **dict.fromkeys(("torch.cuda.graphs:CUDAGraph.capture_begin",
                     "torch.accelerator.graphs:Graph.capture_begin"), Patch(
        "waits for open calls on the device, and for the callbacks of their futures",
        "simgpu/test_world_runs.py::test_a_group_over_sites_keeps_the_rules_of_nccl")),

    # ---- parallel: torchrun, tools that start ranks ----
    "torch.distributed.launcher.api:launch_agent": Patch(
        "torchrun starts only this rank",
        "torchrun/test_entry_tools.py::test_torchrun_starts_one_rank"),
    **dict.fromkeys(("accelerate.utils.launch:prepare_simple_launcher_cmd_env",
                     "accelerate.utils.launch:prepare_multi_gpu_env",
                     "accelerate.utils.launch:prepare_deepspeed_cmd_env"), Patch(
        "`accelerate launch` keeps this rank's variables, and calls no other machine",
        "torchrun/test_entry_tools.py::test_accelerate_keeps_its_settings")),
    "accelerate.accelerator:Accelerator.prepare_model": Patch(
        "tells when Accelerate ignores the other ranks",
        "torchrun/test_entry_tools.py::test_accelerate_that_counts_one_process_gets_a_notice"),
    "accelerate.state:PartialState.__init__": Patch(
        "`trl` makes no process group before it starts its script",
        "public/test_public.py::test_the_command_of_trl_through_a_kill"),
    "deepspeed.launcher.runner:main": Patch(
        "`deepspeed` starts only this rank",
        "long/test_world_tools.py::test_deepspeed_starts_one_rank"),
    "torch.utils.data.distributed:DistributedSampler.__init__": Patch(
        "tells when a program takes LOCAL_RANK for its share of the samples; compares their number",
        "torchrun/test_entry_tools.py::test_a_sampler_for_the_local_rank_gets_a_notice"),
    **dict.fromkeys(LIGHTNING_DEVICES, Patch(
        "`devices` counts the GPUs of all sites",
        "torchrun/test_entry_tools.py::test_lightning_counts_the_devices_of_all_sites")),
    **dict.fromkeys(LIGHTNING_CHECKS, Patch(
        "names the right `devices` and `num_nodes`, and ends the run without a restart",
        "torchrun/test_entry_tools.py::test_lightning_is_told_which_arguments_to_change")),

    # ---- parallel: torchrun, what the program logs ----
    # They only watch.
    **{f"transformers.trainer_callback:CallbackHandler.{name}": Patch(
        "sees a Trainer's values and length", "long/test_sight_runs.py::test_a_framework")
       for name in ("on_log", "on_step_begin")},
    **{f"{module}:{name}": Patch(
        "sees Lightning's values and length", "long/test_sight_runs.py::test_a_framework")
       for module in LIGHTNING_LOGGERS for name in (
           "_LoggerConnector.log_metrics", "_LoggerConnector.on_batch_start",
           "convert_tensors_to_scalars")},
    **dict.fromkeys(TENSORBOARD_WRITERS, Patch(
        "sees a scalar", "long/test_sight_runs.py::test_tensorboard")),
    WANDB_HISTORY: Patch("sees the numbers of wandb.log", "torchrun/test_sight.py::test_wandb"),

    # ---- parallel: torchrun, the program's folder ----
    "torch.autograd:backward": Patch(
        "finds the steps of a program that has no optimizer, and lets a signal handler exit",
        "torchrun/test_folder_runs.py::test_a_lone_program_without_group_and_optimizer"),
    "torch.serialization:_open_zipfile_writer": Patch(
        "sees a save outside the folder, and records the model of one inside",
        "torchrun/test_folder_runs.py::test_a_wrong_folder"),
    **dict.fromkeys((f"peft.tuners.tuners_utils:BaseTuner.{name}"
                     for name in ("merge_adapter", "unmerge_adapter")), Patch(
        "records frozen weights before merges round them",
        "long/test_adapter_matrix.py::test_a_merge_passes_if_it_is_undone")),
    "safetensors.torch:save_file": Patch(
        "keeps a rehearsal that runs in a copy from the user's own files",
        "torchrun/test_rehearsal.py::test_the_guard_refuses_each_change_and_no_read"),
    **dict.fromkeys(("torch.serialization:_save", "torch.serialization:_legacy_save",
                     "torch.distributed.checkpoint.filesystem:FileSystem.create_stream"), Patch(
        "sees what a rank saves, and where",
        "torchrun/test_saves_elsewhere.py::test_a_part_of_a_save_is_named")),
    **dict.fromkeys(("safetensors.torch:serialize_file", "safetensors.numpy:serialize_file"), Patch(
        "leads another site's path into the folder; with torch, also sees a rank's saves",
        "torchrun/test_folder_tools.py::test_safetensors_saves_at_the_path_of_another_site")),

    # ---- parallel: torchrun, saves on request ----
    **dict.fromkeys(("signal:signal", "signal:getsignal"), Patch(
        "chooses when a handler runs, and sees whether its save is whole",
        "torchrun/test_stops.py::test_which_save_of_a_handler_counts")),
    "signal:set_wakeup_fd": Patch(
        "sees that an event loop gets each signal at once",
        "torchrun/test_handlers.py::test_only_a_handler_that_cannot_wait_needs_the_sites_in_step"),
    "torch.utils.data._utils.signal_handling:_set_worker_signal_handlers": Patch(
        "a loader process outlasts a signal to all processes", _OF_FRAMEWORKS),
    **dict.fromkeys(("transformers.training_args:TrainingArguments.__post_init__",
                     "transformers.trainer:Trainer.create_accelerator_and_postprocess",
                     "transformers.trainer_callback:CallbackHandler.call_event", *LIGHTNING_LOOPS),
                    Patch("saves on request, keeps the global batch, and lets Lightning lend",
                          _OF_FRAMEWORKS)),

    # ---- parallel: torchrun, a changed learning rate ----
    **{f"torch.optim.optimizer:Optimizer.{name}": Patch(
        "sees the rate before and after a load",
        "torchrun/test_rates.py::test_a_loop_that_keeps_the_old_rate")
       for name in ("add_param_group", "load_state_dict")},

    # ---- parallel: torchrun, codecs and local steps ----
    "torch.nn.parallel.distributed:DistributedDataParallel._ddp_init_helper": Patch(
        "gives DDP a hook that announces its buckets", "torchrun/test_gradients.py::test_codec"),
    "torch.distributed:_register_comm_hook": Patch(
        "that hook calls the program's", "torchrun/test_gradients.py::test_codec"),
    "torch.nn.parallel.distributed:DistributedDataParallel._register_builtin_comm_hook": Patch(
        "likewise", "torchrun/test_gradients.py::test_codec"),
    "torch.nn.parallel.distributed:DistributedDataParallel._pre_forward": Patch(
        "ends a round that is due", "torchrun/test_gradients.py::test_local_steps"),
    "torch.nn.parallel.distributed:DistributedDataParallel.__init__": Patch(
        "merges a model that is wrapped again", "torchrun/test_gradients.py::test_local_steps"),
    "torch.nn.parallel.distributed:DistributedDataParallel._distributed_broadcast_coalesced": Patch(
        "buffers cross once in a round", "torchrun/test_gradients.py::test_local_steps"),
    "torch.distributed.fsdp._fully_shard._fsdp_state:FSDPState._root_pre_forward": Patch(
        "finds the replicas, and ends a round", "torchrun/test_gradients.py::test_fsdp"),
    "torch.distributed.fsdp._fully_shard._fsdp_param_group:FSDPParamGroup.post_backward": Patch(
        "announces the sum over the replicas, and defers the wait for it",
        "torchrun/test_gradients.py::test_fsdp"),
    "torch.nn.modules.module:Module.state_dict": Patch(
        "a save gets merged weights; an own loop saves no untrained ones between two loops",
        "torchrun/test_gradients.py::test_local_steps"),
    "torch.nn.modules.module:Module.named_parameters": Patch(
        "so does code behind the training loop", "torchrun/test_gradients.py::test_local_steps"),
    "torch.nn.parameter:Parameter.__deepcopy__": Patch(
        "so does a copy of the model", "torchrun/test_gradients.py::test_local_steps"),
    "torch.distributed.distributed_c10d:_update_default_pg": Patch(
        "so does code behind destroy_process_group", "torchrun/test_gradients.py::test_fsdp"),
    "torch.nn.modules.module:Module.load_state_dict": Patch(
        "loaded weights give no outer momentum", "torchrun/test_gradients.py::test_local_steps"),
    "torch.nn.modules.module:Module.train": Patch(
        "an evaluation gets merged weights", "torchrun/test_gradients.py::test_local_steps"),
    "peft.tuners.lora.model:LoraModel.merge_and_unload": Patch(
        "so does the model into which adapters are folded",
        "long/test_world_gradients.py::test_trainers"),
    "safetensors.torch:storage_ptr": Patch(
        "so does a save of single tensors", "torchrun/test_gradients.py::test_local_steps"),
    **{f"transformers.trainer:Trainer.{name}": Patch(
        "TRL's logs get the training metrics of all sites",
        "long/test_small_calls_runs.py::test_the_flag_and_the_metrics_change_no_bit")
       for name in ("store_flos", "log")},

    # ---- parallel: script, the script's own collectives ----
    # With several sites. They only watch.
    **{f"torch.distributed:ProcessGroup.{name}": Patch("sees a collective", _OF_SITE)
       for name in GROUP_METHODS},
    "torch.distributed._functional_collectives:_maybe_wrap_tensor": Patch(
        "sees a functional collective", _OF_SITE),
    "torch._dynamo.variables.functions:CollectiveFunctionRewriteVariable.call_function": Patch(
        "sees a collective in compiled code", _OF_SITE),
    "torch.distributed.distributed_c10d:_World.default_pg": Patch(
        "sees a collective that is skipped because a site has one rank", _OF_SITE),
    "torch.cuda:manual_seed_all": Patch(
        "sees which line calls torch.manual_seed",
        "loop/test_exact.py::test_seeds_by_the_rank_of_a_site_stop_the_run"),
    "accelerate.state:PartialState.initialized": Patch(
        "likewise for those of accelerate.utils",
        "loop/test_unchanged.py::test_a_size_of_one_site_is_named_from_the_first_line"),
    "torch.distributed.distributed_c10d:_get_group_size": Patch("sees get_world_size()", _OF_SITE),
    "os:_Environ.__getitem__": Patch("sees who reads WORLD_SIZE", _OF_SITE),
    **dict.fromkeys(SIZES_OF_FRAMEWORKS, Patch(
        "sees who reads a framework's count of one site",
        "loop/test_unchanged.py::test_a_size_of_one_site_is_named_from_the_first_line")),
    "transformers.training_args:TrainingArguments.process_index": Patch(
        "sees who reads it before the trainer is adapted",
        "loop/test_forgotten.py::test_what_spans_one_site_outside_the_loop_is_named"),
    # This one changes a result.
    **dict.fromkeys(RANKS_OF_LIGHTNING, Patch(
        "counts all sites in an unchanged program; in others, sees who reads it",
        "loop/test_forgotten.py::test_what_spans_one_site_outside_the_loop_is_named")),
    # Only under `viaduct rehearse`.
    "torch.backends:cudnn.benchmark": Patch(
        "off, because it chooses kernels by their time", "simgpu/test_rehearse_gpu.py::"
        "test_it_proves_the_bits_names_plain_copies_and_times_the_step"),
    "torch:Tensor.backward": Patch("records the loss, and counts the passes", _OF_LOOP),
    "torch:autocast.__enter__": Patch("allows the rounding of 16-bit types", _OF_LOOP),
    "accelerate.accelerator:Accelerator.prepare": Patch("finds the model", _OF_TRAINER),
    "transformers.trainer:Trainer.train": Patch(
        "keeps a Trainer under torchrun from its real files and from uploads; with `parallel: "
        "torchrun`, sees when it can no longer save on request, and lends micro-batches",
        _OF_TRAINER),

    # ---- the spare process of an unchanged program ----
    "atexit:register": Patch(
        "a fork registers the exit handlers of a library when the program imports it",
        "spare/test_spare_replay.py::test_an_import_has_its_effects_when_the_program_makes_it"),

    # ---- parallel: script, DDP on GPUs ----
    "torch.utils._foreach_utils:_foreach_supported_types": Patch(
        "a watched gradient is clipped by the kernels of a plain one, which round in their own way",
        "simgpu/test_site_sums.py::test_a_rank_may_unscale_or_clip_before_the_average"),
    "torch.nn.parameter:Parameter.grad": Patch(
        "between the backward pass and the average, sees who takes a gradient",
        "simgpu/test_site_sums.py::test_a_native_write_counts_whenever_it_begins"),

    # ---- parallel: script, trainers ----
    "transformers.trainer:Trainer.__init__": Patch(
        "adapts the trainer of a program that does not import Viaduct",
        "loop/test_unchanged.py::test_trainer"),
    "transformers.trainer:Trainer.__init_subclass__": Patch(
        "wraps the constructors of subclasses, since the outermost one must adapt",
        "loop/test_unchanged.py::test_trainer"),
    "lightning.pytorch:Trainer.__init__": Patch(
        "replaces DDP with Viaduct's strategy", "loop/test_unchanged.py::test_lightning"),
    "pytorch_lightning:Trainer.__init__": Patch(
        "the same under Lightning's other name", "loop/test_unchanged.py::test_lightning"),
    "torch.distributed:init_process_group": Patch(
        "starts the site's store on loopback, as `import viaduct` would",
        "loop/test_unchanged.py::test_trainer"),
}


def wrap(name: str, wrapper: Callable[..., Any], optional: bool = False) -> None:
    """Once its module is imported, calls of that function go to wrapper(original, ...)."""
    def wrapped(original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def call(*arguments: Any, **keywords: Any) -> Any:
            return wrapper(original, *arguments, **keywords)
        return call
    replace(name, wrapped, optional)


def wrap_all(trigger: str, wrappers: Mapping[str, Callable[..., Any]],
             instead: Callable[[str], None]) -> None:
    """Wraps all of these functions or none, once the module `trigger` is imported.

    instead: gets the name of a function that this version lacks.
    """
    def apply(_trigger: ModuleType) -> None:
        for name in wrappers:
            module_name, path = name.split(":")
            try:
                functools.reduce(getattr, path.split("."), importlib.import_module(module_name))
            except (ImportError, AttributeError):
                instead(f"{module_name}.{path}")
                return
        for name, wrapper in wrappers.items():
            wrap(name, wrapper)
    after_import(trigger, apply)


def replace(name: str, make: Callable[[Any], Any], optional: bool = False) -> None:
    """Once its module is imported, that attribute becomes make(original).

    optional: the patch only watches, so a version without that attribute is no error.
    """
    if name not in PATCHES:
        raise KeyError(f"viaduct.patches has no row for {name}")
    module_name, path = name.split(":")
    *owners, attribute = path.split(".")

    def apply(module: ModuleType) -> None:
        try:
            owner = functools.reduce(getattr, owners, module)
            original = getattr(owner, attribute)
        except AttributeError:
            if optional:
                return
            raise RuntimeError(f"viaduct: this version of {module_name} has no {path}. Install a "
                               "version that the manual's page on installing names.") from None
        setattr(owner, attribute, make(original))
    after_import(module_name, apply)
