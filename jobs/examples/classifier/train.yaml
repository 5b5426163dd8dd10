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
  prune: {sparsity: 0.7}                          # sets 70 % of the weights to zero
  recover: {steps: 200, lr: 0.005}                # retrains the other weights
  quantize: {scheme: static}                      # int8
  gate: {max_drop: 0.01, max_total_drop: 0.02}    # the accuracy that int8, and all steps, may cost
