# Alerts on a cluster's nodes. docs/alerts.md says for each what it means and what to do.
#
# `critical` needs immediate attention, and `warning` can wait for the next working day. Faults that heal by themselves
# and rolling restarts fire nothing. Thresholds suit the default settings, and up to a minute between two scrapes.
#
# The first rules know the nodes by the name of their job, since those that are gone say nothing. If yours has no
# "gossip" in it, put it there.
#
# docs/monitoring.md shows how to point each `runbook_url` at your copy of the runbook.
groups:
  - name: gossip-grpc
    rules:
      - alert: GossipClusterDown
        expr: >-
          max by (namespace, job) (up{job=~".*gossip.*"}) == 0 or absent(up{job=~".*gossip.*"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "no node answers Prometheus{{ if $labels.job }}, of the job {{ $labels.job }}{{ end }}"
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipclusterdown
      - alert: GossipNodesDown
        # Two or more, and a third or more, of which none has answered for two minutes.
        expr: >-
          (count by (namespace, job) (max_over_time(up{job=~".*gossip.*"}[2m]) == 0) > 1)
          >= count by (namespace, job) (up{job=~".*gossip.*"}) / 3
          unless max by (namespace, job) (up{job=~".*gossip.*"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $value }} nodes do not answer Prometheus:{{ range printf "up{job='%s'} == 0" $labels.job | query }}
            {{ .Labels.instance }}{{ end }}
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipnodesdown
      - alert: GossipNodeDown
        expr: up{job=~".*gossip.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus"
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipnodedown
      - alert: GossipNodeNotReady
        expr: gossip_ready * on (job, instance) group_left (node_id) gossip_node_info == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} ({{ $labels.instance }}) takes no writes"
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipnodenotready
      - alert: GossipMemberDead
        expr: >-
          max by (namespace, job, cluster, member, address)
          (gossip_member_dead_seconds * on (job, instance) group_left (cluster) gossip_node_info) > 300
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} at {{ $labels.address }} is dead"
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipmemberdead
      - alert: GossipClusterSplit
        # Ready nodes for which no more than half of those that run are alive: a lone one, or the smaller side of a cut.
        expr: >-
          (gossip_members{status="alive"} and on (job, instance) gossip_ready == 1)
          * on (job, instance) group_left (node_id, cluster) gossip_node_info
          <= on (namespace, job, cluster) group_left ()
          count by (namespace, job, cluster) (gossip_node_info) / 2
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $labels.node_id }} ({{ $labels.instance }}) is cut off from most nodes; alive to it, with itself: {{ $value }}
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipclustersplit
      - alert: GossipNodeOutOfSync
        # The node's own verdict. Unlike GossipClusterSplit, it does not need Prometheus to reach the other side.
        expr: >-
          (gossip_out_of_sync_seconds > 120 and on (job, instance) gossip_ready == 1)
          * on (job, instance) group_left (node_id) gossip_node_info
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} ({{ $labels.instance }}) is out of sync, and may serve stale data"
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipnodeoutofsync
      - alert: GossipMajorityLost
        # A node that is out of sync has its own alert.
        expr: >-
          count by (job, cluster) (
            gossip_node_info
            and on (job, instance) gossip_has_majority == 0
            and on (job, instance) gossip_out_of_sync_seconds == 0
          )
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.cluster }} has lost its majority, so jobs that need one do not run"
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipmajoritylost
      - alert: GossipVotersDown
        # Unlike the alerts about dead members, this includes voters that have stopped gracefully.
        expr: >-
          max by (namespace, job, cluster, names, voters) (
            gossip_voters_down * on (job, instance) group_left (cluster) gossip_node_info
            and on (job, instance) gossip_has_voter_majority == 0
          ) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $value }} of {{ $labels.voters }} voters are down: {{ $labels.names }}. Conditional writes and locks fail
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipvotersdown
      - alert: GossipVoterDown
        expr: >-
          max by (namespace, job, cluster, names, voters) (
            gossip_voters_down * on (job, instance) group_left (cluster) gossip_node_info
            and on (job, instance) gossip_has_voter_majority == 1
          ) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} of {{ $labels.voters }} voters down: {{ $labels.names }}. The others are still a majority"
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipvoterdown
      - alert: GossipSyncStalled
        expr: >-
          gossip_last_round_age_seconds * on (job, instance) group_left (node_id) gossip_node_info > 60
          and on (job, instance) gossip_members{status="alive"} > 1
          unless on (job, instance) gossip_disk_failing == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.node_id }} ({{ $labels.instance }}) has not compared its data with a peer for
            {{ $value | humanizeDuration }}
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipsyncstalled
      - alert: GossipStateHealed
        expr: increase(gossip_heals_total[15m]) * on (job, instance) group_left (node_id) gossip_node_info > 0
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.node_id }} ({{ $labels.instance }}) held other records than a peer that had the same writes
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipstatehealed
      - alert: GossipPeerRefused
        expr: increase(gossip_messages_refused_total[5m]) * on (job, instance) group_left (node_id) gossip_node_info > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} ({{ $labels.instance }}) refuses messages of a peer"
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossippeerrefused
      - alert: GossipClientsRefused
        # A few rejections are normal, because people mistype tokens. This rule fires if they continue.
        expr: >-
          increase(gossip_client_failures_total{reason=~"UNAUTHENTICATED|PERMISSION_DENIED|NO_DISK|.+_LIMIT"}[5m])
          * on (job, instance) group_left (node_id) gossip_node_info > 10
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} ({{ $labels.instance }}) refuses calls of clients: {{ $labels.reason }}"
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipclientsrefused
      - alert: GossipServiceUnhealthy
        expr: gossip_instance_unhealthy == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} at {{ $labels.address }} is unhealthy"
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipserviceunhealthy
      - alert: GossipFileRefused
        expr: gossip_file_refused * on (job, instance) group_left (node_id) gossip_node_info == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.node_id }} ({{ $labels.instance }}) goes on with what was there before, for {{ $labels.file }} has a
            mistake
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipfilerefused
      - alert: GossipSettingsDiffer
        expr: >-
          gossip_setting * on (job, instance) group_left (node_id, cluster) gossip_node_info
          != on (namespace, job, cluster, setting) group_left ()
          quantile by (namespace, job, cluster, setting)
          (0.5, gossip_setting * on (job, instance) group_left (cluster) gossip_node_info)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.setting }} is {{ $value }} at {{ $labels.node_id }} ({{ $labels.instance }}), and not what most nodes
            of {{ $labels.cluster }} have
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipsettingsdiffer
      - alert: GossipWritesUnconfirmed
        expr: gossip_unconfirmed_age_seconds * on (job, instance) group_left (node_id) gossip_node_info > 300
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.node_id }} ({{ $labels.instance }}) has had writes that exist only at this {{ $labels.scope }} for
            {{ $value | humanizeDuration }}
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipwritesunconfirmed
      - alert: GossipDiskFailing
        expr: gossip_disk_failing * on (job, instance) group_left (node_id) gossip_node_info == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node_id }} ({{ $labels.instance }}) cannot write to its disk, and refuses writes"
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipdiskfailing
      - alert: GossipDiskSlow
        expr: >-
          rate(gossip_disk_commit_seconds_sum[5m]) / rate(gossip_disk_commit_seconds_count[5m])
          * on (job, instance) group_left (node_id) gossip_node_info > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            the disk of {{ $labels.node_id }} ({{ $labels.instance }}) takes {{ $value | humanizeDuration }} for a commit
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipdiskslow
      - alert: GossipRecordsNearLimit
        expr: >-
          (sum by (job, instance) (gossip_records) / on (job, instance) gossip_records_limit > 0.8
          or sum by (job, instance) (gossip_data_memory_bytes) / on (job, instance) gossip_data_memory_limit_bytes > 0.8)
          * on (job, instance) group_left (node_id) gossip_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.node_id }} ({{ $labels.instance }}) holds {{ $value | humanizePercentage }} of the data that it may
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossiprecordsnearlimit
      - alert: GossipNodeSaturated
        expr: gossip_saturated * on (job, instance) group_left (node_id) gossip_node_info == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: >-
            clients exhaust the {{ $labels.resource }} of {{ $labels.node_id }} ({{ $labels.instance }}); add nodes
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipnodesaturated
      - alert: GossipEventLoopLate
        # Again and again: a single long pause raises the average too, and is over.
        expr: >-
          rate(gossip_event_loop_lag_seconds_sum[3m]) / rate(gossip_event_loop_lag_seconds_count[3m])
          * on (job, instance) group_left (node_id) gossip_node_info
          and on (job, instance) rate(gossip_event_loop_lag_seconds_bucket{le="0.1"}[3m])
          / on (job, instance) rate(gossip_event_loop_lag_seconds_count[3m]) < 0.75
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.node_id }} ({{ $labels.instance }}) comes {{ $value | humanizeDuration }} late to what it has to do
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipeventlooplate
      - alert: GossipWorkFails
        expr: increase(gossip_work_failures_total[15m]) * on (job, instance) group_left (node_id) gossip_node_info > 0
        labels: {severity: warning}
        annotations:
          summary: >-
            an unexpected error has interrupted {{ $labels.work }} at {{ $labels.node_id }} ({{ $labels.instance }})
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipworkfails
      - alert: GossipHistoryFailing
        expr: >-
          (gossip_history_failing == 1 or increase(gossip_history_dropped_updates_total[15m]) > 0)
          * on (job, instance) group_left (node_id) gossip_node_info
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the history of {{ $labels.node_id }} ({{ $labels.instance }}) is failing, or has dropped versions"
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossiphistoryfailing
      - alert: GossipClocksDiffer
        # All monitors of a member report its skew. If only one does, its own clock is wrong.
        expr: >-
          min by (namespace, job, cluster, member)
          (abs(gossip_monitored_clock_ahead_seconds) * on (job, instance) group_left (cluster) gossip_node_info) > 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: >-
            the clock of {{ $labels.member }}{{ range printf "gossip_node_info{job='%s', node_id='%s'}" $labels.job
            $labels.member | query }} ({{ .Labels.instance }}){{ end }} differs from others by {{ $value | humanizeDuration }}
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipclocksdiffer
      - alert: GossipCertificateExpires
        # Certificates of a cluster key last a week and are renewed daily.
        expr: >-
          (gossip_certificate_expiry_timestamp_seconds - time())
          * on (job, instance) group_left (node_id) gossip_node_info < 3 * 86400
        labels: {severity: warning}
        annotations: &expiry
          summary: >-
            the certificate for {{ $labels.listener }}s of {{ $labels.node_id }} ({{ $labels.instance }})
            {{ if gt $value 0.0 }}expires in {{ $value | humanizeDuration }}{{ else }}has expired{{ end }}
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipcertificateexpires
      - alert: GossipCertificateExpires
        expr: >-
          (gossip_certificate_expiry_timestamp_seconds - time())
          * on (job, instance) group_left (node_id) gossip_node_info < 86400
        labels: {severity: critical}
        annotations: *expiry
      - alert: GossipBackupMissing
        # Remove this rule if you take no daily backups. It is the last one, so that the chart can cut it off.
        # A node forgets its last backup when it restarts, and a new cluster has a day for its first one.
        expr: >-
          time() - max by (namespace, job) (max_over_time(gossip_last_backup_timestamp_seconds[26h])) > 26 * 3600
          and count by (namespace, job) (gossip_last_backup_timestamp_seconds offset 26h)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "no node of the job {{ $labels.job }} has been backed up for 26 hours"
          runbook_url: https://github.com/gossip-grpc/gossip-grpc/blob/main/docs/alerts.md#gossipbackupmissing
