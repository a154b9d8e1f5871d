apiVersion: consul.hashicorp.com/v1alpha1
kind: Mesh
metadata: {name: mesh}
spec:
  allowEnablingPermissiveMutualTLS: true
  transparentProxy: {meshDestinationsOnly: false}
  tls: {incoming: {tlsMinVersion: TLSv1_2}}
  http:
    sanitizeXForwardedClientCert: true
    incoming: {requestNormalization: {mergeSlashes: true, pathWithEscapedSlashesAction: REJECT_REQUEST}}
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: ProxyDefaults
metadata: {name: global}
spec:
  config: {local_connect_timeout_ms: 1000, envoy_prometheus_bind_addr: "0.0.0.0:9102"}
  meshGateway: {mode: local}
  accessLogs: {enabled: true, type: stdout, jsonFormat: '{"path": "%REQ(:PATH)%"}'}
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: ServiceRouter
metadata: {name: api}
spec:
  routes:
    - match:
        http:
          pathPrefix: /v2
          methods: [GET, POST]
          header: [{name: x-debug, exact: "1"}]
          queryParam: [{name: beta, present: true}]
      destination:
        serviceSubset: v2
        prefixRewrite: /
        requestTimeout: 90s
        numRetries: 3
        retryOnConnectFailure: true
        retryOn: [reset]
        retryOnStatusCodes: [502, 503]
        requestHeaders: {set: {x-Version: v2}, remove: [x-debug]}
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: ServiceSplitter
metadata: {name: api}
spec:
  splits:
    - {weight: 99.5, serviceSubset: v1}
    - {weight: 0.5, serviceSubset: v2, responseHeaders: {add: {x-canary: "true"}}}
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: ServiceResolver
metadata: {name: api}
spec:
  defaultSubset: v1
  subsets:
    v1: {filter: Service.Meta.version == 1}
    v2: {filter: Service.Meta.version == 2, onlyPassing: true}
  failover:
    "*": {targets: [{datacenter: dc2}]}
  connectTimeout: 15s
  loadBalancer:
    policy: maglev
    hashPolicies: [{field: cookie, fieldValue: session, cookieConfig: {ttl: 1h}}, {sourceIP: true}]
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: ServiceIntentions
metadata: {name: web-to-api}
spec:
  destination: {name: api, namespace: default}
  sources:
    - {name: "*", action: deny}
    - name: web
      description: the storefront
      permissions:
        - action: deny
          http: {pathPrefix: /admin}
        - action: allow
          http: {pathRegex: "/v[12]/.*", methods: [get], header: [{name: x-team, contains: shop, ignoreCase: true}]}
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: ServiceIntentions
metadata: {name: deny-all}
spec:
  destination: {name: "*"}
  sources: [{name: "*", action: deny}]
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: ServiceDefaults
metadata: {name: api}
spec:
  protocol: http
  mutualTLSMode: permissive
  transparentProxy: {dialedDirectly: true}
  maxInboundConnections: 4096
  localRequestTimeoutMs: 15000
  expose: {paths: [{path: /metrics, listenerPort: 20300, localPathPort: 9090}]}
  upstreamConfig:
    defaults:
      connectTimeoutMs: 2000
      limits: {maxConnections: 100, maxPendingRequests: 0}
      passiveHealthCheck: {interval: 1s, maxFailures: 3, enforcingConsecutive5xx: 100}
    overrides: [{name: db, meshGateway: {mode: none}}]
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: ServiceDefaults
metadata: {name: without-spec}
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: IngressGateway
metadata: {name: ingress}
spec:
  tls: {enabled: true}
  listeners:
    - port: 8080
      protocol: http
      services: [{name: api, hosts: [api.example.com], maxConnections: 50}]
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: TerminatingGateway
metadata: {name: egress}
spec:
  services: [{name: billing, caFile: /etc/ssl/cert.pem, sni: billing.example.com}]
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: ExportedServices
metadata: {name: default}
spec:
  services: [{name: api, consumers: [{peer: east}]}]
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: JWTProvider
metadata: {name: sso}
spec:
  issuer: https://sso.example.com
  audiences: [shop]
  jsonWebKeySet: {remote: {uri: "https://sso.example.com/keys", cacheDuration: 30m}}
  forwarding: {headerName: x-user}
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: Registration
metadata: {name: billing}
spec:
  node: billing-host
  address: 192.0.2.10
  nodeMeta: {external-node: "true"}
  service: {name: billing, id: billing-1, port: 443, tags: [v1], weights: {passing: 2, warning: 1}}
  check:
    checkId: billing-alive
    name: billing is alive
    status: passing
    serviceId: billing-1
    serviceName: billing
    definition: {http: "https://192.0.2.10/health", tlsSkipVerify: true, intervalDuration: 10s, timeoutDuration: 2s}
---
apiVersion: lictor.dev/v1alpha1
kind: ConsulACLPolicy
metadata: {name: shop-settings}
spec:
  description: Reads the shop's settings
  rules: |
    key_prefix "shop/" { policy = "read" }
  grantTo: [{namespace: shop, serviceAccount: api}]
---
apiVersion: lictor.dev/v1alpha1
kind: ConsulACLToken
metadata: {name: deploy}
spec:
  policies: [shop-settings]
  serviceIdentities: [deploy]
  secretName: deploy-token
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: PeeringAcceptor
metadata: {name: west, namespace: consul}
spec:
  peer:
    secret: {name: peering-token, key: data, backend: kubernetes}
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: PeeringDialer
metadata: {name: east, namespace: consul}
spec:
  peer:
    secret: {name: peering-token, key: data, backend: kubernetes}
---
apiVersion: lictor.dev/v1alpha1
kind: EgressPolicy
metadata: {name: orders, namespace: shop}
spec:
  services: [orders]
  mode: Audit
  allow:
    - {domainNames: [api.example.com, "*.s3.example.net"], ports: [443]}
    - {networks: [192.0.2.0/24]}
