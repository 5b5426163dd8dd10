# Trains on text from which personal data is removed: viaduct run spec.yaml
viaduct: v1
name: masking
worker: {program: train.py}
parallel: script
sites:
  - {name: onprem, via: local, ranks: 1}
  - {name: cloud, via: local, ranks: 1}
log:
  mask:     # an error may quote a row before the script has masked it
    email: '[\w.+-]+@[\w-]+(\.[\w-]+)+'
    card: '(?<![\d.])\d{4}([ -]?\d{4}){3}\b'
export: {to: [safetensors]}
