# Alerts on the metrics of `decodiloco exporter`. What to do for each: docs/how-to/status.md.
groups:
  - name: decodiloco
    rules:
      - alert: SyncerGone
        expr: >-
          (decodiloco_closed == 0)
          unless on (run) (sum by (run) (decodiloco_syncer_is_leader) > 0)
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "Run {{ $labels.run }}: no syncer leads"
          runbook: docs/how-to/status.md#syncergone
      - alert: TwoLeaders
        expr: sum by (run) (decodiloco_syncer_is_leader) > 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Run {{ $labels.run }}: {{ $value }} syncers claim to lead"
          runbook: docs/how-to/status.md#twoleaders
      - alert: QuorumNotMet
        expr: >-
          decodiloco_rounds_below_quorum > 0
          and on (run) time() - decodiloco_oldest_round_timestamp_seconds > 120
        labels: {severity: page}
        annotations:
          summary: "Run {{ $labels.run }}: {{ $value }} rounds wait for a quorum"
          runbook: docs/how-to/status.md#quorumnotmet
      - alert: TapeStalled
        expr: >-
          time() - decodiloco_tape_last_fact_timestamp_seconds > 120
          and on (run) decodiloco_closed == 0
        labels: {severity: page}
        annotations:
          summary: "Run {{ $labels.run }}: no event for {{ $value | humanizeDuration }}"
          runbook: docs/how-to/status.md#tapestalled
      - alert: NoMerge
        expr: >-
          time() - decodiloco_last_merge_timestamp_seconds > 600
          and on (run) decodiloco_closed == 0
        labels: {severity: page}
        annotations:
          summary: "Run {{ $labels.run }}: no merge for {{ $value | humanizeDuration }}"
          runbook: docs/how-to/status.md#nomerge
      - alert: DigestsDiffer
        expr: decodiloco_digests_differ == 1
        labels: {severity: page}
        annotations:
          summary: "Run {{ $labels.run }}: learner {{ $labels.learner }} ended with another model"
          runbook: docs/how-to/status.md#digestsdiffer
      - alert: StreamNearlyFull
        expr: decodiloco_stream_bytes / decodiloco_stream_bytes_max > 0.85
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Run {{ $labels.run }}: {{ $labels.stream }} is {{ $value | humanizePercentage }} full"
          runbook: docs/how-to/status.md#streamnearlyfull
      - alert: DiskNearlyFull
        expr: >-
          decodiloco_disk_used_bytes
          / (decodiloco_disk_used_bytes + decodiloco_disk_free_bytes) > 0.85
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Run {{ $labels.run }}: {{ $labels.disk }} is {{ $value | humanizePercentage }} full"
          runbook: docs/how-to/status.md#disknearlyfull
      - alert: NatsDiskUnwatched
        expr: >-
          count by (run) (decodiloco_stream_bytes unless decodiloco_stream_bytes_max)
          unless on (run) decodiloco_disk_free_bytes{holds="log"}
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Run {{ $labels.run }}: no alert will fire before the NATS disk is full"
          runbook: docs/how-to/status.md#natsdiskunwatched
      - alert: StoreFailing
        expr: >-
          decodiloco_problem{kind=~"store_.*"} == 1
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "Run {{ $labels.run }}: {{ $labels.kind }}"
          runbook: docs/how-to/status.md#storefailing
      - alert: DuplicateLearnerId
        expr: >-
          decodiloco_problem{kind="duplicate_id"} == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "Run {{ $labels.run }}: two processes use one learner id"
          runbook: docs/how-to/status.md#duplicatelearnerid
      - alert: OffersRefused
        expr: >-
          sum by (run) (rate(decodiloco_offers_refused_total[5m]))
          > 0.05 * sum by (run) (rate(decodiloco_offers_total[5m]))
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Run {{ $labels.run }}: over 5 % of the deltas are rejected"
          runbook: docs/how-to/status.md#offersrefused
      - alert: OffersLeftOut
        expr: >-
          sum by (run) (rate(decodiloco_offers_left_out_total[10m]))
          > 0.05 * sum by (run) (rate(decodiloco_offers_total[10m]))
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Run {{ $labels.run }}: over 5 % of the deltas are excluded from their merge"
          runbook: docs/how-to/status.md#offersleftout
      - alert: LearnerQuarantined
        expr: >-
          (sum by (run) (decodiloco_learners{state="quarantined"}) > 0)
          or (sum by (run) (increase(decodiloco_learners_lost_total{reason="quarantined"}[1h])) > 0)
        labels: {severity: ticket}
        annotations:
          summary: "Run {{ $labels.run }}: learners are quarantined"
          runbook: docs/how-to/status.md#learnerquarantined
      - alert: MessagesRefused
        expr: sum by (run, reason) (increase(decodiloco_messages_refused_total[10m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: "Run {{ $labels.run }}: messages refused: {{ $labels.reason }}"
          runbook: docs/how-to/status.md#messagesrefused
      - alert: LowParticipation
        expr: avg_over_time(decodiloco_participation_ratio[15m]) < 0.5
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Run {{ $labels.run }}: {{ $value | humanizePercentage }} of the learners are merged"
          runbook: docs/how-to/status.md#lowparticipation
      - alert: LowMergedShare
        expr: >-
          decodiloco_problem{kind="low_merged_share"} == 1
          and on (run) decodiloco_closed == 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Run {{ $labels.run }}: under 80 % of a learner's work is merged"
          runbook: docs/how-to/status.md#lowmergedshare
      - alert: FragmentBehind
        expr: >-
          max by (run) (decodiloco_fragment_version)
          - min by (run) (decodiloco_fragment_version) > 3
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Run {{ $labels.run }}: a fragment is {{ $value }} versions behind the others"
          runbook: docs/how-to/status.md#fragmentbehind
      - alert: FollowerBehind
        expr: decodiloco_tape_lag_facts > 1000
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Run {{ $labels.run }}: {{ $labels.component }} is {{ $value }} events behind"
          runbook: docs/how-to/status.md#followerbehind
      - alert: MergerGone
        expr: >-
          decodiloco_mergers < max_over_time(decodiloco_mergers[1h])
          and on (run) decodiloco_closed == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "Run {{ $labels.run }}: the number of mergers fell to {{ $value }}"
          runbook: docs/how-to/status.md#mergergone
      - alert: InboxBehind
        expr: decodiloco_inbox_pending_messages > 1000
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Run {{ $labels.run }}: {{ $value }} messages wait in inbox {{ $labels.region }}"
          runbook: docs/how-to/status.md#inboxbehind
      - alert: ReplicaBehind
        expr: decodiloco_stream_replicas_behind > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "Run {{ $labels.run }}: {{ $value }} replicas of {{ $labels.stream }} are behind"
          runbook: docs/how-to/status.md#replicabehind
      - alert: LossNotANumber
        expr: decodiloco_loss != decodiloco_loss
        labels: {severity: ticket}
        annotations:
          summary: "Run {{ $labels.run }}: the loss of learner {{ $labels.learner }} is NaN"
          runbook: docs/how-to/status.md#lossnotanumber
      - alert: EvaluationWorse
        expr: decodiloco_evaluation_loss > 1.1 * (decodiloco_evaluation_loss_best > 0)
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "Run {{ $labels.run }}: the validation loss is 10 % above its best"
          runbook: docs/how-to/status.md#evaluationworse
      - alert: ExporterBlind
        expr: decodiloco_connected == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Run {{ $labels.run }}: no NATS server answers the exporter"
          runbook: docs/how-to/status.md#exporterblind
      - alert: ExporterGone
        expr: up{job="decodiloco"} == 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "The exporter at {{ $labels.instance }} is down: no other alert can fire"
          runbook: docs/how-to/status.md#exportergone
