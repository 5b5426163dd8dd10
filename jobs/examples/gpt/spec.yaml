# A GPT over two sites, both on this machine: viaduct run spec.yaml
viaduct: v1
name: gpt
worker: {program: train.py}
parallel: script
sites:
  - {name: onprem, via: local, ranks: 1}
  - {name: cloud, via: local, ranks: 1}
checkpoint: {every: 100 steps}
export: {to: [safetensors]}
