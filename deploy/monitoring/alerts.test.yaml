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

  - name: HactlMasterDown
    interval: 1m
    input_series:
      - series: 'hactl_raft_voters{job="apiserver",instance="a"}'
        values: 5+0x59 5+0x59
      - series: 'hactl_raft_voters_reachable{job="apiserver",instance="a"}'
        values: 5+0x59 4+0x59
      - series: 'hactl_raft_voters{job="apiserver",instance="b"}'
        values: 5+0x59 5+0x59
      - series: 'hactl_raft_voters_reachable{job="apiserver",instance="b"}'
        values: 0+0x59 0+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlMasterDown",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlMasterDown",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlNoFailureTolerance
    interval: 1m
    input_series:
      - series: 'hactl_raft_voters{job="apiserver",instance="a"}'
        values: 5+0x59 5+0x59
      - series: 'hactl_raft_voters_reachable{job="apiserver",instance="a"}'
        values: 4+0x59 3+0x59
      - series: 'hactl_raft_voters{job="apiserver",instance="b"}'
        values: 5+0x59 5+0x59
      - series: 'hactl_raft_voters_reachable{job="apiserver",instance="b"}'
        values: 0+0x59 0+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlNoFailureTolerance",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlNoFailureTolerance",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlNoFailureTolerance
    interval: 1m
    input_series:
      - series: 'hactl_raft_voters{job="apiserver",instance="a"}'
        values: 1+0x59 2+0x59
      - series: 'hactl_raft_voters_reachable{job="apiserver",instance="a"}'
        values: 1+0x59 2+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlNoFailureTolerance",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlNoFailureTolerance",alertstate="firing"})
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

  - name: HactlObjectQuarantined
    interval: 1m
    input_series:
      - series: 'hactl_store_quarantined_objects{job="apiserver",instance="a"}'
        values: 0+0x59 1+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlObjectQuarantined",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlObjectQuarantined",alertstate="firing"})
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

  - name: HactlSnapshotFailing
    interval: 1m
    input_series:
      - series: 'hactl_snapshots_total{job="apiserver",instance="a",result="failed"}'
        values: 0+0x9 1+0x49 2+0x9 3+0x9 4+0x9 5+0x9 6+0x9 7+0x9
      - series: 'hactl_snapshots_total{job="apiserver",instance="a",result="saved"}'
        values: 0+1x119
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlSnapshotFailing",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlSnapshotFailing",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlNodeNotReady
    interval: 1m
    input_series:
      - series: 'hactl_nodes{job="apiserver",instance="a",ready="true"}'
        values: 3+0x59 2+0x59
      - series: 'hactl_nodes{job="apiserver",instance="a",ready="unknown"}'
        values: 0+0x59 1+0x59
      - series: 'hactl_nodes{job="apiserver",instance="b",ready="unknown"}'
        values: 0+0x59 0+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlNodeNotReady",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlNodeNotReady",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlDataPathBroken
    interval: 1m
    input_series:
      - series: 'hactl_node_problems{job="apiserver",instance="a",condition="PodNetworkProblem"}'
        values: 0+0x59 2+0x59
      - series: 'hactl_node_problems{job="apiserver",instance="a",condition="UpstreamDNSProblem"}'
        values: 1+0x59 1+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlDataPathBroken",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlDataPathBroken",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlNodeProblem
    interval: 1m
    input_series:
      - series: 'hactl_node_problems{job="apiserver",instance="a",condition="ClockProblem"}'
        values: 0+0x59 1+0x59
      - series: 'hactl_node_problems{job="apiserver",instance="a",condition="DNSProblem"}'
        values: 1+0x59 1+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlNodeProblem",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlNodeProblem",alertstate="firing"})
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

  - name: HactlManifestsFailing
    interval: 1m
    input_series:
      - series: 'hactl_manifest_files_failing{job="apiserver",instance="a"}'
        values: 0+0x59 1+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlManifestsFailing",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlManifestsFailing",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]

  - name: HactlWritesFailing
    interval: 1m
    input_series:
      - series: 'hactl_status_write_failed{job="apiserver",instance="a"}'
        values: 0+0x59 1+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlWritesFailing",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlWritesFailing",alertstate="firing"})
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

  - name: HactlStatusProblems
    interval: 1m
    input_series:
      - series: 'hactl_status_problems{job="apiserver",instance="a"}'
        values: 0+0x59 1+0x59
    promql_expr_test:
      - expr: count(ALERTS{alertname="HactlStatusProblems",alertstate="firing"})
        eval_time: 50m
        exp_samples: []
      - expr: count(ALERTS{alertname="HactlStatusProblems",alertstate="firing"})
        eval_time: 110m
        exp_samples: [{labels: "{}", value: 1}]
