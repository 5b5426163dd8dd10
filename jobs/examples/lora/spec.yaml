# LoRA adapters of a pretrained language model, trained over two sites on this machine
viaduct: v1
name: lora
worker: {program: train.py}
parallel: script
sites:
  - {name: onprem, via: local, ranks: 1}
  - {name: cloud, via: local, ranks: 1}
checkpoint: {every: 20 steps}
export: {to: [safetensors]}
