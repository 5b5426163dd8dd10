# Alerts on runs of Viaduct, for Prometheus 2.40 and newer. tests/fixtures/monitoring/alerts_test.yml has for each a case that fires and one that does not.
groups:
  - name: viaduct
    rules:
      - alert: ViaductTrainingStalled
        expr: increase(viaduct_steps_total[5m]) == 0 and on (job, instance, run, job_id) viaduct_run_phase{phase="running"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.run }}: no step for 10 minutes"
          description: "The run is in phase running and commits nothing. `viaduct top RUN` shows who is missing, `viaduct logs RUN --level warn` why."
      - alert: ViaductSiteDown
        expr: viaduct_site_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.run }}: site {{ $labels.site }}, or a node of it, is gone"
          description: "An agent of it has had no link to the coordinator for 2 minutes. The other sites go on when they hold a copy of each shard."
      - alert: ViaductRanksMissing
        expr: viaduct_ranks < viaduct_ranks_wanted or viaduct_shards < viaduct_shards_wanted
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.run }}: processes of {{ $labels.site }} are missing"
          description: "{{ $value }} are there, and more should be. They are started again by themselves; when that does not help, the site's logs tell why."
      - alert: ViaductRestartsMany
        expr: sum by (job, instance, run, job_id, role) (increase(viaduct_restarts_total[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.run }}: {{ $labels.role }} died {{ printf "%.0f" $value }} times in 15 minutes'
          description: "`viaduct status RUN` and report.json (restarts) name the causes."
      - alert: ViaductCheckpointOld
        expr: (viaduct_step - (viaduct_checkpoint_step or viaduct_step * 0)) > 2.5 * viaduct_checkpoint_interval_steps
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.run }}: {{ $value }} steps since the newest durable checkpoint"
          description: "More than twice the interval of the spec: a site's disk is full, slow or gone. Without a new one, that many steps would be lost with all copies."
      - alert: ViaductCheckpointLate
        expr: time() - (viaduct_checkpoint_timestamp_seconds > viaduct_start_time_seconds or viaduct_start_time_seconds) > 2.5 * viaduct_checkpoint_interval_seconds
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.run }}: no durable checkpoint for {{ $value }} s"
          description: "More than twice the interval of the spec: a site's disk is full, slow or gone, or no step ends."
      - alert: ViaductCheckpointOneSite
        expr: sum by (job, instance, run, job_id) (viaduct_checkpoint_durable or viaduct_checkpoint_stored) < 2 and on (job, instance, run, job_id) count by (job, instance, run, job_id) (viaduct_checkpoint_durable) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.run }}: the newest checkpoint is at one site only"
          description: "A loss of that site would lose it."
      - alert: ViaductCheckpointFewCopies
        expr: sum by (job, instance, run, job_id) (viaduct_checkpoint_durable or viaduct_checkpoint_stored) < on (job, instance, run, job_id) viaduct_checkpoint_replicas
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.run }}: the newest checkpoint has only {{ $value }} of the copies that checkpoint.replicas asks for"
          description: "A site is away, or its disk is full or slow. `viaduct status RUN` names the sites that have it."
      - alert: ViaductStoreFails
        expr: viaduct_store_up == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.run }}: uploads to {{ $labels.store }} fail"
          description: "Training continues. `viaduct status RUN` shows the cause."
      - alert: ViaductAnomaly
        expr: increase(viaduct_anomalies_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.run }}: {{ $labels.of }} was far above what is usual"
          description: "Median and z-score stand in events.jsonl (event anomaly). A loss that grows on ends the run with the step and block that are not finite."
      - alert: ViaductLossNotFinite
        expr: viaduct_loss != viaduct_loss or abs(viaduct_loss) == +Inf
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.run }}: the loss is not finite"
          description: "Start anew with a lower learning rate or with clipping."
      - alert: ViaductRunFailed
        expr: viaduct_run_phase{phase="failed"} == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.run }} has failed"
          description: "`viaduct status RUN` says why and how to go on. A loss or gradient that is not finite ends a run so: the text names step and block."
      - alert: ViaductCoordinatorAbsent
        # Of a run that was in the middle when it was last seen. One that ends or is stopped takes its place out of RUN/metrics-targets.json.
        expr: >-
          up == 0
          and on (job, instance) last_over_time(viaduct_run_phase{phase="running"}[1h]) == 1
          and on (job, instance) (last_over_time(viaduct_step[1h]) < last_over_time(viaduct_steps_planned[1h]))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: a coordinator does not answer"
          description: "It is started again by `viaduct run` within seconds; if this stays, that is gone too, or the run has failed: `viaduct status RUN`."
      - alert: ViaductWanCollapsed
        expr: >-
          sum by (job, instance, run, job_id) (rate(viaduct_wan_sent_bytes_total[5m])) < 0.2 * sum by (job, instance, run, job_id) (rate(viaduct_wan_sent_bytes_total[1h] offset 5m))
          and on (job, instance, run, job_id) viaduct_run_phase{phase="running"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.run }}: bytes between sites fell below a fifth of the last hour's"
          description: "A slow or lossy link, or a site that stands still: `viaduct top RUN` shows the time between sites."
