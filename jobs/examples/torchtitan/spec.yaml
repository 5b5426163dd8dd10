# torchtitan's debug model with Muon, at two sites on this machine
viaduct: v1
name: torchtitan
parallel: script
worker: {program: train.py, args: [--module, recipe, --config, across_sites]}
sites:
  - {name: onprem, via: local, ranks: 2}
  - {name: cloud, via: local, ranks: 1}
checkpoint: {every: 10 steps}
export: {to: [safetensors]}
