# A chat model, fine-tuned over two sites on this machine, quantized for llama.cpp and registered
viaduct: v1
name: orders
worker: {program: train.py}
parallel: script
sites:
  - {name: onprem, via: local, ranks: 1}
  - {name: cloud, via: local, ranks: 1}
export:
  to: [gguf]
  quantize: {scheme: auto}      # the smallest file that passes the gate
  gate: {max_drop: 0.02}
  registry: models
serve: {context: 512}
