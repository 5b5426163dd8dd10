# A built-in CNN learns Fashion-MNIST over two sites. `make demo-lanes` runs it.
viaduct: v1
name: fashion-mnist
model: {family: cnn, classes: 10, input: [1, 28, 28], channels: [24, 48], hidden: 128, norm: batch}
data:
  train:
    images: /usr/share/datasets/fashion-mnist/train-images-idx3-ubyte.gz
    labels: /usr/share/datasets/fashion-mnist/train-labels-idx1-ubyte.gz
  eval:
    images: /usr/share/datasets/fashion-mnist/t10k-images-idx3-ubyte.gz
    labels: /usr/share/datasets/fashion-mnist/t10k-labels-idx1-ubyte.gz
train:
  epochs: 5
  batch: 256
  lanes: 8
  optimizer: {name: adamw, lr: 0.01, weight_decay: 0.01, schedule: cosine, final: 0.01, warmup: 117, clip: 0}
  seed: 1
  deterministic: true
coordinator: {listen: 127.0.0.1:0}
sites:
  - {name: onprem, via: local, ranks: 2, threads: 1, ps_shards: 1}
  - {name: cloud, via: local, ranks: 2, threads: 1, ps_shards: 1}
parallel: auto
sync:
  between: {mode: sync, codec: none}
checkpoint: {every: 200 steps, keep: 3, replicas: 2, ram_every: 1}
export:
  prune: {sparsity: 0.8, epochs: 1}
  quantize: {scheme: static}
  gate: {max_drop: 0.005}
  to: [onnx, safetensors, triton]
