# promtool's unit tests of the alert rules. Each check lists all alerts that fire at its time, so an alert that fires
# without cause fails it too.
rule_files: [../../operator/src/controllers/datacenter/monitoring/rules.yaml]
evaluation_interval: 1m
tests:
  - name: a server fails, then a second
    interval: 1m
    input_series:
      - &leader
        series: 'lictor_operator_leader{lictor_datacenter="$datacenter", pod="a"}'
        values: 1+0x40
      - &webhook
        series: 'lictor_operator_webhook_listening{lictor_datacenter="$datacenter", pod="a"}'
        values: 1+0x40
      - series: 'lictor_operator_datacenter_voters{lictor_datacenter="$datacenter"}'
        values: 3+0x20
      - series: 'lictor_operator_datacenter_quorum_margin{lictor_datacenter="$datacenter"}'
        values: 1 1 0+0x7 -1+0x10
      - series: >-
          lictor_operator_datacenter_condition{lictor_datacenter="$datacenter",
          type="QuorumHealthy", status="False"}
        values: _x10 1+0x10
      - series: 'up{lictor_datacenter="$datacenter", job="lictor-server", pod="s-0"}'
        values: 1+0x20
      - series: 'up{lictor_datacenter="$datacenter", job="lictor-server", pod="s-1"}'
        values: 1 1 0+0x18
      - series: 'up{lictor_datacenter="$datacenter", job="lictor-sidecar", pod="web"}'
        values: 0+0x20
    promql_expr_test:
      - eval_time: 3m
        expr: &firing count by (alertname, severity, pod, peer, peer_name, outcome) (ALERTS{alertstate="firing"})
        exp_samples: []
      - eval_time: 4m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorQuorumAtRisk", severity="warning"}', value: 1}
      - eval_time: 12m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorQuorumLost", severity="critical"}', value: 1}
          - {labels: '{alertname="LictorServerDown", severity="warning", pod="s-1"}', value: 1}

  - name: a single server has no margin by design, and another datacenter is not ours
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: 'lictor_operator_datacenter_voters{lictor_datacenter="$datacenter"}'
        values: 1+0x10
      - series: 'lictor_operator_datacenter_quorum_margin{lictor_datacenter="$datacenter"}'
        values: 0+0x10
      - series: 'consul_server_isLeader{lictor_datacenter="$datacenter"}'
        values: 1+0x10
      - series: 'consul_server_isLeader{lictor_datacenter="other/dc2"}'
        values: 0+0x10
    promql_expr_test:
      - eval_time: 10m
        expr: *firing
        exp_samples: []

  - name: the servers report a lost quorum without the operator
    interval: 1m
    input_series:
      - series: 'consul_server_isLeader{lictor_datacenter="$datacenter", pod="s-0"}'
        values: 1 0+0x10
      - series: 'consul_server_isLeader{lictor_datacenter="$datacenter", pod="s-1"}'
        values: 0+0x10
      - series: 'lictor_operator_leader{lictor_datacenter="$datacenter", pod="a"}'
        values: 0+0x10
      - series: 'lictor_operator_webhook_listening{lictor_datacenter="$datacenter", pod="a"}'
        values: 0+0x10
    promql_expr_test:
      - eval_time: 1m
        expr: *firing
        exp_samples: []
      - eval_time: 2m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorWebhookDown", severity="critical"}', value: 1}
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorWebhookDown", severity="critical"}', value: 1}
          - {labels: '{alertname="LictorOperatorDown", severity="warning"}', value: 1}
          - {labels: '{alertname="LictorQuorumLost", severity="critical"}', value: 1}

  - name: a rolling update elects a few leaders, a flapping datacenter many
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: 'consul_raft_state_leader{lictor_datacenter="$datacenter", pod="s-0"}'
        values: 1 2 0 1+0x17 2+1x20
      - series: 'consul_raft_state_leader{lictor_datacenter="$datacenter", pod="s-1"}'
        values: 0 0 1 0+0x40
    promql_expr_test:
      - eval_time: 15m
        expr: *firing
        exp_samples: []
      - eval_time: 35m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorLeaderFlapping", severity="warning"}', value: 1}

  - name: a watch of the operator falls silent
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: 'lictor_operator_cache_age_seconds{lictor_datacenter="$datacenter", pod="a", resource="services"}'
        values: 20+0x9 80+60x10
    promql_expr_test:
      - eval_time: 10m
        expr: *firing
        exp_samples: []
      - eval_time: 15m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorOperatorCacheStale", severity="warning"}', value: 1}

  - name: replicas diverge
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: 'consul_state_differing_servers{lictor_datacenter="$datacenter"}'
        values: 0 0 0 1 1
    promql_expr_test:
      - eval_time: 2m
        expr: *firing
        exp_samples: []
      - eval_time: 4m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorStateDiverged", severity="critical"}', value: 1}

  # time() starts at 0. Each value crosses its threshold after ten minutes.
  - name: certificates near their expiry
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: 'consul_agent_tls_cert_expiry{lictor_datacenter="$datacenter", pod="s-0"}'
        values: 2592600-60x20
      - series: 'consul_agent_tls_cert_expiry{lictor_datacenter="$datacenter", pod="s-1"}'
        values: 9000000-60x20
      - series: 'consul_mesh_issuer_waiting{lictor_datacenter="$datacenter"}'
        values: 0 1+0x19
      - series: 'consul_mesh_active_root_ca_expiry{lictor_datacenter="$datacenter"}'
        values: 2592600-60x20
      - series: 'lictor_operator_datacenter_ca_expiry_timestamp_seconds{lictor_datacenter="$datacenter"}'
        values: 2592600+0x20
      - series: 'lictor_operator_webhook_certificate_expiry_timestamp_seconds{lictor_datacenter="$datacenter"}'
        values: 1210200+0x20
    promql_expr_test:
      - eval_time: 15m
        expr: *firing
        exp_samples: []
      - eval_time: 16m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorServerCertificateExpiring", severity="critical"}', value: 1}
          - {labels: '{alertname="LictorServerCAExpiring", severity="warning"}', value: 1}
          - {labels: '{alertname="LictorMeshIssuerWaiting", severity="warning"}', value: 1}
          - {labels: '{alertname="LictorMeshCAExpiring", severity="warning"}', value: 1}
          - {labels: '{alertname="LictorWebhookCertificateExpiring", severity="warning"}', value: 1}

  - name: conditions that need no user
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: >-
          lictor_operator_datacenter_condition{lictor_datacenter="$datacenter",
          type="Reconciling", reason="Progressing"}
        values: 1+0x20
      - series: 'lictor_operator_datacenter_condition{lictor_datacenter="$datacenter", type="Stalled", status="False"}'
        values: 1+0x20
      - series: >-
          lictor_operator_datacenter_condition{lictor_datacenter="$datacenter",
          type="RolloutComplete", reason="Progressing"}
        values: 1+0x20
      - series: >-
          lictor_operator_datacenter_condition{lictor_datacenter="$datacenter",
          type="BackupHealthy", status="True"}
        values: 1+0x20
      - series: >-
          lictor_operator_datacenter_condition{lictor_datacenter="$datacenter",
          type="QuorumHealthy", status="Unknown"}
        values: 1+0x20
      - series: 'lictor_operator_datacenter_ghost_nodes{lictor_datacenter="$datacenter"}'
        values: 0 3 3 0+0x20
    promql_expr_test:
      - eval_time: 20m
        expr: *firing
        exp_samples: []

  - name: conditions that need a user
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: 'lictor_operator_datacenter_condition{lictor_datacenter="$datacenter", type="Stalled", status="True"}'
        values: 1+0x20
      - series: >-
          lictor_operator_datacenter_condition{lictor_datacenter="$datacenter",
          type="RolloutComplete", reason="Halted"}
        values: 1+0x20
      - series: >-
          lictor_operator_datacenter_condition{lictor_datacenter="$datacenter",
          type="BackupHealthy", status="False"}
        values: 1+0x20
      - series: 'lictor_operator_datacenter_ghost_nodes{lictor_datacenter="$datacenter"}'
        values: 2+0x20
    promql_expr_test:
      - eval_time: 4m
        expr: *firing
        exp_samples: []
      - eval_time: 15m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorReconcileFailing", severity="warning"}', value: 1}
          - {labels: '{alertname="LictorRolloutHalted", severity="warning"}', value: 1}
          - {labels: '{alertname="LictorBackupStale", severity="warning"}', value: 1}
          - {labels: '{alertname="LictorGhostInstances", severity="warning"}', value: 1}

  - name: reconciles keep failing
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: >-
          lictor_operator_datacenter_condition{lictor_datacenter="$datacenter",
          type="Reconciling", reason="PassFailed"}
        values: 1+0x10
    promql_expr_test:
      - eval_time: 9m
        expr: *firing
        exp_samples: []
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorReconcileFailing", severity="warning"}', value: 1}

  - name: a gateway loses one pod, then the other
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: 'up{lictor_datacenter="$datacenter", job="lictor-gateway", pod="a"}'
        values: 0+0x20
      - series: 'up{lictor_datacenter="$datacenter", job="lictor-gateway", pod="b"}'
        values: 1+0x9 0+0x10
    promql_expr_test:
      - eval_time: 9m
        expr: *firing
        exp_samples: []
      - eval_time: 15m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorGatewayDown", severity="critical"}', value: 1}

  - name: 10 % of the requests to api fail, 1 % to db, and clients cancel those to feed
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: >-
          lictor_sidecar_requests_total{lictor_datacenter="$datacenter", direction="outbound",
          peer="api", code="200"}
        values: 0+900x20
      - series: >-
          lictor_sidecar_requests_total{lictor_datacenter="$datacenter", direction="outbound",
          peer="api", code="503"}
        values: 0+100x20
      - series: >-
          lictor_sidecar_requests_total{lictor_datacenter="$datacenter", direction="outbound",
          peer="db", code="200"}
        values: 0+990x20
      - series: >-
          lictor_sidecar_requests_total{lictor_datacenter="$datacenter", direction="outbound",
          peer="db", code="500"}
        values: 0+10x20
      - series: >-
          lictor_sidecar_requests_total{lictor_datacenter="$datacenter", direction="outbound",
          peer="feed", code="0", failure="cancelled"}
        values: 0+100x20
    promql_expr_test:
      - eval_time: 9m
        expr: *firing
        exp_samples: []
      - eval_time: 15m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorMeshErrors", severity="warning", peer="api"}', value: 1}

  - name: unreachable instances are a fault, denied calls are not
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: 'lictor_sidecar_connections_total{lictor_datacenter="$datacenter", outcome="unreachable"}'
        values: 0+60x20
      - series: 'lictor_sidecar_connections_total{lictor_datacenter="$datacenter", outcome="denied"}'
        values: 0+60x20
    promql_expr_test:
      - eval_time: 9m
        expr: *firing
        exp_samples: []
      - eval_time: 15m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorMeshConnectionsFailing", severity="warning", outcome="unreachable"}', value: 1}

  - name: one sidecar starves, and another waits now and then
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: 'lictor_sidecar_cpu_wait_seconds_total{lictor_datacenter="$datacenter"}'
        values: 0+50x20
      - series: 'lictor_sidecar_cpu_wait_seconds_total{lictor_datacenter="$datacenter", pod="calm"}'
        values: 0+6x20
    promql_expr_test:
      - eval_time: 9m
        expr: *firing
        exp_samples: []
      - eval_time: 15m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorSidecarStarved", severity="warning"}', value: 1}

  - name: all volumes are lost
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: >-
          lictor_operator_datacenter_condition{lictor_datacenter="$datacenter",
          type="Stalled", status="True", reason="StateLost"}
        values: 1+0x20
    promql_expr_test:
      - eval_time: 0m
        expr: *firing
        exp_samples: []
      - eval_time: 1m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorStateLost", severity="critical"}', value: 1}

  - name: a volume fills up
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: >-
          lictor_operator_datacenter_condition{lictor_datacenter="$datacenter",
          type="StorageReady", status="False", reason="VolumeAlmostFull"}
        values: 1+0x20
    promql_expr_test:
      - eval_time: 4m
        expr: *firing
        exp_samples: []
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorVolumeFilling", severity="warning"}', value: 1}

  - name: the primary of a secondary is down
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: >-
          lictor_operator_datacenter_condition{lictor_datacenter="$datacenter",
          type="Federated", status="False", reason="Unreachable"}
        values: 1+0x20
    promql_expr_test:
      - eval_time: 9m
        expr: *firing
        exp_samples: []
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorNotFederated", severity="warning"}', value: 1}

  - name: a single server approaches each of its limits
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: 'consul_rpc_watches_load{lictor_datacenter="$datacenter", pod="s-0"}'
        values: 800+0x5 801+0x24
      - series: 'consul_rpc_watches_limit{lictor_datacenter="$datacenter", pod="s-0"}'
        values: 1000+0x30
      - series: 'consul_rpc_watches_largest_namespace{lictor_datacenter="$datacenter", pod="s-0"}'
        values: 600+0x10 601+0x19
      - series: 'consul_rpc_watches_namespace_limit{lictor_datacenter="$datacenter", pod="s-0"}'
        values: 750+0x30
      - series: 'consul_rpc_sidecars{lictor_datacenter="$datacenter", pod="s-0"}'
        values: 16000+0x15 16001+0x14
      - series: 'consul_rpc_sidecars_limit{lictor_datacenter="$datacenter", pod="s-0"}'
        values: 20000+0x30
    promql_expr_test:
      - eval_time: 10m
        expr: *firing
        exp_samples: []
      - eval_time: 11m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorWatchesNearLimit", severity="warning", pod="s-0"}', value: 1}
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorWatchesNearLimit", severity="warning", pod="s-0"}', value: 1}
          - {labels: '{alertname="LictorNamespaceWatchesNearLimit", severity="warning", pod="s-0"}', value: 1}
          - {labels: '{alertname="LictorSidecarsNearLimit", severity="warning", pod="s-0"}', value: 1}

  - name: two of three servers could not hold the watches
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: 'consul_rpc_watches_load{lictor_datacenter="$datacenter", pod="s-0"}'
        values: 700+0x30
      - series: 'consul_rpc_watches_load{lictor_datacenter="$datacenter", pod="s-1"}'
        values: 700+0x30
      - series: 'consul_rpc_watches_load{lictor_datacenter="$datacenter", pod="s-2"}'
        values: 700+0x30
      - series: 'consul_rpc_watches_limit{lictor_datacenter="$datacenter", pod="s-0"}'
        values: 1000+0x30
      - series: 'consul_rpc_watches_limit{lictor_datacenter="$datacenter", pod="s-1"}'
        values: 1000+0x30
      - series: 'consul_rpc_watches_limit{lictor_datacenter="$datacenter", pod="s-2"}'
        values: 1000+0x30
    promql_expr_test:
      - eval_time: 14m
        expr: *firing
        exp_samples: []
      - eval_time: 15m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorNoSpareServer", severity="warning"}', value: 1}

  - name: two of three servers could hold the watches, but not the sidecars
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: 'consul_rpc_watches_load{lictor_datacenter="$datacenter", pod="s-0"}'
        values: 600+0x30
      - series: 'consul_rpc_watches_load{lictor_datacenter="$datacenter", pod="s-1"}'
        values: 600+0x30
      - series: 'consul_rpc_watches_load{lictor_datacenter="$datacenter", pod="s-2"}'
        values: 600+0x30
      - series: 'consul_rpc_watches_limit{lictor_datacenter="$datacenter", pod="s-0"}'
        values: 1000+0x30
      - series: 'consul_rpc_watches_limit{lictor_datacenter="$datacenter", pod="s-1"}'
        values: 1000+0x30
      - series: 'consul_rpc_watches_limit{lictor_datacenter="$datacenter", pod="s-2"}'
        values: 1000+0x30
      - series: 'consul_rpc_sidecars{lictor_datacenter="$datacenter", pod="s-0"}'
        values: 13000+0x10 14000+0x19
      - series: 'consul_rpc_sidecars{lictor_datacenter="$datacenter", pod="s-1"}'
        values: 13000+0x10 14000+0x19
      - series: 'consul_rpc_sidecars{lictor_datacenter="$datacenter", pod="s-2"}'
        values: 13000+0x10 14000+0x19
      - series: 'consul_rpc_sidecars_limit{lictor_datacenter="$datacenter", pod="s-0"}'
        values: 20000+0x30
      - series: 'consul_rpc_sidecars_limit{lictor_datacenter="$datacenter", pod="s-1"}'
        values: 20000+0x30
      - series: 'consul_rpc_sidecars_limit{lictor_datacenter="$datacenter", pod="s-2"}'
        values: 20000+0x30
    promql_expr_test:
      - eval_time: 25m
        expr: *firing
        exp_samples: []
      - eval_time: 26m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorNoSpareServer", severity="warning"}', value: 1}

  - name: old sidecars stay on one server
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: 'consul_rpc_sidecars{lictor_datacenter="$datacenter", pod="s-0"}'
        values: 1500+0x30
      - series: 'consul_rpc_sidecars{lictor_datacenter="$datacenter", pod="s-1"}'
        values: 1200+0x30
      - series: 'consul_rpc_sidecars{lictor_datacenter="$datacenter", pod="s-2"}'
        values: 300+0x30
      - series: 'consul_rpc_sidecars_share{lictor_datacenter="$datacenter", pod="s-0"}'
        values: 1000+0x30
      - series: 'consul_rpc_sidecars_share{lictor_datacenter="$datacenter", pod="s-1"}'
        values: 1000+0x30
      - series: 'consul_rpc_sidecars_share{lictor_datacenter="$datacenter", pod="s-2"}'
        values: 1000+0x30
    promql_expr_test:
      - eval_time: 14m
        expr: *firing
        exp_samples: []
      - eval_time: 15m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorSidecarsUnbalanced", severity="warning", pod="s-0"}', value: 1}

  - name: one pod is cut off, and later all are
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: 'consul_members_silent{lictor_datacenter="$datacenter", pod="s-0"}'
        values: 1+0x9 90+0x9
      - series: 'consul_members_mass_silence{lictor_datacenter="$datacenter", pod="s-0"}'
        values: 0+0x9 1+0x9
    promql_expr_test:
      - eval_time: 4m
        expr: *firing
        exp_samples: []
      - eval_time: 11m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorPodsSilent", severity="warning"}', value: 1}
      - eval_time: 12m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorPodsSilent", severity="warning"}', value: 1}
          - {labels: '{alertname="LictorMassSilence", severity="critical"}', value: 1}

  - name: one peer reconnects, and another stays away
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: 'consul_peering_healthy{lictor_datacenter="$datacenter", peer_name="east"}'
        values: 1 1 1 1 1 0 0 1
      - series: 'consul_peering_healthy{lictor_datacenter="$datacenter", peer_name="west"}'
        values: 1 0+0x9
    promql_expr_test:
      - eval_time: 6m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorPeerDisconnected", severity="warning", peer_name="west"}', value: 1}

  - name: one burst exceeds a limit, and later a namespace keeps exceeding one
    interval: 1m
    input_series:
      - *leader
      - *webhook
      - series: 'consul_rpc_rate_limit_exceeded{lictor_datacenter="$datacenter", pod="s-0", limit_type="parked"}'
        values: 0 0 500+0x38
      - series: 'consul_rpc_rate_limit_exceeded{lictor_datacenter="$datacenter", pod="s-1", limit_type="namespace/watches"}'
        values: 0+0x20 5+5x19
    promql_expr_test:
      - eval_time: 12m
        expr: *firing
        exp_samples: []
      - eval_time: 30m
        expr: *firing
        exp_samples: []
      - eval_time: 31m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LictorRequestsOverLimit", severity="warning"}', value: 1}
