# Alert rules for hactl itself; see docs/guides/monitoring.md and docs/reference/alerts.md.
#
# The masters are the job `apiserver` and the nodes the job `kubelet`, as in prometheus.yaml and kube-prometheus-stack.
# A master that is also a node serves its hactl_* series in both jobs, so the rules select one. Gauges that only the
# leader knows are 0 on the other masters; `max` selects the leader's, and keeps an alert active across elections.
groups:
  # The problems of `hactl cluster status`, which only the leader exports. Each code is an alert of its own.
  - name: hactl-problems
    rules:
      - alert: HactlWritesFailing
        expr: |
          sum by (code) (max by (code, severity) (hactl_status_problems{job="apiserver",
            code=~"WritesFailing|StoreFull|DatabaseRolledBack"})) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The cluster does not accept changes, or does not apply them.
          description: 'Problems with the code {{ $labels.code }}: {{ $value }}. `hactl cluster status` has the remedy.'
          # The runbooks are those that `hactl cluster status` names.
          runbook_url: &page_of_code >-
            {{ if eq $labels.code "NodeUnreachable" "FailoverBlocked" "EvictionsHalted" }}docs/runbooks/lost-node.md
            {{- else if eq $labels.code "MasterUnreachable" "MasterQuarantined" }}docs/runbooks/lost-master.md
            {{- else if eq $labels.code "QuorumLost" }}docs/runbooks/lost-quorum.md
            {{- else if eq $labels.code "MasterDamaged" }}docs/runbooks/damaged-last-copy.md
            {{- else if eq $labels.code "UpgradeFailed" }}docs/runbooks/bad-upgrade.md
            {{- else if eq $labels.code "StoreFull" "StoreNearlyFull" }}docs/runbooks/full-store.md
            {{- else if eq $labels.code "DiskFull" "DiskSpaceLow" "DiskPressure" }}docs/runbooks/full-disk.md
            {{- else }}docs/reference/problems.md#{{ $labels.code | toLower }}{{ end }}

      - alert: HactlMasterDown
        expr: |
          sum by (code) (max by (code, severity) (hactl_status_problems{job="apiserver",
            code=~"MasterUnreachable|MasterPortClosed"})) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A master cannot be reached.
          description: 'Problems with the code {{ $labels.code }}: {{ $value }}. `hactl cluster status` has the remedy.'
          runbook_url: *page_of_code

      - alert: HactlNoFailureTolerance
        expr: |
          sum by (code) (max by (code, severity) (hactl_status_problems{job="apiserver",
            code=~"QuorumAtRisk"})) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: The cluster loses its leader if one more master fails.
          description: 'Problems with the code {{ $labels.code }}: {{ $value }}. `hactl cluster status` has the remedy.'
          runbook_url: *page_of_code

      - alert: HactlNodeNotReady
        expr: |
          sum by (code) (max by (code, severity) (hactl_status_problems{job="apiserver",
            code=~"NodeUnreachable|NodeNotReady|NetworkNotReady|ContainerRuntimeNotReady"})) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A node is not Ready.
          description: 'Problems with the code {{ $labels.code }}: {{ $value }}. `hactl cluster status` has the remedy.'
          runbook_url: *page_of_code

      - alert: HactlDataPathBroken
        expr: |
          sum by (code) (max by (code, severity) (hactl_status_problems{job="apiserver",
            code=~"TunnelBlocked|RouteBlocked|RouteMissing|ForwardingBlocked|MTUBlackHole|ServiceUnreachable|ConntrackFull|DNSUnreachable|UpstreamDNSFailing|APIUnreachable"})) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Pods cannot reach other pods, Services, DNS or the API.
          description: 'Problems with the code {{ $labels.code }}: {{ $value }}. `hactl cluster status` has the remedy.'
          runbook_url: *page_of_code

      - alert: HactlStatusProblems
        expr: |
          sum by (code) (max by (code, severity) (hactl_status_problems{job="apiserver",
            code!~"WritesFailing|StoreFull|DatabaseRolledBack",
            code!~"MasterUnreachable|MasterPortClosed",
            code!~"QuorumAtRisk",
            code!~"NodeUnreachable|NodeNotReady|NetworkNotReady|ContainerRuntimeNotReady",
            code!~"TunnelBlocked|RouteBlocked|RouteMissing|ForwardingBlocked|MTUBlackHole|ServiceUnreachable|ConntrackFull|DNSUnreachable|UpstreamDNSFailing|APIUnreachable"})) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The cluster or an application has a problem.
          description: 'Problems with the code {{ $labels.code }}: {{ $value }}. `hactl cluster status` has the remedy.'
          runbook_url: *page_of_code

  - name: hactl-consensus
    rules:
      - alert: HactlNoLeader
        expr: |
          absent(hactl_raft_is_leader{job="apiserver"} == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No master is the leader.
          description: Nothing can be changed, and failed pods are not replaced. Running pods are not affected.
          runbook_url: docs/runbooks/lost-quorum.md

      - alert: HactlMasterNotScraped
        expr: |
          up{job="apiserver"} == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape a master.
          description: The alerts about the disk and the certificates of {{ $labels.instance }} cannot fire.
          runbook_url: docs/reference/alerts.md#hactlmasternotscraped

      - alert: HactlFrequentElections
        expr: |
          max(increase(hactl_raft_leader_changes_total{job="apiserver"}[15m])) > 4
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The leader changes often.
          description: The leader changed {{ printf "%.0f" $value }} times in 15 minutes.
          runbook_url: docs/reference/alerts.md#hactlfrequentelections

      - alert: HactlMemberLagging
        expr: |
          max(hactl_raft_max_lag_entries{job="apiserver"}) > 1000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A master does not keep up with the leader.
          description: A master is {{ $value }} log entries behind. `hactl cluster status` names it.
          runbook_url: docs/reference/alerts.md#hactlmemberlagging

      - alert: HactlMasterQuarantined
        expr: |
          hactl_state_quarantined{job="apiserver"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A master's state differs from the majority's.
          description: '{{ $labels.instance }} has stopped serving, and must be replaced.'
          runbook_url: docs/runbooks/lost-master.md

  - name: hactl-storage
    rules:
      - alert: HactlSlowDisk
        expr: |
          histogram_quantile(0.99, rate(hactl_raft_fsync_seconds_bucket{job="apiserver"}[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A master's disk is slow.
          description: One in 100 syncs on {{ $labels.instance }} takes {{ humanizeDuration $value }} or longer.
          runbook_url: docs/reference/alerts.md#hactlslowdisk

      - alert: HactlStoreNearQuota
        expr: |
          max(hactl_bound_used{job="apiserver",setting="store-quota"}
            / hactl_bound{job="apiserver",setting="store-quota"}) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The store is almost full.
          description: The objects take {{ humanizePercentage $value }} of store-quota. At 100%, creates fail.
          runbook_url: docs/runbooks/full-store.md

      - alert: HactlDiskSpaceLow
        expr: |
          hactl_disk_free_bytes{job="apiserver"}
            < ignoring (setting) (2 ^ 30 + hactl_bound{job="apiserver",setting="disk-reserve"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A master's disk is almost full.
          description: '{{ $labels.instance }} has {{ humanize1024 $value }}B free. Below disk-reserve, writes fail.'
          runbook_url: docs/runbooks/full-disk.md

      - alert: HactlDiskUnwritable
        expr: |
          hactl_disk_full{job="apiserver"} == 1 or hactl_disk_failed{job="apiserver"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A master cannot write to its disk.
          description: The disk of {{ $labels.instance }} is full or has failed.
          runbook_url: docs/reference/alerts.md#hactldiskunwritable

      - alert: HactlSnapshotMissing
        expr: |
          time() - max(hactl_snapshot_last_saved_seconds{job="apiserver"})
            > 2 * max(hactl_snapshot_interval_seconds{job="apiserver"})
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: There is no recent snapshot.
          description: No automatic snapshot was saved for two snapshot intervals.
          runbook_url: docs/reference/alerts.md#hactlsnapshotmissing

  - name: hactl-operations
    rules:
      - alert: HactlMachineStalled
        expr: |
          hactl_health_conditions{job="apiserver",role="master",reason=~".*Stalled|DiskFailed"} > 0
            or hactl_health_conditions{job="kubelet",role="node",reason=~".*Stalled|DiskFailed|DiskFull"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A machine responds but completes no work.
          description: The {{ $labels.role }} {{ $labels.instance }} reports {{ $labels.reason }}.
          runbook_url: docs/reference/alerts.md#hactlmachinestalled

      - alert: HactlAPIErrors
        expr: |
          sum(rate(apiserver_request_total{job="apiserver",code=~"5..",subresource!~"proxy|/readyz"}[5m]))
            / sum(rate(apiserver_request_total{job="apiserver",subresource!~"proxy|/readyz"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Many API requests fail.
          description: '{{ humanizePercentage $value }} of the requests end with a server error.'
          runbook_url: docs/reference/alerts.md#hactlapierrors

      - alert: HactlAPISlow
        expr: |
          histogram_quantile(0.99, sum by (le) (rate(apiserver_request_duration_seconds_bucket{
            job="apiserver",verb!~"LIST|WATCH|CONNECT",subresource!~"proxy|exec|attach|portforward|log"}[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: API requests are slow.
          description: One in 100 requests for a single object takes {{ humanizeDuration $value }} or longer.
          runbook_url: docs/reference/alerts.md#hactlapislow

      - alert: HactlCertificateExpiring
        expr: |
          hactl_certificate_end_seconds{job="apiserver",certificate!="ca"} - time() < 14 * 86400
            or hactl_certificate_end_seconds{job="apiserver",certificate="ca"} - time() < 90 * 86400
            or kubelet_certificate_manager_client_ttl_seconds{job="kubelet"} < 14 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A certificate expires soon.
          description: A certificate of {{ $labels.instance }} expires in {{ humanizeDuration $value }}.
          runbook_url: docs/reference/alerts.md#hactlcertificateexpiring

      - alert: HactlPanics
        # A series begins with the first panic, which `increase` does not see.
        expr: |
          increase(hactl_panics_total[30m]) > 0
            or hactl_panics_total unless last_over_time(hactl_panics_total[1h] offset 30m)
        labels: {severity: warning}
        annotations:
          summary: hactl has hit a bug.
          description: The component {{ $labels.component }} of {{ $labels.instance }} panicked. The process continues.
          runbook_url: docs/reference/alerts.md#hactlpanics

      - alert: HactlTaskFailed
        expr: |
          increase(hactl_task_failures_total[30m]) > 0
            or hactl_task_failures_total unless last_over_time(hactl_task_failures_total[1h] offset 30m)
        labels: {severity: warning}
        annotations:
          summary: A background task of hactl has failed.
          description: The task {{ $labels.task }} of {{ $labels.instance }} ended unexpectedly.
          runbook_url: docs/reference/alerts.md#hactltaskfailed

      - alert: HactlUpgradeFailed
        expr: |
          max(hactl_upgrade_state{job="apiserver"}) >= 2
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: An upgrade has failed.
          description: '`hactl cluster status` shows the cause and the state of the rollback.'
          runbook_url: docs/runbooks/bad-upgrade.md
