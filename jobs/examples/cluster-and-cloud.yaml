# A Slurm cluster and a cloud machine train together: docs/guide/slurm.md. `viaduct init --via slurm --cloud login.example.org:7443` writes such a spec.
viaduct: v1
name: cluster-and-cloud
model: {family: cnn, classes: 10, input: [1, 28, 28]}
data:                                   # as the nodes see it; elsewhere: viaduct join ... data.train.images=FILE
  train: {images: /usr/share/datasets/fashion-mnist/train-images-idx3-ubyte.gz, labels: /usr/share/datasets/fashion-mnist/train-labels-idx1-ubyte.gz}
  eval:  {images: /usr/share/datasets/fashion-mnist/t10k-images-idx3-ubyte.gz, labels: /usr/share/datasets/fashion-mnist/t10k-labels-idx1-ubyte.gz}
train:
  epochs: 5
  batch: 256                            # over both sites
  optimizer: {name: adamw, lr: 1e-2, weight_decay: 0.01, schedule: cosine, final: 0.01, warmup: 117}
coordinator: {door: onprem}             # the run is reached at that site's door_address
sites:
  - name: onprem
    via: slurm
    ranks: 4
    time: 4h                            # at its end the run is saved, requeued and resumed
    door_address: "login.example.org:7443"   # the login node, where `viaduct relay` leads to the node that Slurm chose
    slurm: {mem: 8G}                    # any option of sbatch; partition and account stand beside `time`
  - {name: cloud, via: join, ranks: 4}  # may come late, disappear and come back
