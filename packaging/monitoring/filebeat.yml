# Ships the JSON lines of a run as ECS documents: VIADUCT_RUN=/path/of/RUN filebeat -e -c filebeat.yml (8.x).
# One index a kind and no date in its name: metrics.jsonl is cut at a rollback, and a step's newer line must take the older one's place.
filebeat.inputs:
  - type: filestream
    id: viaduct-log
    paths: ["${VIADUCT_RUN}/log/*.jsonl"]
    parsers:
      - ndjson: {target: "", expand_keys: true, overwrite_keys: true, add_error_key: true}
    processors:
      - add_fields: {target: event, fields: {dataset: viaduct.log, module: viaduct, kind: event}}
      - rename: {fields: [{from: job, to: labels.job_id}, {from: service.name, to: service.node.name}], ignore_missing: true}
  - type: filestream
    id: viaduct-events
    paths: ["${VIADUCT_RUN}/events.jsonl"]
    parsers:
      - ndjson: {target: viaduct, add_error_key: true}
    processors:
      - add_fields: {target: event, fields: {dataset: viaduct.events, module: viaduct, kind: event}}
      - timestamp: {field: viaduct.time, layouts: ["2006-01-02T15:04:05.000Z"], test: ["2026-11-24T12:00:00.123Z"]}
      - rename:
          fields: [{from: viaduct.event, to: event.action}, {from: viaduct.text, to: message}, {from: viaduct.who, to: service.node.name}]
          ignore_missing: true
      - drop_fields: {fields: [viaduct.time], ignore_missing: true}
  - type: filestream
    id: viaduct-metrics
    paths: ["${VIADUCT_RUN}/metrics.jsonl"]
    parsers:
      - ndjson: {target: viaduct, add_error_key: true}
    processors:
      - add_fields: {target: event, fields: {dataset: viaduct.metrics, module: viaduct, kind: metric}}
      - fingerprint: {fields: [log.file.path, viaduct.step], target_field: "@metadata._id"}

processors:
  - add_fields: {target: service, fields: {name: viaduct, type: viaduct}}
  - add_fields: {target: ecs, fields: {version: 8.11.0}}
  # "worker onprem/0"; the coordinator has no site
  - dissect:
      when: {contains: {service.node.name: "/"}}
      tokenizer: "%{role} %{site}/%{index}"
      field: service.node.name
      target_prefix: labels
      ignore_failure: true
  - add_host_metadata: ~

setup.template.enabled: false
setup.ilm.enabled: false
output.elasticsearch:
  hosts: ["${ELASTICSEARCH_HOST:https://localhost:9200}"]
  api_key: "${ELASTICSEARCH_API_KEY:}"
  index: "%{[event.dataset]}"
