# Run with `promtool test rules alerts.test.yaml`.
#
# Each case has a sample per minute: an hour in which the alert must not fire, and then an hour in which it must.
rule_files: [alerts.yaml]
evaluation_interval: 10m
tests:
  - name: HactlNoLeader
    interval: 1m
    input_series:
      - series: 'hactl_raft_is_leader{job="apiserver",instance="a"}'
        values: 1+0x59 0+0x59
      - series: 'hactl_raft_is_leader{job="apiserver",instance="b"}'
        values: 0+0x59 0+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlNoLeader",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlNoLeader",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlNoLeader
    interval: 1m
    input_series:
      - series: 'hactl_raft_is_leader{job="apiserver",instance="a"}'
        values: 1+0x59 stale
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlNoLeader",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlNoLeader",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlMasterNotScraped
    interval: 1m
    input_series:
      - series: 'up{job="apiserver",instance="a"}'
        values: 1+0x59 0+0x59
      - series: 'up{job="other",instance="a"}'
        values: 0+0x59 0+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlMasterNotScraped",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlMasterNotScraped",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlFrequentElections
    interval: 1m
    input_series:
      - series: 'hactl_raft_leader_changes_total{job="apiserver",instance="a"}'
        values: 1+0x29 3+0x29 4+1x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlFrequentElections",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlFrequentElections",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlMemberLagging
    interval: 1m
    input_series:
      - series: 'hactl_raft_max_lag_entries{job="apiserver",instance="a"}'
        values: 900+0x59 5000+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlMemberLagging",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlMemberLagging",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlMasterQuarantined
    interval: 1m
    input_series:
      - series: 'hactl_state_quarantined{job="apiserver",instance="a"}'
        values: 0+0x59 1+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlMasterQuarantined",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlMasterQuarantined",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlSlowDisk
    interval: 1m
    input_series:
      - series: 'hactl_raft_fsync_seconds_bucket{job="apiserver",instance="a",le="0.5"}'
        values: 0+100x59 5990+90x59
      - series: 'hactl_raft_fsync_seconds_bucket{job="apiserver",instance="a",le="1"}'
        values: 0+100x119
      - series: 'hactl_raft_fsync_seconds_bucket{job="apiserver",instance="a",le="+Inf"}'
        values: 0+100x119
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlSlowDisk",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlSlowDisk",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlStoreNearQuota
    interval: 1m
    input_series:
      - series: 'hactl_bound_used{job="apiserver",instance="a",setting="store-quota"}'
        values: 79+0x59 81+0x59
      - series: 'hactl_bound{job="apiserver",instance="a",setting="store-quota"}'
        values: 100+0x59 100+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlStoreNearQuota",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlStoreNearQuota",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlDiskSpaceLow
    interval: 1m
    input_series:
      - series: 'hactl_disk_free_bytes{job="apiserver",instance="a"}'
        values: 1400000000+0x59 1300000000+0x59
      - series: 'hactl_bound{job="apiserver",instance="a",setting="disk-reserve"}'
        values: 268435456+0x59 268435456+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlDiskSpaceLow",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlDiskSpaceLow",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlDiskUnwritable
    interval: 1m
    input_series:
      - series: 'hactl_disk_full{job="apiserver",instance="a"}'
        values: 0+0x59 1+0x59
      - series: 'hactl_disk_failed{job="apiserver",instance="a"}'
        values: 0+0x59 0+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlDiskUnwritable",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlDiskUnwritable",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlDiskUnwritable
    interval: 1m
    input_series:
      - series: 'hactl_disk_full{job="apiserver",instance="a"}'
        values: 0+0x59 0+0x59
      - series: 'hactl_disk_failed{job="apiserver",instance="a"}'
        values: 0+0x59 1+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlDiskUnwritable",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlDiskUnwritable",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlSnapshotMissing
    interval: 1m
    input_series:
      - series: 'hactl_snapshot_last_saved_seconds{job="apiserver",instance="a"}'
        values: 0+60x59 3540+0x59
      - series: 'hactl_snapshot_interval_seconds{job="apiserver",instance="a"}'
        values: 300+0x59 300+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlSnapshotMissing",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlSnapshotMissing",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlAPIErrors
    interval: 1m
    input_series:
      - series: 'apiserver_request_total{job="apiserver",instance="a",code="200"}'
        values: 0+100x119
      - series: 'apiserver_request_total{job="apiserver",instance="a",code="503"}'
        values: 0+4x59 246+10x59
      - series: 'apiserver_request_total{job="apiserver",instance="a",code="502",subresource="proxy"}'
        values: 0+100x119
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlAPIErrors",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlAPIErrors",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlAPISlow
    interval: 1m
    input_series:
      - series: 'apiserver_request_duration_seconds_bucket{job="apiserver",instance="a",verb="PUT",le="1"}'
        values: 0+100x59 5990+90x59
      - series: 'apiserver_request_duration_seconds_bucket{job="apiserver",instance="a",verb="PUT",le="2.5"}'
        values: 0+100x119
      - series: 'apiserver_request_duration_seconds_bucket{job="apiserver",instance="a",verb="PUT",le="+Inf"}'
        values: 0+100x119
      - series: 'apiserver_request_duration_seconds_bucket{job="apiserver",instance="a",verb="LIST",le="1"}'
        values: 0+0x119
      - series: 'apiserver_request_duration_seconds_bucket{job="apiserver",instance="a",verb="LIST",le="2.5"}'
        values: 0+100x119
      - series: 'apiserver_request_duration_seconds_bucket{job="apiserver",instance="a",verb="LIST",le="+Inf"}'
        values: 0+100x119
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlAPISlow",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlAPISlow",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlCertificateExpiring
    interval: 1m
    input_series:
      - series: 'hactl_certificate_end_seconds{job="apiserver",instance="a",certificate="api"}'
        values: 2592000+0x59 1123200+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlCertificateExpiring",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlCertificateExpiring",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlCertificateExpiring
    interval: 1m
    input_series:
      - series: 'hactl_certificate_end_seconds{job="apiserver",instance="a",certificate="ca"}'
        values: 7862400+0x59 7689600+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlCertificateExpiring",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlCertificateExpiring",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlCertificateExpiring
    interval: 1m
    input_series:
      - series: 'kubelet_certificate_manager_client_ttl_seconds{job="kubelet",instance="a"}'
        values: 2592000+0x59 1123200+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlCertificateExpiring",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlCertificateExpiring",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlPanics
    interval: 1m
    input_series:
      - series: 'hactl_panics_total{job="apiserver",instance="a",component="request"}'
        values: 1+0x99 2+0x19
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlPanics",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlPanics",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlPanics
    interval: 1m
    input_series:
      - series: 'hactl_panics_total{job="apiserver",instance="a",component="request"}'
        values: _x100 1+0x19
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlPanics",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlPanics",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlTaskFailed
    interval: 1m
    input_series:
      - series: 'hactl_task_failures_total{job="apiserver",instance="a",task="ping-suspects"}'
        values: 1+0x99 2+0x19
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlTaskFailed",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlTaskFailed",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlTaskFailed
    interval: 1m
    input_series:
      - series: 'hactl_task_failures_total{job="apiserver",instance="a",task="ping-suspects"}'
        values: _x100 1+0x19
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlTaskFailed",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlTaskFailed",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlUpgradeFailed
    interval: 1m
    input_series:
      - series: 'hactl_upgrade_state{job="apiserver",instance="a"}'
        values: 1+0x59 3+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlUpgradeFailed",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlUpgradeFailed",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlMachineStalled
    interval: 1m
    input_series:
      - series: 'hactl_health_conditions{job="kubelet",instance="a",role="node",reason="DiskStalled"}'
        values: 0+0x59 1+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlMachineStalled",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlMachineStalled",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlWritesFailing
    interval: 1m
    input_series:
      - series: 'hactl_status_problems{job="apiserver",instance="a",code="WritesFailing",severity="Outage"}'
        values: 0+0x59 1+0x59
      - series: 'hactl_status_problems{job="apiserver",instance="b",code="WritesFailing",severity="Outage"}'
        values: 0+0x119
      - series: 'hactl_status_problems{job="apiserver",instance="a",code="ClockSkew",severity="Degraded"}'
        values: 1+0x119
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlWritesFailing",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
    alert_rule_test:
      - alertname: HactlWritesFailing
        eval_time: 110m
        exp_alerts:
          - exp_labels: {severity: critical, code: WritesFailing}
            exp_annotations:
              summary: The cluster does not accept changes, or does not apply them.
              description: 'Problems with the code WritesFailing: 1. `hactl cluster status` has the remedy.'
              runbook_url: docs/reference/problems.md#writesfailing

  - name: HactlMasterDown
    interval: 1m
    input_series:
      - series: 'hactl_status_problems{job="apiserver",instance="a",code="MasterUnreachable",severity="Degraded"}'
        values: 0+0x59 1+0x59
      - series: 'hactl_status_problems{job="apiserver",instance="b",code="MasterUnreachable",severity="Degraded"}'
        values: 0+0x119
      - series: 'hactl_status_problems{job="apiserver",instance="a",code="ClockSkew",severity="Degraded"}'
        values: 1+0x119
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlMasterDown",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
    alert_rule_test:
      - alertname: HactlMasterDown
        eval_time: 110m
        exp_alerts:
          - exp_labels: {severity: warning, code: MasterUnreachable}
            exp_annotations:
              summary: A master cannot be reached.
              description: 'Problems with the code MasterUnreachable: 1. `hactl cluster status` has the remedy.'
              runbook_url: docs/runbooks/lost-master.md

  - name: HactlNoFailureTolerance
    interval: 1m
    input_series:
      - series: 'hactl_status_problems{job="apiserver",instance="a",code="QuorumAtRisk",severity="Degraded"}'
        values: 0+0x59 1+0x59
      - series: 'hactl_status_problems{job="apiserver",instance="b",code="QuorumAtRisk",severity="Degraded"}'
        values: 0+0x119
      - series: 'hactl_status_problems{job="apiserver",instance="a",code="ClockSkew",severity="Degraded"}'
        values: 1+0x119
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlNoFailureTolerance",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
    alert_rule_test:
      - alertname: HactlNoFailureTolerance
        eval_time: 110m
        exp_alerts:
          - exp_labels: {severity: critical, code: QuorumAtRisk}
            exp_annotations:
              summary: The cluster loses its leader if one more master fails.
              description: 'Problems with the code QuorumAtRisk: 1. `hactl cluster status` has the remedy.'
              runbook_url: docs/reference/problems.md#quorumatrisk

  - name: HactlNodeNotReady
    interval: 1m
    input_series:
      - series: 'hactl_status_problems{job="apiserver",instance="a",code="NodeUnreachable",severity="Degraded"}'
        values: 0+0x59 1+0x59
      - series: 'hactl_status_problems{job="apiserver",instance="b",code="NodeUnreachable",severity="Degraded"}'
        values: 0+0x119
      - series: 'hactl_status_problems{job="apiserver",instance="a",code="ClockSkew",severity="Degraded"}'
        values: 1+0x119
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlNodeNotReady",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
    alert_rule_test:
      - alertname: HactlNodeNotReady
        eval_time: 110m
        exp_alerts:
          - exp_labels: {severity: warning, code: NodeUnreachable}
            exp_annotations:
              summary: A node is not Ready.
              description: 'Problems with the code NodeUnreachable: 1. `hactl cluster status` has the remedy.'
              runbook_url: docs/runbooks/lost-node.md

  - name: HactlDataPathBroken
    interval: 1m
    input_series:
      - series: 'hactl_status_problems{job="apiserver",instance="a",code="TunnelBlocked",severity="Degraded"}'
        values: 0+0x59 1+0x59
      - series: 'hactl_status_problems{job="apiserver",instance="b",code="TunnelBlocked",severity="Degraded"}'
        values: 0+0x119
      - series: 'hactl_status_problems{job="apiserver",instance="a",code="ClockSkew",severity="Degraded"}'
        values: 1+0x119
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlDataPathBroken",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
    alert_rule_test:
      - alertname: HactlDataPathBroken
        eval_time: 110m
        exp_alerts:
          - exp_labels: {severity: critical, code: TunnelBlocked}
            exp_annotations:
              summary: Pods cannot reach other pods, Services, DNS or the API.
              description: 'Problems with the code TunnelBlocked: 1. `hactl cluster status` has the remedy.'
              runbook_url: docs/reference/problems.md#tunnelblocked

  - name: HactlStatusProblems
    interval: 1m
    input_series:
      - series: 'hactl_status_problems{job="apiserver",instance="a",code="CertificateExpired",severity="Outage"}'
        values: 0+0x59 1+0x59
      - series: 'hactl_status_problems{job="apiserver",instance="b",code="CertificateExpired",severity="Outage"}'
        values: 0+0x119
      - series: 'hactl_status_problems{job="apiserver",instance="a",code="MasterUnreachable",severity="Degraded"}'
        values: 1+0x119
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlStatusProblems",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
    alert_rule_test:
      - alertname: HactlStatusProblems
        eval_time: 110m
        exp_alerts:
          - exp_labels: {severity: warning, code: CertificateExpired}
            exp_annotations:
              summary: The cluster or an application has a problem.
              description: 'Problems with the code CertificateExpired: 1. `hactl cluster status` has the remedy.'
              runbook_url: docs/reference/problems.md#certificateexpired
