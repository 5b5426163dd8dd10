# The main job: an unchanged program over two sites, from the training to a small model
viaduct: v1
name: clothes
parallel: torchrun
worker:
  program: train.py
  resume_args: [--resume]         # added when the program restarts from a save
checkpoint: {folder: out}         # where the program saves; each site has its own folder
coordinator: {door: onprem}
sites:
  - {name: onprem, ranks: 1, door: "127.0.0.1:7443"}    # the address that other sites join
  - {name: cloud, ranks: 1, via: join}
export:
  script: for_export.py
  to: [onnx]
  shrink: {channels: 0.7}             # removes 70 % of each layer's channels
  recover: {steps: 800, lr: 0.005}    # retrains the rest
  gate: {max_total_drop: 0.02}        # the accuracy that this may cost
