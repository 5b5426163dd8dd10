viaduct: v1
name: line
worker: {program: train.py}
parallel: script
sites:
  - {name: onprem, via: local, ranks: 1, threads: 1}
  - {name: cloud, via: local, ranks: 1, threads: 1}
export: null
