viaduct: v1
name: line
worker: {program: train.py}
train: {epochs: 4, batch: 16, lanes: 2}
sites:
  - {name: onprem, via: local, ranks: 1, threads: 1}
  - {name: cloud, via: local, ranks: 1, threads: 1}
export: null
