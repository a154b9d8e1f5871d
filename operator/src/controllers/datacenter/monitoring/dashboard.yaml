# The panels of a datacenter's Grafana dashboard. dashboard.rs lays them out and fills in its NAMESPACE/NAME.
- title: Datacenter
  lines:
    - - title: Ready
        stat: true
        unit: none
        legend: "{{reason}}"
        query: max by (reason) (lictor_operator_datacenter_condition{lictor_datacenter="$datacenter", type="Ready"})
      - title: Leader
        stat: true
        unit: none
        legend: "{{pod}}"
        query: max by (pod) (consul_server_isLeader{lictor_datacenter="$datacenter"}) == 1
      - title: Servers that may fail
        stat: true
        unit: none
        query: max(lictor_operator_datacenter_quorum_margin{lictor_datacenter="$datacenter"})
      - title: Service instances
        stat: true
        unit: short
        query: max(consul_state_service_instances{lictor_datacenter="$datacenter"})
      - title: Since the last backup
        stat: true
        unit: s
        query: time() - max(lictor_operator_datacenter_last_backup_timestamp_seconds{lictor_datacenter="$datacenter"})
      - title: Server certificate expires in
        stat: true
        unit: s
        query: min(consul_agent_tls_cert_expiry{lictor_datacenter="$datacenter"})
- title: Servers
  lines:
    - - title: Writes
        unit: ops
        legend: "{{pod}}"
        query: sum by (pod) (rate(consul_raft_apply{lictor_datacenter="$datacenter"}[$__rate_interval]))
      - title: Reads
        unit: ops
        legend: "{{pod}}"
        query: sum by (pod) (rate(consul_rpc_query{lictor_datacenter="$datacenter"}[$__rate_interval]))
      - title: Commit latency, p99
        unit: ms
        legend: "{{pod}}"
        query: max by (pod) (consul_raft_commitTime{lictor_datacenter="$datacenter", quantile="0.99"})
    - - title: Leader contact with followers, p99
        unit: ms
        legend: "{{pod}}"
        query: max by (pod) (consul_raft_leader_lastContact{lictor_datacenter="$datacenter", quantile="0.99"})
      - title: Raft term
        unit: none
        legend: "{{pod}}"
        query: max by (pod) (consul_raft_term{lictor_datacenter="$datacenter"})
      - title: Resident memory
        unit: bytes
        legend: "{{pod}}"
        query: max by (pod) (consul_runtime_alloc_bytes{lictor_datacenter="$datacenter"})
- title: Mesh traffic
  lines:
    - - title: HTTP requests by upstream
        unit: reqps
        legend: "{{peer}}"
        query: >-
          sum by (peer) (rate(lictor_sidecar_requests_total{lictor_datacenter="$datacenter", namespace=~"$namespace",
          direction="outbound"}[$__rate_interval]))
      - title: HTTP success rate by upstream
        unit: percentunit
        legend: "{{peer}}"
        query: >-
          1 - (sum by (peer) (rate(lictor_sidecar_requests_total{lictor_datacenter="$datacenter",
          namespace=~"$namespace", direction="outbound", code=~"5..|0", failure!="cancelled"}[$__rate_interval]))
          or 0 * sum by (peer) (lictor_sidecar_requests_total{lictor_datacenter="$datacenter", namespace=~"$namespace",
          direction="outbound"}))
          / sum by (peer) (rate(lictor_sidecar_requests_total{lictor_datacenter="$datacenter", namespace=~"$namespace",
          direction="outbound"}[$__rate_interval]))
      - title: HTTP latency by upstream, p99
        unit: s
        legend: "{{peer}}"
        query: >-
          histogram_quantile(0.99, sum by (peer, le)
          (rate(lictor_sidecar_request_duration_seconds_bucket{lictor_datacenter="$datacenter", namespace=~"$namespace",
          direction="outbound"}[$__rate_interval])))
    - - title: New connections
        unit: cps
        legend: "{{direction}} {{outcome}}"
        query: >-
          sum by (direction, outcome) (rate(lictor_sidecar_connections_total{lictor_datacenter="$datacenter",
          namespace=~"$namespace"}[$__rate_interval])) > 0
      - title: Open connections
        unit: short
        legend: "{{namespace}} {{direction}}"
        query: >-
          sum by (namespace, direction) (lictor_sidecar_connections_open{lictor_datacenter="$datacenter",
          namespace=~"$namespace"})
      - title: Throughput
        unit: Bps
        legend: "{{namespace}} {{direction}}"
        query: >-
          sum by (namespace, direction) (rate(lictor_sidecar_bytes_total{lictor_datacenter="$datacenter",
          namespace=~"$namespace"}[$__rate_interval]))
    - - title: Upstream instances
        unit: none
        legend: "{{peer}} {{state}}"
        query: max by (peer, state) (lictor_sidecar_instances{lictor_datacenter="$datacenter", namespace=~"$namespace"})
      - title: mTLS handshakes
        unit: ops
        legend: "{{direction}} {{outcome}}"
        query: >-
          sum by (direction, outcome) (rate(lictor_sidecar_handshakes_total{lictor_datacenter="$datacenter",
          namespace=~"$namespace"}[$__rate_interval]))
- title: Gateways
  lines:
    - - title: Pods up
        unit: none
        legend: "{{namespace}}/{{gateway}}"
        query: >-
          sum by (namespace, gateway) (up{lictor_datacenter="$datacenter", job="lictor-gateway",
          namespace=~"$namespace"})
      - title: Requests by route
        unit: reqps
        legend: "{{gateway}} {{route}} {{code}} {{failure}}"
        query: >-
          sum by (gateway, route, code, failure) (rate(lictor_sidecar_requests_total{lictor_datacenter="$datacenter",
          job="lictor-gateway", namespace=~"$namespace"}[$__rate_interval]))
- title: Operator
  lines:
    - - title: Reconciles
        unit: ops
        legend: "{{controller}} {{result}}"
        query: >-
          sum by (controller, result)
          (rate(lictor_operator_reconciles_total{lictor_datacenter="$datacenter"}[$__rate_interval]))
      - title: Reconcile duration, p99
        unit: s
        legend: "{{controller}}"
        query: >-
          histogram_quantile(0.99, sum by (controller, le)
          (rate(lictor_operator_reconcile_duration_seconds_bucket{lictor_datacenter="$datacenter"}[$__rate_interval])))
      - title: Admissions
        unit: ops
        legend: "{{webhook}} {{result}}"
        query: >-
          sum by (webhook, result)
          (rate(lictor_operator_admissions_total{lictor_datacenter="$datacenter"}[$__rate_interval]))
      - title: Admission latency, p99
        unit: s
        legend: "{{webhook}}"
        query: >-
          histogram_quantile(0.99, sum by (webhook, le)
          (rate(lictor_operator_admission_duration_seconds_bucket{lictor_datacenter="$datacenter"}[$__rate_interval])))
