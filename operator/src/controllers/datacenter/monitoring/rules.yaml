# The alerts of one datacenter. The operator fills in its NAMESPACE/NAME. tests/compat/alerts.yaml tests each alert, and
# docs/reference/runbook.md has a section for each.
groups:
  - name: lictor-servers
    rules:
      - alert: LictorQuorumLost
        expr: >-
          max by (lictor_datacenter) (lictor_operator_datacenter_condition{lictor_datacenter="$datacenter",
          type="QuorumHealthy", status="False"})
          or max by (lictor_datacenter) (consul_server_isLeader{lictor_datacenter="$datacenter"}) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Datacenter $datacenter has no quorum; writes and new pods fail.
          runbook: docs/reference/runbook.md#lictorquorumlost
      - alert: LictorQuorumAtRisk
        expr: >-
          max by (lictor_datacenter) (lictor_operator_datacenter_quorum_margin{lictor_datacenter="$datacenter"}) == 0
          and max by (lictor_datacenter) (lictor_operator_datacenter_voters{lictor_datacenter="$datacenter"}) > 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Datacenter $datacenter loses its quorum if one more server fails.
          runbook: docs/reference/runbook.md#lictorquorumatrisk
      - alert: LictorServerDown
        expr: max by (lictor_datacenter, pod) (up{lictor_datacenter="$datacenter", job="lictor-server"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape server {{ $labels.pod }} of $datacenter."
          runbook: docs/reference/runbook.md#lictorserverdown
      - alert: LictorLeaderFlapping
        expr: sum by (lictor_datacenter) (increase(consul_raft_state_leader{lictor_datacenter="$datacenter"}[15m])) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Datacenter $datacenter elected more than five leaders in 15 minutes.
          runbook: docs/reference/runbook.md#lictorleaderflapping
      - alert: LictorStateDiverged
        expr: max by (lictor_datacenter) (consul_state_differing_servers{lictor_datacenter="$datacenter"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The servers of $datacenter hold different data.
          runbook: docs/reference/runbook.md#lictorstatediverged
      - alert: LictorStateLost
        expr: >-
          max by (lictor_datacenter) (lictor_operator_datacenter_condition{lictor_datacenter="$datacenter",
          type="Stalled", reason=~"StateLost|StateReplaced"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Datacenter $datacenter has lost its state and waits for a restore.
          runbook: docs/reference/runbook.md#lictorstatelost
      - alert: LictorVolumeFilling
        expr: >-
          max by (lictor_datacenter) (lictor_operator_datacenter_condition{lictor_datacenter="$datacenter",
          type="StorageReady", reason=~"VolumeAlmostFull|VolumeFull"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A server volume of $datacenter is almost full; writes fail when all are full.
          runbook: docs/reference/runbook.md#lictorvolumefilling
      - alert: LictorNotFederated
        expr: >-
          max by (lictor_datacenter) (lictor_operator_datacenter_condition{lictor_datacenter="$datacenter",
          type="Federated", status="False"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Datacenter $datacenter is cut off from its federation; a secondary gets no new intention or revocation.
          runbook: docs/reference/runbook.md#lictornotfederated
  - name: lictor-capacity
    rules:
      - alert: LictorWatchesNearLimit
        expr: >-
          max by (lictor_datacenter, pod) (consul_rpc_watches_load{lictor_datacenter="$datacenter"}
          / consul_rpc_watches_limit{lictor_datacenter="$datacenter"}) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.pod }} of $datacenter holds more than 80 % of the watches that it allows."
          runbook: docs/reference/runbook.md#lictorwatchesnearlimit
      - alert: LictorNamespaceWatchesNearLimit
        expr: >-
          max by (lictor_datacenter, pod) (consul_rpc_watches_largest_namespace{lictor_datacenter="$datacenter"}
          / consul_rpc_watches_namespace_limit{lictor_datacenter="$datacenter"}) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "One namespace holds more than 80 % of the watches that {{ $labels.pod }} of $datacenter allows it."
          runbook: docs/reference/runbook.md#lictornamespacewatchesnearlimit
      - alert: LictorSidecarsNearLimit
        expr: >-
          max by (lictor_datacenter, pod) (consul_rpc_sidecars{lictor_datacenter="$datacenter"}
          / consul_rpc_sidecars_limit{lictor_datacenter="$datacenter"}) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.pod }} of $datacenter has more than 80 % of the connections that it allows."
          runbook: docs/reference/runbook.md#lictorsidecarsnearlimit
      # The load of all servers against the limits of all but the largest. A single server has no such margin by design.
      - alert: LictorNoSpareServer
        expr: >-
          sum by (lictor_datacenter) (consul_rpc_watches_load{lictor_datacenter="$datacenter"})
          / ((sum by (lictor_datacenter) (consul_rpc_watches_limit{lictor_datacenter="$datacenter"})
          - max by (lictor_datacenter) (consul_rpc_watches_limit{lictor_datacenter="$datacenter"})) > 0) > 1
          or sum by (lictor_datacenter) (consul_rpc_sidecars{lictor_datacenter="$datacenter"})
          / ((sum by (lictor_datacenter) (consul_rpc_sidecars_limit{lictor_datacenter="$datacenter"})
          - max by (lictor_datacenter) (consul_rpc_sidecars_limit{lictor_datacenter="$datacenter"})) > 0) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: If one server of $datacenter stops, the others cannot take its sidecars.
          runbook: docs/reference/runbook.md#lictornospareserver
      - alert: LictorSidecarsUnbalanced
        expr: >-
          max by (lictor_datacenter, pod) (consul_rpc_sidecars{lictor_datacenter="$datacenter"}
          - 1.2 * consul_rpc_sidecars_share{lictor_datacenter="$datacenter"}) > 50
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Server {{ $labels.pod }} of $datacenter has more than its share of the sidecars."
          runbook: docs/reference/runbook.md#lictorsidecarsunbalanced
      - alert: LictorPeerDisconnected
        expr: max by (lictor_datacenter, peer_name) (consul_peering_healthy{lictor_datacenter="$datacenter"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "$datacenter is not connected to its peer {{ $labels.peer_name }}."
          runbook: docs/reference/runbook.md#lictorpeerdisconnected
      - alert: LictorPodsSilent
        expr: max by (lictor_datacenter) (consul_members_silent{lictor_datacenter="$datacenter"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Some pods of $datacenter reach no server, and get no updates."
          runbook: docs/reference/runbook.md#lictorpodssilent
      - alert: LictorMassSilence
        expr: max by (lictor_datacenter) (consul_members_mass_silence{lictor_datacenter="$datacenter"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Many pods of $datacenter reach no server, so silence fails none."
          runbook: docs/reference/runbook.md#lictormasssilence
      - alert: LictorRequestsOverLimit
        expr: >-
          sum by (lictor_datacenter, limit_type)
          (rate(consul_rpc_rate_limit_exceeded{lictor_datacenter="$datacenter"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Requests to the servers of $datacenter exceed the limit {{ $labels.limit_type }}."
          runbook: docs/reference/runbook.md#lictorrequestsoverlimit
  - name: lictor-certificates
    rules:
      # rules.rs lowers the threshold, 30 days, for a short spec.tls.lifetime.
      - alert: LictorServerCertificateExpiring
        expr: min by (lictor_datacenter) (consul_agent_tls_cert_expiry{lictor_datacenter="$datacenter"}) < 2592000
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A server of $datacenter has a certificate whose renewal is overdue.
          runbook: docs/reference/runbook.md#lictorservercertificateexpiring
      - alert: LictorServerCAExpiring
        expr: >-
          min by (lictor_datacenter)
          (lictor_operator_datacenter_ca_expiry_timestamp_seconds{lictor_datacenter="$datacenter"})
          - time() < 30 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The server CA of $datacenter expires within 30 days.
          runbook: docs/reference/runbook.md#lictorservercaexpiring
      - alert: LictorMeshCAExpiring
        expr: >-
          min by (lictor_datacenter) (consul_mesh_active_root_ca_expiry{lictor_datacenter="$datacenter"}) < 30 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The mesh root CA of $datacenter expires within 30 days.
          runbook: docs/reference/runbook.md#lictormeshcaexpiring
      - alert: LictorMeshIssuerWaiting
        expr: >-
          max by (lictor_datacenter) (consul_mesh_issuer_waiting{lictor_datacenter="$datacenter"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The mesh CA of $datacenter awaits its outside issuer.
          runbook: docs/reference/runbook.md#lictormeshissuerwaiting
      - alert: LictorWebhookCertificateExpiring
        expr: >-
          min by (lictor_datacenter)
          (lictor_operator_webhook_certificate_expiry_timestamp_seconds{lictor_datacenter="$datacenter"})
          - time() < 14 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The certificate of the operator's webhook expires within 14 days.
          runbook: docs/reference/runbook.md#lictorwebhookcertificateexpiring
  - name: lictor-operator
    rules:
      - alert: LictorOperatorDown
        expr: absent(lictor_operator_leader{lictor_datacenter="$datacenter"} == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: No operator replica reconciles $datacenter.
          runbook: docs/reference/runbook.md#lictoroperatordown
      - alert: LictorOperatorCacheStale
        expr: max by (lictor_datacenter) (lictor_operator_cache_age_seconds{lictor_datacenter="$datacenter"}) > 120
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The operator of $datacenter gets no changes from the API server; deleted intentions stay in effect.
          runbook: docs/reference/runbook.md#lictoroperatorcachestale
      - alert: LictorWebhookDown
        expr: absent(lictor_operator_webhook_listening{lictor_datacenter="$datacenter"} == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No operator replica serves the webhook; meshed pods cannot be created.
          runbook: docs/reference/runbook.md#lictorwebhookdown
      - alert: LictorReconcileFailing
        expr: >-
          max by (lictor_datacenter) (lictor_operator_datacenter_condition{lictor_datacenter="$datacenter",
          type="Stalled", status="True"}
          or lictor_operator_datacenter_condition{lictor_datacenter="$datacenter", type="Reconciling",
          reason=~"PassFailed|UpdateRefused|AclSyncFailed|AliasTaken|CaUnusable"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The operator cannot apply the spec of $datacenter.
          runbook: docs/reference/runbook.md#lictorreconcilefailing
      - alert: LictorRolloutHalted
        expr: >-
          max by (lictor_datacenter) (lictor_operator_datacenter_condition{lictor_datacenter="$datacenter",
          type="RolloutComplete", reason="Halted"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The rolling update of $datacenter halted on a server that does not start.
          runbook: docs/reference/runbook.md#lictorrollouthalted
      - alert: LictorBackupStale
        expr: >-
          max by (lictor_datacenter) (lictor_operator_datacenter_condition{lictor_datacenter="$datacenter",
          type="BackupHealthy", status="False"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The latest backup of $datacenter failed or is overdue.
          runbook: docs/reference/runbook.md#lictorbackupstale
      - alert: LictorGhostInstances
        expr: max by (lictor_datacenter) (lictor_operator_datacenter_ghost_nodes{lictor_datacenter="$datacenter"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The catalog of $datacenter lists pods that no longer exist.
          runbook: docs/reference/runbook.md#lictorghostinstances
  - name: lictor-mesh
    rules:
      - alert: LictorGatewayDown
        expr: >-
          max by (lictor_datacenter, namespace, gateway) (up{lictor_datacenter="$datacenter", job="lictor-gateway"})
          == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No pod of the gateway {{ $labels.namespace }}/{{ $labels.gateway }} responds."
          runbook: docs/reference/runbook.md#lictorgatewaydown
      - alert: LictorMeshErrors
        expr: >-
          sum by (lictor_datacenter, peer) (rate(lictor_sidecar_requests_total{lictor_datacenter="$datacenter",
          direction="outbound", code=~"5..|0", failure!="cancelled"}[5m]))
          / sum by (lictor_datacenter, peer) (rate(lictor_sidecar_requests_total{lictor_datacenter="$datacenter",
          direction="outbound"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 5 % of the HTTP requests to {{ $labels.peer }} fail."
          runbook: docs/reference/runbook.md#lictormesherrors
      - alert: LictorMeshConnectionsFailing
        expr: >-
          sum by (lictor_datacenter, namespace, direction, outcome)
          (rate(lictor_sidecar_connections_total{lictor_datacenter="$datacenter",
          outcome=~"closed|full|unreachable"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.direction }} connections in {{ $labels.namespace }} fail: {{ $labels.outcome }}."
          runbook: docs/reference/runbook.md#lictormeshconnectionsfailing
      - alert: LictorSidecarStarved
        expr: rate(lictor_sidecar_cpu_wait_seconds_total{lictor_datacenter="$datacenter"}[5m]) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The sidecar of {{ $labels.namespace }}/{{ $labels.pod }} waits for a core most of the time."
          runbook: docs/reference/runbook.md#lictorsidecarstarved
