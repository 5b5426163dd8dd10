"""The command and the environment of a rank's program, as torchrun would make them. No torch."""
from __future__ import annotations

import json
import os
import sys
from collections.abc import Mapping, Sequence

from ...common.messages.place import VARIABLE, Place
from .. import channel
from . import preload

HOOK = os.path.join(os.path.dirname(os.path.abspath(__file__)), "hook")
RECORDS = "VIADUCT_RECORDS_BELOW"   # a pid; the child of that process records its imports
IMPORTS = "imports"                 # the request that carries the record
# A copy of the variables of FIXED. A launcher gives them to its rank, whatever a shell has set.
COPY = "VIADUCT_RANK_VARIABLES"
FIXED = ("RANK", "LOCAL_RANK", "ROLE_RANK", "GROUP_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE",
         "ROLE_WORLD_SIZE", "GROUP_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT",
         "CUDA_VISIBLE_DEVICES")

# Of Slurm, Kubeflow and DeepSpeed. They count one site, or only its agents. They are corrected and
# not removed, because a program that sees SLURM_JOB_ID expects the others.
_SYNONYMS = {
    "SLURM_PROCID": "RANK", "SLURM_LOCALID": "LOCAL_RANK",
    "SLURM_NTASKS": "WORLD_SIZE", "SLURM_NPROCS": "WORLD_SIZE",
    "SLURM_STEP_NUM_TASKS": "WORLD_SIZE",
    "SLURM_NTASKS_PER_NODE": "LOCAL_WORLD_SIZE", "SLURM_TASKS_PER_NODE": "LOCAL_WORLD_SIZE",
    "SLURM_STEP_TASKS_PER_NODE": "LOCAL_WORLD_SIZE", "LOCAL_SIZE": "LOCAL_WORLD_SIZE",
    "SLURM_NODEID": "GROUP_RANK", "NODE_RANK": "GROUP_RANK",
    "SLURM_NNODES": "GROUP_WORLD_SIZE", "SLURM_JOB_NUM_NODES": "GROUP_WORLD_SIZE",
    "SLURM_STEP_NUM_NODES": "GROUP_WORLD_SIZE",
}
# With these, MPI_Init would enter a world of one site.
_OF_MPI = ("OMPI_COMM_WORLD_", "OMPI_UNIVERSE_SIZE", "OMPI_APP_CTX", "OMPI_MCA_ess",
           "OMPI_MCA_orte_", "OMPI_MCA_pmix", "PRTE_LAUNCHED", "PMI_", "PMI2_", "PMIX_", "HYDI_",
           "MPI_LOCAL", "MV2_COMM_WORLD_", "JSM_NAMESPACE_")
_SETTINGS_OF_MPI = ("PMIX_MCA_", "PMIX_INSTALL_PREFIX")


def fixed_variables(environ: Mapping[str, str]) -> dict[str, str]:
    return {name: environ[name] for name in FIXED if name in environ}


def _world_variables(place: Place, node_of_site: int, restarts: int) -> dict[str, str]:
    values = {
        "RANK": place.rank, "ROLE_RANK": place.rank,
        "WORLD_SIZE": place.size, "ROLE_WORLD_SIZE": place.size,
        "GROUP_RANK": sum(site.nodes for site in place.sites[:place.site]) + node_of_site,
        "GROUP_WORLD_SIZE": sum(site.nodes for site in place.sites),
        "MASTER_ADDR": place.store_host, "MASTER_PORT": place.store_port,
        "TORCHELASTIC_RESTART_COUNT": restarts,
        "TORCHELASTIC_SIGNALS_TO_HANDLE": "SIGTERM,SIGINT,SIGHUP,SIGQUIT",
        VARIABLE: place.encode(),
    }
    return {name: str(value) for name, value in values.items()}


def program_command(place: Place, argv: Sequence[str], environ: Mapping[str, str],
                    restarts: int) -> tuple[list[str], dict[str, str]]:
    """Returns the program's command and its variables.

    `environ` is the parent's: it has torchrun's variables for one site (jobs/launch/torchrun.c).
    """
    env = {name: value for name, value in environ.items()
           if not name.startswith(_OF_MPI) or name.startswith(_SETTINGS_OF_MPI)}
    env.update(_world_variables(place, int(environ.get("GROUP_RANK", 0)), restarts))
    env.update({name: env[ours] for name, ours in _SYNONYMS.items() if name in env})
    if "SLURM_NTASKS" in env:   # Lightning refuses several tasks without it
        env["SLURM_NTASKS_PER_NODE"] = env["LOCAL_WORLD_SIZE"]
    if channel.VARIABLE in env:
        env["TORCHELASTIC_ERROR_FILE"] = os.path.join(env[channel.VARIABLE], "error.json")
    env[COPY] = json.dumps(fixed_variables(env))
    env["PYTHONPATH"] = os.pathsep.join(filter(None, [HOOK, environ.get("PYTHONPATH")]))
    env.update(preload.variables(env))
    return [sys.executable, *argv] if argv[0].endswith(".py") else list(argv), env
