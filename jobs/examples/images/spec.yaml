# An image classifier, fine-tuned over two sites on this machine, quantized to int8 and registered
viaduct: v1
name: clothes
worker: {program: train.py, args: ["1"]}    # epochs
parallel: script
sites:
  - {name: onprem, via: local, ranks: 1}
  - {name: cloud, via: local, ranks: 1}
export:
  to: [onnx]
  quantize: {scheme: static, images: 128}
  gate: {max_drop: 0.03}
  registry: models
serve:
  labels: photos/classes.txt
  limits: {min_accuracy: 0.6, memory_mib: 2048}     # measured in the server
