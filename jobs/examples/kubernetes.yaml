# This machine and two pods train together: viaduct run jobs/examples/kubernetes.yaml
# The run submits the pods with kubectl, and deletes them at its end. docs/manual/containers.md has the image and the volume.
viaduct: v1
name: pods
model: {family: cnn, classes: 10, input: [1, 28, 28]}
data:
  train: {images: /usr/share/datasets/fashion-mnist/train-images-idx3-ubyte.gz, labels: /usr/share/datasets/fashion-mnist/train-labels-idx1-ubyte.gz}
train:
  epochs: 5
  batch: 256
  optimizer: {name: adamw, lr: 1e-2, weight_decay: 0.01, schedule: cosine, final: 0.01, warmup: 117}
coordinator: {door: home}
sites:
  - {name: home, via: local, ranks: 2, door: "trainer.example.org:7443"}   # the one port that the pods must reach
  - name: cloud
    via: kubernetes
    token: reusable
    nodes: 2                            # pods
    ranks: 2                            # of both together
    gpus: 1                             # of each
    kubernetes:
      image: "registry.example.org/team/train:1"
      volume: training                  # a PersistentVolumeClaim, mounted at /data
      overrides: [data.train.images=/data/train-images-idx3-ubyte.gz, data.train.labels=/data/train-labels-idx1-ubyte.gz]
