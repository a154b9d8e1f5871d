# Generated from the types of crate lictor-crds by `cargo run -p lictor-crds --example write`. Do not edit.
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/compare-options: IgnoreExtraneous
    argocd.argoproj.io/sync-options: Delete=false,Prune=false
    helm.sh/resource-policy: keep
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: consuldatacenters.lictor.dev
spec:
  group: lictor.dev
  names:
    categories:
    - lictor
    kind: ConsulDatacenter
    plural: consuldatacenters
    shortNames:
    - cdc
    singular: consuldatacenter
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.readyReplicas
      name: Servers
      type: integer
    - jsonPath: .status.leader
      name: Leader
      type: string
    - jsonPath: .status.quorum.summary
      name: Quorum
      type: string
    - jsonPath: .status.conditions[?(@.type=="ServiceCallsEncrypted")].status
      name: Encrypted
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          A datacenter of Lictor servers, and the workloads that may join its service
          mesh.
        properties:
          spec:
            description: >-
              A datacenter of Lictor servers, and the workloads that may join its service
              mesh.
            properties:
              acl:
                default:
                  anonymousRead: false
                  defaultIntention: deny
                  defaultPolicy: deny
                description: What is allowed without an ACL rule or an intention.
                properties:
                  anonymousRead:
                    default: false
                    description: Lets requests without a token read services and nodes.
                    type: boolean
                  defaultIntention:
                    default: deny
                    description: |-
                      The decision for a mesh connection that matches no intention. A change restarts the servers, and running sidecars
                      then follow it. Sidecars of 0.2.0 and older need a restart.
                    enum:
                    - deny
                    - allow
                    type: string
                  defaultPolicy:
                    default: deny
                    description: |-
                      The decision for an API request that matches no ACL rule. With `allow`, anyone who reaches the API can change
                      everything except ACLs.
                    enum:
                    - deny
                    - allow
                    type: string
                type: object
              config:
                default: {}
                description: >-
                  Which namespaces may write config entries through resources such as
                  `ServiceIntentions`.
                properties:
                  adminNamespaces:
                    description: >-
                      Namespaces that may write all config entries and ACLs, besides the datacenter's
                      own.
                    items:
                      maxLength: 63
                      minLength: 1
                      type: string
                    maxItems: 256
                    type: array
                    x-kubernetes-list-type: set
                  mode:
                    description: Whether the operator syncs consul-k8s' resources.
                    enum:
                    - Ignore
                    - Manage
                    nullable: true
                    type: string
                  trust:
                    description: Which config entries a member namespace may write.
                    enum:
                    - Owner
                    - Any
                    nullable: true
                    type: string
                type: object
              configSecretName:
                description: |-
                  A Secret in this namespace with agent configuration that is secret, such as a default token. Its key
                  `server.hcl` is for the servers, and `agent.hcl` for the node agents. Both must exist, as JSON or HCL.
                maxLength: 253
                minLength: 1
                nullable: true
                type: string
              datacenter:
                default: dc1
                description: |-
                  Datacenter name in the API (`?dc=`) and in DNS (`*.service.NAME.consul`). Immutable, because every
                  certificate contains it.
                maxLength: 63
                minLength: 1
                pattern: ^[a-z0-9]([-a-z0-9_]*[a-z0-9])?$
                type: string
                x-kubernetes-validations:
                - message: "spec.datacenter is immutable: every certificate and record contains it; create a new ConsulDatacenter"
                  rule: self == oldSelf
              deletionPolicy:
                default: Retain
                description: |-
                  What happens to the data when this resource is deleted. `Retain` keeps the PersistentVolumeClaims and the
                  Secrets with the seal key, the server CA and the bootstrap token. `Delete` deletes them.
                enum:
                - Retain
                - Delete
                type: string
              dns:
                default:
                  enabled: false
                description: DNS for pods without a sidecar.
                properties:
                  clusterIP:
                    description: >-
                      A fixed address for that Service, so that a stub domain of the cluster's DNS
                      stays valid.
                    maxLength: 45
                    minLength: 2
                    nullable: true
                    type: string
                    x-kubernetes-validations:
                    - message: spec.dns.clusterIP must be an IP address
                      rule: isIP(self)
                  enabled:
                    default: false
                    description: >-
                      Creates the Service `NAME-dns`, which answers queries for `.consul` on port 53
                      with a read-only token.
                    type: boolean
                type: object
              expose:
                default:
                  http: false
                  type: ClusterIP
                  ui: false
                description: How clients reach the HTTP API and the web UI.
                properties:
                  aliases:
                    description: |-
                      Names of more Services for the API, such as `consul-server` and `consul-ui`. Each has the ports 8501 and 443,
                      and with `http` also 8500 and 80.
                    items:
                      maxLength: 63
                      minLength: 1
                      pattern: ^[a-z]([-a-z0-9]*[a-z0-9])?$
                      type: string
                    maxItems: 8
                    type: array
                    x-kubernetes-list-type: set
                  annotations:
                    additionalProperties:
                      type: string
                    description: Annotations of the Service `NAME-client`.
                    type: object
                  http:
                    default: false
                    description: >-
                      Adds plain HTTP on port 8500 to the Service `NAME-client`. Tokens then cross
                      the network unencrypted.
                    type: boolean
                  type:
                    default: ClusterIP
                    description: Type of the Service `NAME-client`.
                    enum:
                    - ClusterIP
                    - NodePort
                    - LoadBalancer
                    type: string
                  ui:
                    default: false
                    description: Serves the web UI at `/ui/`.
                    type: boolean
                type: object
              federation:
                default:
                  advertise: PodIP
                description: >-
                  Joins datacenters into one WAN pool, with the primary's ACLs, config entries
                  and mesh root.
                properties:
                  advertise:
                    default: PodIP
                    description: |-
                      The address at which other datacenters reach each server: its pod's, or that of a Service of type
                      `LoadBalancer` for each server.
                    enum:
                    - PodIP
                    - LoadBalancer
                    type: string
                  annotations:
                    additionalProperties:
                      type: string
                    description: Annotations of those Services, for example to ask for an internal load balancer.
                    type: object
                  primary:
                    description: Makes this datacenter a secondary. It can be set only at creation.
                    nullable: true
                    properties:
                      datacenter:
                        description: The primary's `spec.datacenter`. Immutable.
                        maxLength: 63
                        minLength: 1
                        pattern: ^[a-z0-9]([-a-z0-9_]*[a-z0-9])?$
                        type: string
                        x-kubernetes-validations:
                        - message: spec.federation.primary.datacenter is immutable
                          rule: self == oldSelf
                      secretName:
                        description: >-
                          The Secret in this namespace that the primary's operator made for this
                          datacenter, or a copy of it.
                        maxLength: 253
                        minLength: 1
                        type: string
                    required:
                    - datacenter
                    - secretName
                    type: object
                  secondaries:
                    description: |-
                      Makes this datacenter the primary of these. For each, the operator keeps a Secret
                      `NAME-federation-DATACENTER` with what it needs to join.
                    items:
                      description: A secondary datacenter, as its primary lists it.
                      properties:
                        datacenter:
                          description: The secondary's `spec.datacenter`.
                          maxLength: 63
                          minLength: 1
                          pattern: ^[a-z0-9]([-a-z0-9_]*[a-z0-9])?$
                          type: string
                        namespace:
                          description: >-
                            Namespace of its Secret, by default this one. It must be one of the chart's
                            `datacenterNamespaces`.
                          maxLength: 63
                          minLength: 1
                          nullable: true
                          pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                          type: string
                      required:
                      - datacenter
                      type: object
                    maxItems: 32
                    type: array
                    x-kubernetes-list-map-keys:
                    - datacenter
                    x-kubernetes-list-type: map
                type: object
                x-kubernetes-validations:
                - message: "spec.federation.primary can be set only at creation, and not removed: joining replaces ACLs and config entries"
                  rule: has(self.primary) == has(oldSelf.primary)
                - message: "spec.federation.primary and spec.federation.secondaries exclude each other: a federation has one primary"
                  rule: "!has(self.primary) || !has(self.secondaries)"
              gateways:
                description: >-
                  The ingress, terminating and mesh gateways that run in this namespace. It needs
                  the chart value `gateways.enabled`.
                properties:
                  ingress:
                    description: >-
                      Each runs the gateway of the IngressGateway with its name. The ports of its
                      Service follow that resource.
                    items:
                      description: An ingress or terminating gateway.
                      properties:
                        name:
                          description: The gateway's name in the mesh, which is also that of its config entry.
                          maxLength: 63
                          minLength: 1
                          pattern: ^[a-z]([-a-z0-9]*[a-z0-9])?$
                          type: string
                        parameters:
                          description: The gateway's pods and Service, with the fields of a GatewayParameters.
                          properties:
                            accessLog:
                              description: Logs requests and connections to standard output.
                              type: boolean
                            allowExternalName:
                              description: >-
                                Allows ExternalName Services as backends. They can name any namespace's
                                Service. Admin namespaces only.
                              type: boolean
                            daemonSet:
                              description: Runs one pod on each node, instead of `replicas`. Admin namespaces only.
                              type: boolean
                            drainDelay:
                              description: How long a terminating pod still accepts connections. Defaults to `10s`.
                              type: string
                            drainTimeout:
                              description: How long its connections may stay open after that. Defaults to `60s`.
                              type: string
                            idleTimeout:
                              description: How long an HTTP connection may have no request. Defaults to `75s`.
                              type: string
                            minTLSVersion:
                              description: Lowest TLS version of the listeners. Defaults to `1.2`. One of `1.2`, `1.3`.
                              enum:
                              - "1.2"
                              - "1.3"
                              type: string
                            podTemplate:
                              description: A strategic merge patch for the pods. Admin namespaces only.
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            proxyProtocol:
                              description: Requires a PROXY protocol header, version 1 or 2, on every connection.
                              type: boolean
                            proxyProtocolOptional:
                              description: With `proxyProtocol`, also accepts connections without the header.
                              type: boolean
                            replicas:
                              description: >-
                                Number of pods. Defaults to 2. It is left alone under a
                                HorizontalPodAutoscaler, or if `null`.
                              maximum: 1000.0
                              minimum: 0.0
                              nullable: true
                              type: integer
                            resources:
                              description: CPU and memory of each pod.
                              properties:
                                limits:
                                  additionalProperties:
                                    x-kubernetes-int-or-string: true
                                  description: Resource limits.
                                  type: object
                                requests:
                                  additionalProperties:
                                    x-kubernetes-int-or-string: true
                                  description: Resource requests.
                                  type: object
                              type: object
                            service:
                              description: The gateway's Service.
                              properties:
                                annotations:
                                  additionalProperties:
                                    type: string
                                  description: Annotations of the Service.
                                  type: object
                                externalTrafficPolicy:
                                  description: "`Local` preserves the client's address. One of `Cluster`, `Local`."
                                  enum:
                                  - Cluster
                                  - Local
                                  type: string
                                ipFamilyPolicy:
                                  description: >-
                                    Whether the Service has addresses of both IP families. One of `SingleStack`,
                                    `PreferDualStack`, `RequireDualStack`.
                                  enum:
                                  - SingleStack
                                  - PreferDualStack
                                  - RequireDualStack
                                  type: string
                                loadBalancerClass:
                                  description: The implementation of the load balancer.
                                  type: string
                                loadBalancerSourceRanges:
                                  description: The CIDRs from which the load balancer accepts clients.
                                  items:
                                    type: string
                                  maxItems: 256
                                  type: array
                                nodePorts:
                                  description: Fixed node ports. Kubernetes chooses those of other listeners.
                                  items:
                                    properties:
                                      nodePort:
                                        description: Its port on every node.
                                        type: integer
                                      port:
                                        description: A listener's port.
                                        type: integer
                                    required:
                                    - nodePort
                                    - port
                                    type: object
                                  maxItems: 256
                                  type: array
                                type:
                                  description: >-
                                    Type of the Service. Defaults to `LoadBalancer`. One of `ClusterIP`,
                                    `NodePort`, `LoadBalancer`.
                                  enum:
                                  - ClusterIP
                                  - NodePort
                                  - LoadBalancer
                                  type: string
                              type: object
                            trustedProxies:
                              description: >-
                                CIDRs whose `Forwarded`, `X-Forwarded-*` and `x-request-id` headers are
                                believed.
                              items:
                                type: string
                              maxItems: 256
                              type: array
                            upgrades:
                              description: >-
                                Protocols besides WebSocket to which requests may upgrade, such as `SPDY` or
                                `DERP`.
                              items:
                                type: string
                              maxItems: 16
                              type: array
                            workers:
                              description: Worker threads of each pod.
                              maximum: 64.0
                              minimum: 1.0
                              type: integer
                          type: object
                        serviceName:
                          description: >-
                            The name of the gateway's Kubernetes Service, such as the one that consul-k8s
                            gave it.
                          maxLength: 63
                          minLength: 1
                          nullable: true
                          pattern: ^[a-z]([-a-z0-9]*[a-z0-9])?$
                          type: string
                      required:
                      - name
                      type: object
                    maxItems: 32
                    type: array
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                  mesh:
                    description: |-
                      Runs the mesh gateway `NAME-mesh-gateway`, through which peers reach the servers and the exported services. Adding
                      or removing it restarts the servers one by one.
                    nullable: true
                    properties:
                      address:
                        description: >-
                          The `HOST` or `HOST:PORT` that peers dial. The default is port 443 of the load
                          balancer or of a ClusterIP Service.
                        maxLength: 259
                        nullable: true
                        pattern: ^([-.a-zA-Z0-9]+|\[[:a-fA-F0-9]+\])(:[0-9]+)?$
                        type: string
                      federation:
                        description: |-
                          The other datacenters of the federation reach the servers and all mesh services only through this gateway.
                          Changing it restarts the servers one by one.
                        type: boolean
                      parameters:
                        description: The gateway's pods and Service, with the fields of a GatewayParameters.
                        properties:
                          accessLog:
                            description: Logs requests and connections to standard output.
                            type: boolean
                          allowExternalName:
                            description: >-
                              Allows ExternalName Services as backends. They can name any namespace's
                              Service. Admin namespaces only.
                            type: boolean
                          daemonSet:
                            description: Runs one pod on each node, instead of `replicas`. Admin namespaces only.
                            type: boolean
                          drainDelay:
                            description: How long a terminating pod still accepts connections. Defaults to `10s`.
                            type: string
                          drainTimeout:
                            description: How long its connections may stay open after that. Defaults to `60s`.
                            type: string
                          idleTimeout:
                            description: How long an HTTP connection may have no request. Defaults to `75s`.
                            type: string
                          minTLSVersion:
                            description: Lowest TLS version of the listeners. Defaults to `1.2`. One of `1.2`, `1.3`.
                            enum:
                            - "1.2"
                            - "1.3"
                            type: string
                          podTemplate:
                            description: A strategic merge patch for the pods. Admin namespaces only.
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          proxyProtocol:
                            description: Requires a PROXY protocol header, version 1 or 2, on every connection.
                            type: boolean
                          proxyProtocolOptional:
                            description: With `proxyProtocol`, also accepts connections without the header.
                            type: boolean
                          replicas:
                            description: >-
                              Number of pods. Defaults to 2. It is left alone under a
                              HorizontalPodAutoscaler, or if `null`.
                            maximum: 1000.0
                            minimum: 0.0
                            nullable: true
                            type: integer
                          resources:
                            description: CPU and memory of each pod.
                            properties:
                              limits:
                                additionalProperties:
                                  x-kubernetes-int-or-string: true
                                description: Resource limits.
                                type: object
                              requests:
                                additionalProperties:
                                  x-kubernetes-int-or-string: true
                                description: Resource requests.
                                type: object
                            type: object
                          service:
                            description: The gateway's Service.
                            properties:
                              annotations:
                                additionalProperties:
                                  type: string
                                description: Annotations of the Service.
                                type: object
                              externalTrafficPolicy:
                                description: "`Local` preserves the client's address. One of `Cluster`, `Local`."
                                enum:
                                - Cluster
                                - Local
                                type: string
                              ipFamilyPolicy:
                                description: >-
                                  Whether the Service has addresses of both IP families. One of `SingleStack`,
                                  `PreferDualStack`, `RequireDualStack`.
                                enum:
                                - SingleStack
                                - PreferDualStack
                                - RequireDualStack
                                type: string
                              loadBalancerClass:
                                description: The implementation of the load balancer.
                                type: string
                              loadBalancerSourceRanges:
                                description: The CIDRs from which the load balancer accepts clients.
                                items:
                                  type: string
                                maxItems: 256
                                type: array
                              nodePorts:
                                description: Fixed node ports. Kubernetes chooses those of other listeners.
                                items:
                                  properties:
                                    nodePort:
                                      description: Its port on every node.
                                      type: integer
                                    port:
                                      description: A listener's port.
                                      type: integer
                                  required:
                                  - nodePort
                                  - port
                                  type: object
                                maxItems: 256
                                type: array
                              type:
                                description: >-
                                  Type of the Service. Defaults to `LoadBalancer`. One of `ClusterIP`,
                                  `NodePort`, `LoadBalancer`.
                                enum:
                                - ClusterIP
                                - NodePort
                                - LoadBalancer
                                type: string
                            type: object
                          trustedProxies:
                            description: >-
                              CIDRs whose `Forwarded`, `X-Forwarded-*` and `x-request-id` headers are
                              believed.
                            items:
                              type: string
                            maxItems: 256
                            type: array
                          upgrades:
                            description: >-
                              Protocols besides WebSocket to which requests may upgrade, such as `SPDY` or
                              `DERP`.
                            items:
                              type: string
                            maxItems: 16
                            type: array
                          workers:
                            description: Worker threads of each pod.
                            maximum: 64.0
                            minimum: 1.0
                            type: integer
                        type: object
                    type: object
                  terminating:
                    description: Each runs the gateway of the TerminatingGateway with its name.
                    items:
                      description: An ingress or terminating gateway.
                      properties:
                        name:
                          description: The gateway's name in the mesh, which is also that of its config entry.
                          maxLength: 63
                          minLength: 1
                          pattern: ^[a-z]([-a-z0-9]*[a-z0-9])?$
                          type: string
                        parameters:
                          description: The gateway's pods and Service, with the fields of a GatewayParameters.
                          properties:
                            accessLog:
                              description: Logs requests and connections to standard output.
                              type: boolean
                            allowExternalName:
                              description: >-
                                Allows ExternalName Services as backends. They can name any namespace's
                                Service. Admin namespaces only.
                              type: boolean
                            daemonSet:
                              description: Runs one pod on each node, instead of `replicas`. Admin namespaces only.
                              type: boolean
                            drainDelay:
                              description: How long a terminating pod still accepts connections. Defaults to `10s`.
                              type: string
                            drainTimeout:
                              description: How long its connections may stay open after that. Defaults to `60s`.
                              type: string
                            idleTimeout:
                              description: How long an HTTP connection may have no request. Defaults to `75s`.
                              type: string
                            minTLSVersion:
                              description: Lowest TLS version of the listeners. Defaults to `1.2`. One of `1.2`, `1.3`.
                              enum:
                              - "1.2"
                              - "1.3"
                              type: string
                            podTemplate:
                              description: A strategic merge patch for the pods. Admin namespaces only.
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            proxyProtocol:
                              description: Requires a PROXY protocol header, version 1 or 2, on every connection.
                              type: boolean
                            proxyProtocolOptional:
                              description: With `proxyProtocol`, also accepts connections without the header.
                              type: boolean
                            replicas:
                              description: >-
                                Number of pods. Defaults to 2. It is left alone under a
                                HorizontalPodAutoscaler, or if `null`.
                              maximum: 1000.0
                              minimum: 0.0
                              nullable: true
                              type: integer
                            resources:
                              description: CPU and memory of each pod.
                              properties:
                                limits:
                                  additionalProperties:
                                    x-kubernetes-int-or-string: true
                                  description: Resource limits.
                                  type: object
                                requests:
                                  additionalProperties:
                                    x-kubernetes-int-or-string: true
                                  description: Resource requests.
                                  type: object
                              type: object
                            service:
                              description: The gateway's Service.
                              properties:
                                annotations:
                                  additionalProperties:
                                    type: string
                                  description: Annotations of the Service.
                                  type: object
                                externalTrafficPolicy:
                                  description: "`Local` preserves the client's address. One of `Cluster`, `Local`."
                                  enum:
                                  - Cluster
                                  - Local
                                  type: string
                                ipFamilyPolicy:
                                  description: >-
                                    Whether the Service has addresses of both IP families. One of `SingleStack`,
                                    `PreferDualStack`, `RequireDualStack`.
                                  enum:
                                  - SingleStack
                                  - PreferDualStack
                                  - RequireDualStack
                                  type: string
                                loadBalancerClass:
                                  description: The implementation of the load balancer.
                                  type: string
                                loadBalancerSourceRanges:
                                  description: The CIDRs from which the load balancer accepts clients.
                                  items:
                                    type: string
                                  maxItems: 256
                                  type: array
                                nodePorts:
                                  description: Fixed node ports. Kubernetes chooses those of other listeners.
                                  items:
                                    properties:
                                      nodePort:
                                        description: Its port on every node.
                                        type: integer
                                      port:
                                        description: A listener's port.
                                        type: integer
                                    required:
                                    - nodePort
                                    - port
                                    type: object
                                  maxItems: 256
                                  type: array
                                type:
                                  description: >-
                                    Type of the Service. Defaults to `LoadBalancer`. One of `ClusterIP`,
                                    `NodePort`, `LoadBalancer`.
                                  enum:
                                  - ClusterIP
                                  - NodePort
                                  - LoadBalancer
                                  type: string
                              type: object
                            trustedProxies:
                              description: >-
                                CIDRs whose `Forwarded`, `X-Forwarded-*` and `x-request-id` headers are
                                believed.
                              items:
                                type: string
                              maxItems: 256
                              type: array
                            upgrades:
                              description: >-
                                Protocols besides WebSocket to which requests may upgrade, such as `SPDY` or
                                `DERP`.
                              items:
                                type: string
                              maxItems: 16
                              type: array
                            workers:
                              description: Worker threads of each pod.
                              maximum: 64.0
                              minimum: 1.0
                              type: integer
                          type: object
                        serviceName:
                          description: >-
                            The name of the gateway's Kubernetes Service, such as the one that consul-k8s
                            gave it.
                          maxLength: 63
                          minLength: 1
                          nullable: true
                          pattern: ^[a-z]([-a-z0-9]*[a-z0-9])?$
                          type: string
                      required:
                      - name
                      type: object
                    maxItems: 32
                    type: array
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                type: object
              gossip:
                default:
                  rotation: 0
                description: Rotation of the key that encrypts gossip.
                properties:
                  rotateEvery:
                    description: Replaces the key whenever it is this old, such as `720h`.
                    maxLength: 16
                    nullable: true
                    pattern: ^([0-9]{1,6}[hms])+$
                    type: string
                    x-kubernetes-validations:
                    - message: spec.gossip.rotateEvery must be at least 1h
                      rule: duration(self) >= duration('1h')
                  rotation:
                    default: 0
                    description: Raising this number replaces the key, once.
                    format: int32
                    maximum: 2147483647
                    minimum: 0.0
                    type: integer
                type: object
              hibernate:
                default: false
                description: >-
                  Stops all servers and keeps everything else. Pods that need a sidecar are
                  rejected meanwhile.
                type: boolean
              holdPolicyAfterRestore:
                description: |-
                  Whether proxies retain their policy after a restore until the operator has synced it; by default they do. With
                  false, the snapshot's policy applies at once, which can allow calls that you have forbidden since the backup.
                nullable: true
                type: boolean
              image:
                description: |-
                  Container image of the servers and sidecars. Defaults to the operator's image, so an operator upgrade also
                  starts a rolling update of the servers. Set it to upgrade them separately.
                maxLength: 512
                minLength: 1
                nullable: true
                type: string
              imagePullPolicy:
                description: |-
                  Image pull policy of the servers and sidecars. If unset, Kubernetes uses `Always` for the tag `latest` and
                  `IfNotPresent` otherwise.
                enum:
                - Always
                - IfNotPresent
                - Never
                - null
                nullable: true
                type: string
              inject:
                default:
                  bindings: []
                  metrics: false
                  namespaces: []
                  redirect: InitContainer
                description: >-
                  Which pods may get a sidecar, and which service identities their
                  ServiceAccounts may use.
                properties:
                  bindings:
                    default: []
                    description: Additional service identities for individual ServiceAccounts.
                    items:
                      description: Grants service identities to one ServiceAccount.
                      properties:
                        namespace:
                          description: Namespace of the ServiceAccount.
                          maxLength: 63
                          minLength: 1
                          type: string
                        serviceAccount:
                          description: Name of the ServiceAccount. Cannot be `default`.
                          maxLength: 253
                          minLength: 1
                          type: string
                          x-kubernetes-validations:
                          - message: "the ServiceAccount 'default' cannot have an identity: pods share it; create a ServiceAccount per service"
                            rule: self != 'default'
                        services:
                          description: Services that pods with this ServiceAccount may register.
                          items:
                            maxLength: 63
                            minLength: 1
                            type: string
                          maxItems: 64
                          minItems: 1
                          type: array
                          x-kubernetes-list-type: set
                      required:
                      - namespace
                      - serviceAccount
                      - services
                      type: object
                    maxItems: 256
                    type: array
                    x-kubernetes-list-map-keys:
                    - namespace
                    - serviceAccount
                    x-kubernetes-list-type: map
                  metrics:
                    default: false
                    description: >-
                      Annotates injected pods for Prometheus, unless a pod's `enable-metrics`
                      annotation says otherwise.
                    type: boolean
                  namespaceSelector:
                    description: >-
                      Adds the namespaces with matching labels to `namespaces`. `{}` selects all. If
                      unset, `spec.membership` decides.
                    nullable: true
                    properties:
                      matchExpressions:
                        description: Requirements that a namespace must meet.
                        items:
                          description: A requirement on one label.
                          properties:
                            key:
                              description: The label.
                              type: string
                            operator:
                              description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                              pattern: ^(In|NotIn|Exists|DoesNotExist)$
                              type: string
                            values:
                              description: The values for `In` and `NotIn`.
                              items:
                                type: string
                              maxItems: 256
                              nullable: true
                              type: array
                          required:
                          - key
                          - operator
                          type: object
                        maxItems: 32
                        nullable: true
                        type: array
                      matchLabels:
                        additionalProperties:
                          type: string
                        description: Labels that a namespace must have.
                        nullable: true
                        type: object
                    type: object
                  namespaces:
                    default: []
                    description: >-
                      Namespaces in which each ServiceAccount may register the service of the same
                      name.
                    items:
                      maxLength: 63
                      minLength: 1
                      type: string
                    maxItems: 256
                    type: array
                    x-kubernetes-list-type: set
                  naming:
                    description: What a pod's service is named after.
                    enum:
                    - ServiceAccount
                    - Service
                    - Namespaced
                    nullable: true
                    type: string
                  redirect:
                    default: InitContainer
                    description: |-
                      What sets the redirection rules of transparent pods: an `InitContainer` with `NET_ADMIN`, or the `CNI` plugin,
                      which needs the chart's `cni.enabled`.
                    enum:
                    - InitContainer
                    - CNI
                    type: string
                  resources:
                    description: CPU and memory of each sidecar. A pod's annotations override single values.
                    nullable: true
                    properties:
                      limits:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: Resource limits of the container.
                        maxProperties: 16
                        type: object
                      requests:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: Resource requests of the container.
                        maxProperties: 16
                        type: object
                    type: object
                  transparent:
                    description: |-
                      Redirects the pods' TCP traffic through the sidecar, unless a pod's annotation or its namespace's label says
                      otherwise. Defaults to true under the profiles `Kubernetes` and `ConsulK8s`, else to false.
                    nullable: true
                    type: boolean
                type: object
              membership:
                default: Listed
                description: |-
                  What an unset `inject.namespaceSelector` selects. With `Label`, the default of `lictor.dev/v1`, that is every
                  namespace with the label `lictor.dev/inject=enabled`. With `Listed`, the default of `v1alpha1`, it is none.
                enum:
                - Listed
                - Label
                type: string
                x-kubernetes-validations:
                - message: "spec.membership cannot change from Listed to Label: write membership: Listed, and to add the labelled namespaces, set spec.inject.namespaceSelector to {matchLabels: {lictor.dev/inject: enabled}}"
                  rule: self == oldSelf || self == 'Listed'
              meshIssuerRef:
                description: |-
                  The cert-manager issuer that signs the mesh CA. The CA's key stays in the servers. Removing this returns to a
                  generated root.
                nullable: true
                properties:
                  group:
                    description: >-
                      API group of an external issuer, such as `awspca.cert-manager.io`. By default
                      `cert-manager.io`.
                    maxLength: 253
                    nullable: true
                    pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                    type: string
                  kind:
                    description: "`Issuer`, the default, `ClusterIssuer`, or the kind of an external issuer."
                    maxLength: 63
                    nullable: true
                    pattern: ^[A-Z][A-Za-z0-9]*$
                    type: string
                  name:
                    description: Name of the issuer.
                    maxLength: 253
                    minLength: 1
                    type: string
                required:
                - name
                type: object
              monitoring:
                default:
                  enabled: false
                description: Scraping, alerts and a dashboard for Prometheus and Grafana.
                properties:
                  enabled:
                    default: false
                    description: |-
                      Creates a ServiceMonitor for the servers, a PodMonitor for the sidecars and a PrometheusRule with alerts, where
                      the Prometheus Operator's CRDs exist; the ConfigMap `NAME-dashboard` for Grafana; and the Secret
                      `NAME-metrics-token`, whose token reads the servers' metrics. Turning it off deletes them and revokes the token.
                    type: boolean
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Labels of the monitors, the rule and the dashboard, such as the one that your
                      Prometheus selects them by.
                    type: object
                type: object
              nodeAgents:
                description: A client agent on each node, for programs that call `HOST_IP:8500`.
                nullable: true
                properties:
                  enabled:
                    default: false
                    description: >-
                      Runs the DaemonSet `NAME-agent`, which serves the HTTP API on each node. The
                      namespace must allow host ports.
                    type: boolean
                  extraConfig:
                    description: |-
                      More agent configuration, as JSON or HCL, without secrets. `$(HOST_IP)`, `$(POD_IP)` and `$(POD_NAME)` stand for
                      those of each pod. It cannot set a key that the operator sets.
                    maxLength: 65536
                    nullable: true
                    type: string
                  http:
                    description: Serves plain HTTP on the node's port 8500. The default is `true`.
                    nullable: true
                    type: boolean
                  https:
                    description: >-
                      Serves HTTPS on the node's port 8501, with a certificate of the server CA for
                      the nodes' addresses.
                    type: boolean
                  podTemplate:
                    description: >-
                      A strategic merge patch for the pods, whose container is `agent`, such as
                      tolerations.
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  resources:
                    description: CPU and memory of each agent. By default it requests `10m` and `32Mi`.
                    nullable: true
                    properties:
                      limits:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: Resource limits of the container.
                        maxProperties: 16
                        type: object
                      requests:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: Resource requests of the container.
                        maxProperties: 16
                        type: object
                    type: object
                  useNodeAddress:
                    description: |-
                      Advertises the node's address instead of the pod's, which a service without an address then has too. The agent
                      gossips on the node's port 8301.
                    type: boolean
                  useNodeName:
                    description: Names each agent after its Kubernetes node, instead of its pod.
                    type: boolean
                type: object
              paused:
                default: false
                description: >-
                  Suspends reconciliation. The operator still updates the status and injects
                  sidecars.
                type: boolean
              postQuantum:
                description: |-
                  Whether servers, sidecars and gateways use the post-quantum key exchange X25519MLKEM768; by default they do. Turn
                  it off if a device on the network drops a ClientHello that spans two packets. Running sidecars retain their setting.
                nullable: true
                type: boolean
              profile:
                default: Lictor
                description: |-
                  Selects the defaults of `inject.transparent`, `inject.naming` and `config.trust`. `Kubernetes`, the default of
                  `lictor.dev/v1`, also takes protocols from Service ports, and lets a pod's token write only its own
                  registration. `ConsulK8s` adds the environment variables, labels and metadata that manifests written for
                  consul-k8s rely on. `Lictor`, the default of `v1alpha1`, leaves calls by Service name in plain text.
                enum:
                - Lictor
                - ConsulK8s
                - Kubernetes
                type: string
              recovery:
                description: Recovers a lost quorum from one server, and deletes the volumes of all others.
                nullable: true
                properties:
                  confirm:
                    description: >-
                      The value of `status.recovery.challenge`. Each challenge counts once, so an old
                      value has no effect.
                    maxLength: 64
                    minLength: 1
                    type: string
                  fromMember:
                    description: Pod name of the server whose data survives.
                    maxLength: 63
                    minLength: 1
                    type: string
                required:
                - confirm
                - fromMember
                type: object
              restoreFrom:
                description: |-
                  The snapshot that a new datacenter starts from. It is restored once, before the first `Ready` and the first
                  login. It can be set at creation or while `status.state.phase` is `Lost` or `Replaced`, and corrected or removed
                  until `status.restoredAt` is set.
                nullable: true
                properties:
                  sealKeySecretName:
                    description: |-
                      A Secret in this namespace with the old datacenter's seal key, which is copied to `NAME-seal-key`. Not needed
                      if that Secret itself was restored, or for a snapshot of Consul.
                    maxLength: 253
                    minLength: 1
                    nullable: true
                    type: string
                  source:
                    description: "The snapshot: either `backupName`, or `store` and `key`."
                    properties:
                      backupName:
                        description: A completed ConsulBackup in this namespace.
                        maxLength: 253
                        minLength: 1
                        nullable: true
                        type: string
                      key:
                        description: The file's name below the store's `path` or `prefix`.
                        maxLength: 512
                        minLength: 1
                        nullable: true
                        type: string
                      store:
                        description: Where the snapshot is stored.
                        nullable: true
                        properties:
                          pvc:
                            description: A directory on a PersistentVolumeClaim.
                            nullable: true
                            properties:
                              claimName:
                                description: A claim in this namespace.
                                maxLength: 253
                                minLength: 1
                                type: string
                              path:
                                description: A directory relative to the volume's root, created if missing.
                                maxLength: 512
                                nullable: true
                                type: string
                                x-kubernetes-validations:
                                - message: store.pvc.path must be relative to the volume's root and must not contain ..
                                  rule: "!self.startsWith('/') && !('/' + self + '/').contains('/../')"
                            required:
                            - claimName
                            type: object
                          s3:
                            description: A bucket of Amazon S3 or of a compatible server.
                            nullable: true
                            properties:
                              bucket:
                                description: An existing bucket.
                                maxLength: 255
                                minLength: 1
                                pattern: ^[-._A-Za-z0-9]+$
                                type: string
                              caSecretName:
                                description: A Secret whose `ca.crt` verifies the server. By default the public CAs do.
                                maxLength: 253
                                minLength: 1
                                nullable: true
                                type: string
                              credentialsSecretName:
                                description: >-
                                  A Secret with `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and optionally
                                  `AWS_SESSION_TOKEN`.
                                maxLength: 253
                                minLength: 1
                                nullable: true
                                type: string
                              endpoint:
                                description: The server's URL, by default `https://s3.REGION.amazonaws.com`.
                                maxLength: 512
                                nullable: true
                                pattern: ^https?://[^@?# ]+$
                                type: string
                              forcePathStyle:
                                default: false
                                description: >-
                                  Puts the bucket into the URL's path instead of its host name. Most self-hosted
                                  servers need this.
                                type: boolean
                              kmsKeyID:
                                description: The ID, ARN or alias of the KMS key for `serverSideEncryption`.
                                maxLength: 2048
                                nullable: true
                                pattern: ^[-_:/A-Za-z0-9]+$
                                type: string
                              prefix:
                                description: A directory within the bucket, such as `lictor/production`.
                                maxLength: 512
                                nullable: true
                                type: string
                              region:
                                description: The bucket's region, by default `us-east-1`.
                                maxLength: 63
                                nullable: true
                                pattern: ^[-_A-Za-z0-9]+$
                                type: string
                              serverSideEncryption:
                                description: |-
                                  The server-side encryption that each upload requests: `AES256`, `aws:kms` or `aws:kms:dsse`. By default the
                                  bucket's own applies.
                                maxLength: 12
                                nullable: true
                                pattern: ^(AES256|aws:kms|aws:kms:dsse)$
                                type: string
                              serviceAccountName:
                                description: |-
                                  A ServiceAccount that has an EKS Pod Identity association, or whose pods get `AWS_ROLE_ARN` and
                                  `AWS_WEB_IDENTITY_TOKEN_FILE`, as with IAM roles for service accounts.
                                maxLength: 253
                                minLength: 1
                                nullable: true
                                type: string
                            required:
                            - bucket
                            type: object
                            x-kubernetes-validations:
                            - message: store.s3 needs exactly one of credentialsSecretName and serviceAccountName
                              rule: has(self.credentialsSecretName) != has(self.serviceAccountName)
                            - message: "store.s3.kmsKeyID needs serverSideEncryption: aws:kms or aws:kms:dsse"
                              rule: "!has(self.kmsKeyID) || (has(self.serverSideEncryption) && self.serverSideEncryption.startsWith('aws:kms'))"
                        type: object
                        x-kubernetes-validations:
                        - message: store needs exactly one of pvc and s3
                          rule: has(self.pvc) != has(self.s3)
                    type: object
                    x-kubernetes-validations:
                    - message: a source needs either backupName, or store and key
                      rule: "has(self.backupName) ? !has(self.store) && !has(self.key) : has(self.store) && has(self.key)"
                required:
                - source
                type: object
              servers:
                default:
                  allowSingle: false
                  replicas: 3
                  resources: {}
                  storage:
                    size: 10Gi
                description: Replicas, storage and resources of the servers.
                properties:
                  allowSingle:
                    default: false
                    description: Allows scaling in to one server.
                    type: boolean
                  allowedCIDRs:
                    description: |-
                      Further networks from which the servers' NetworkPolicy admits RPC and gossip (ports 8300 to 8302), such as those
                      of agents or servers outside the cluster.
                    items:
                      maxLength: 49
                      minLength: 1
                      type: string
                    maxItems: 64
                    type: array
                    x-kubernetes-validations:
                    - message: >-
                        spec.servers.allowedCIDRs must list networks without host bits, such as
                        10.0.0.0/16
                      rule: self.all(block, isCIDR(block) && cidr(block) == cidr(block).masked())
                  extraConfig:
                    description: |-
                      More agent configuration, as JSON or HCL. It is stored in a ConfigMap, so it must not hold secrets. It cannot
                      set a key that the operator sets.
                    maxLength: 65536
                    nullable: true
                    type: string
                  podTemplate:
                    description: |-
                      A strategic merge patch for the server pods, whose container is `server`: scheduling, priority class, labels,
                      annotations, volumes, pull Secrets. It cannot change the operator's labels, ServiceAccount, image, arguments or
                      volumes.
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  replicas:
                    default: 3
                    description: |-
                      Number of servers (1, 3 or 5). Three tolerate one failure, and five tolerate two. Scaling in deletes the volumes
                      of the removed servers.
                    format: int32
                    maximum: 2147483647
                    minimum: -2147483648
                    type: integer
                    x-kubernetes-validations:
                    - message: "spec.servers.replicas must be 1, 3 or 5: an even number of servers adds no failure tolerance"
                      rule: self in [1, 3, 5]
                  resources:
                    default: {}
                    description: |-
                      CPU and memory of each server. A resource with neither a request nor a limit gets the request `100m` or
                      `128Mi`.
                    properties:
                      limits:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: Resource limits of the container.
                        maxProperties: 16
                        type: object
                      requests:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: Resource requests of the container.
                        maxProperties: 16
                        type: object
                    type: object
                  storage:
                    default:
                      size: 10Gi
                    description: Persistent volume of each server.
                    properties:
                      size:
                        default: 10Gi
                        description: |-
                          Volume size. Can be increased if the StorageClass allows volume expansion. Volumes never shrink: after a
                          decrease they keep their size, and `StorageReady` says so.
                        maxLength: 32
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: spec.servers.storage.size must be a quantity such as 10Gi
                          rule: isQuantity(self)
                      storageClassName:
                        description: StorageClass of the volumes. Defaults to the cluster's default class. Immutable.
                        maxLength: 253
                        minLength: 1
                        nullable: true
                        type: string
                    type: object
                    x-kubernetes-validations:
                    - message: "spec.servers.storage.storageClassName is immutable: volumes cannot move between classes"
                      rule: >-
                        has(self.storageClassName) == has(oldSelf.storageClassName) &&
                        (!has(self.storageClassName) || self.storageClassName == oldSelf.storageClassName)
                type: object
                x-kubernetes-validations:
                - message: "scaling in to one server needs spec.servers.allowSingle: a single server tolerates no failure"
                  rule: >-
                    self.replicas != 1 || oldSelf.replicas == 1 || (has(self.allowSingle) &&
                    self.allowSingle)
              sourceAddress:
                default: Pod
                description: |-
                  The address from which the application of a new transparent pod sees its callers. With `Caller`, the default of
                  `lictor.dev/v1`, it is the calling pod's. With `Pod`, the default of `v1alpha1`, it is its own pod's.
                enum:
                - Pod
                - Caller
                type: string
              sync:
                description: "Catalog sync: Kubernetes Services in the catalog without a sidecar, and catalog services in Kubernetes."
                nullable: true
                properties:
                  toCatalog:
                    description: >-
                      Registers Kubernetes Services in the catalog. Removing the field deregisters
                      them.
                    nullable: true
                    properties:
                      byDefault:
                        default: true
                        description: Whether a Service without the annotation `service-sync` is synced.
                        type: boolean
                      clusterIP:
                        default: true
                        description: >-
                          Whether Services of type `ClusterIP` are synced. Their instances are pod
                          addresses.
                        type: boolean
                      loadBalancerEndpoints:
                        default: false
                        description: >-
                          Registers the endpoints of a `LoadBalancer` Service instead of its ingress
                          addresses.
                        type: boolean
                      namespaceSelector:
                        description: >-
                          The namespaces whose Services are synced. Defaults to all but `kube-system` and
                          `kube-public`.
                        nullable: true
                        properties:
                          matchExpressions:
                            description: Requirements that a namespace must meet.
                            items:
                              description: A requirement on one label.
                              properties:
                                key:
                                  description: The label.
                                  type: string
                                operator:
                                  description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                                  pattern: ^(In|NotIn|Exists|DoesNotExist)$
                                  type: string
                                values:
                                  description: The values for `In` and `NotIn`.
                                  items:
                                    type: string
                                  maxItems: 256
                                  nullable: true
                                  type: array
                              required:
                              - key
                              - operator
                              type: object
                            maxItems: 32
                            nullable: true
                            type: array
                          matchLabels:
                            additionalProperties:
                              type: string
                            description: Labels that a namespace must have.
                            nullable: true
                            type: object
                        type: object
                      namespaceSuffix:
                        default: true
                        description: Appends `-NAMESPACE` to each service name.
                        type: boolean
                      nodeName:
                        default: k8s-sync
                        description: The catalog node that holds the instances. It must not be an agent's.
                        maxLength: 63
                        minLength: 1
                        pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                        type: string
                      nodePortAddress:
                        default: ExternalFirst
                        description: Which address of a node is registered for a `NodePort` Service.
                        enum:
                        - ExternalFirst
                        - ExternalOnly
                        - InternalOnly
                        type: string
                      prefix:
                        description: Prefix of each service name.
                        maxLength: 63
                        pattern: ^[-a-zA-Z0-9_]*$
                        type: string
                      tag:
                        default: k8s
                        description: Tag of each instance. `toKubernetes` leaves out services with this tag.
                        maxLength: 63
                        minLength: 1
                        type: string
                    type: object
                  toKubernetes:
                    description: >-
                      Creates a Kubernetes Service for each catalog service. Removing the field
                      deletes them.
                    nullable: true
                    properties:
                      namespace:
                        description: Namespace of the Services. It must exist. Defaults to the datacenter's.
                        maxLength: 63
                        minLength: 1
                        nullable: true
                        pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                        type: string
                      prefix:
                        description: Prefix of each Service's name.
                        maxLength: 62
                        pattern: ^([a-z][-a-z0-9]*)?$
                        type: string
                      type:
                        default: ExternalName
                        description: |-
                          `ExternalName` points to `NAME.service.consul`, which the cluster's DNS must resolve. `ClusterIP` has
                          EndpointSlices of the passing instances.
                        enum:
                        - ExternalName
                        - ClusterIP
                        type: string
                    type: object
                type: object
              tls:
                default:
                  rotation: 0
                description: The server CA and the servers' certificate.
                properties:
                  caSecretName:
                    description: |-
                      A Secret in this namespace with your own CA, in `tls.crt` and `tls.key`. A change of its content starts a
                      rotation. Use the CA for nothing else: anyone with a certificate from it can act as a server.
                    maxLength: 253
                    minLength: 1
                    nullable: true
                    type: string
                  extraNames:
                    description: Further DNS names or IP addresses in the servers' certificate.
                    items:
                      maxLength: 253
                      minLength: 1
                      pattern: ^((\*\.)?[-a-z0-9]{1,63}(\.[-a-z0-9]{1,63})*|[0-9a-f:]+)$
                      type: string
                    maxItems: 32
                    type: array
                    x-kubernetes-list-type: set
                  issuerRef:
                    description: >-
                      A cert-manager issuer of the servers' certificate. It must fill `ca.crt`, and
                      nothing else may use it.
                    nullable: true
                    properties:
                      group:
                        description: >-
                          API group of an external issuer, such as `awspca.cert-manager.io`. By default
                          `cert-manager.io`.
                        maxLength: 253
                        nullable: true
                        pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                        type: string
                      kind:
                        description: "`Issuer`, the default, `ClusterIssuer`, or the kind of an external issuer."
                        maxLength: 63
                        nullable: true
                        pattern: ^[A-Z][A-Za-z0-9]*$
                        type: string
                      name:
                        description: Name of the issuer.
                        maxLength: 253
                        minLength: 1
                        type: string
                    required:
                    - name
                    type: object
                  lifetime:
                    description: >-
                      Lifetime of the servers' certificate, by default `8760h`. It is renewed after
                      60 %, without a restart.
                    maxLength: 16
                    nullable: true
                    pattern: ^([0-9]{1,6}[hms])+$
                    type: string
                    x-kubernetes-validations:
                    - message: spec.tls.lifetime must be from 1h to 43800h
                      rule: duration(self) >= duration('1h') && duration(self) <= duration('43800h')
                  rotation:
                    default: 0
                    description: Raising this number replaces the CA that the operator generated, once.
                    format: int32
                    maximum: 2147483647
                    minimum: 0.0
                    type: integer
                type: object
                x-kubernetes-validations:
                - message: spec.tls.caSecretName and spec.tls.issuerRef exclude each other
                  rule: "!has(self.caSecretName) || !has(self.issuerRef)"
              updatePolicy:
                default: Automatic
                description: |-
                  When a rolling update of the servers starts. `OnApproval` waits until the annotation `lictor.dev/approve`
                  equals `status.pendingRevision`.
                enum:
                - Automatic
                - OnApproval
                type: string
            type: object
          status:
            default:
              observedGeneration: -1
            description: Most recently observed state of the datacenter.
            nullable: true
            properties:
              bootstrapped:
                default: false
                description: |-
                  True once the first leader has been elected, and never reset. From then on the servers start empty, and
                  the operator replaces a missing server CA or bootstrap token, only after a confirmation.
                type: boolean
              clusterID:
                description: The UID of this resource. A ConsulRestore repeats it in `spec.confirm`.
                nullable: true
                type: string
              conditions:
                description: |-
                  Conditions of the types `Ready`, `Reconciling`, `Stalled`, `QuorumHealthy`, `LeaderElected`, `StorageReady`,
                  `ScaleOperationComplete`, `RolloutComplete`, `TLSReady`, `GossipConverged`, `BackupHealthy`,
                  `MonitoringReady`, `NodeAgentsReady`, `MeshIssuerReady`, `Federated`, `NamespacesAssigned`,
                  `ServiceCallsEncrypted`, `Hibernated` and `Paused`.
                items:
                  description: >-
                    Condition contains details for one aspect of the current state of this API
                    Resource.
                  properties:
                    lastTransitionTime:
                      description: >-
                        lastTransitionTime is the last time the condition transitioned from one status
                        to another. This should be when the underlying condition changed.  If that is not
                        known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: >-
                        message is a human readable message indicating details about the transition.
                        This may be an empty string.
                      type: string
                    observedGeneration:
                      description: >-
                        observedGeneration represents the .metadata.generation that the condition was
                        set based upon. For instance, if .metadata.generation is currently 12, but the
                        .status.conditions[x].observedGeneration is 9, the condition is out of date with
                        respect to the current state of the instance.
                      format: int64
                      type: integer
                    reason:
                      description: >-
                        reason contains a programmatic identifier indicating the reason for the
                        condition's last transition. Producers of specific condition types may define expected
                        values and meanings for this field, and whether the values are considered a
                        guaranteed API. The value should be a CamelCase string. This field may not be empty.
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              dnsAddress:
                description: Cluster IP of the Service `NAME-dns`, if `spec.dns.enabled` is set.
                nullable: true
                type: string
              federation:
                description: The other datacenters of the federation.
                items:
                  description: Status of another datacenter of the federation.
                  properties:
                    datacenter:
                      description: Its name.
                      type: string
                    reachable:
                      description: Whether it responds to a request that this datacenter's servers forward.
                      type: boolean
                  required:
                  - datacenter
                  - reachable
                  type: object
                maxItems: 64
                type: array
                x-kubernetes-list-map-keys:
                - datacenter
                x-kubernetes-list-type: map
              gossip:
                description: State of the gossip key, once a rotation has been requested.
                nullable: true
                properties:
                  phase:
                    description: Phase of the rotation.
                    enum:
                    - Stable
                    - Install
                    - Use
                    - Remove
                    type: string
                  rotatedAt:
                    description: When the last rotation ended.
                    nullable: true
                    type: string
                required:
                - phase
                type: object
              lastBackup:
                description: The newest completed ConsulBackup.
                nullable: true
                properties:
                  completedAt:
                    description: When it completed.
                    format: date-time
                    type: string
                  name:
                    description: Name of the ConsulBackup.
                    type: string
                required:
                - completedAt
                - name
                type: object
              leader:
                description: Pod name of the raft leader.
                nullable: true
                type: string
              members:
                description: Status of each server.
                items:
                  description: Status of one server.
                  properties:
                    address:
                      description: Address at which the other servers reach this one.
                      type: string
                    healthy:
                      description: Whether the server responds to the operator and knows the leader.
                      type: boolean
                    leader:
                      description: Whether the server is the raft leader.
                      type: boolean
                    name:
                      description: Pod name, which is also the server's node name.
                      type: string
                    version:
                      description: The version of Lictor that the server last reported.
                      nullable: true
                      type: string
                    voter:
                      description: Whether the server is a raft voter.
                      type: boolean
                    zone:
                      description: >-
                        The label `topology.kubernetes.io/zone` of the node on which the server last
                        ran.
                      nullable: true
                      type: string
                  required:
                  - address
                  - healthy
                  - leader
                  - name
                  - voter
                  type: object
                maxItems: 16
                type: array
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
              observedGeneration:
                description: The `metadata.generation` that this status describes.
                format: int64
                nullable: true
                type: integer
              pendingRevision:
                description: The revision of the pod template that some servers do not run yet.
                nullable: true
                type: string
              quorum:
                description: Health of the raft quorum.
                nullable: true
                properties:
                  healthy:
                    description: Number of voters that respond and know the leader.
                    format: int32
                    maximum: 2147483647
                    minimum: -2147483648
                    type: integer
                  needed:
                    description: Number of voters that a quorum requires.
                    format: int32
                    maximum: 2147483647
                    minimum: -2147483648
                    type: integer
                  summary:
                    description: Healthy and total voters for `kubectl get`, such as `3/3`.
                    type: string
                  voters:
                    description: Number of voting servers.
                    format: int32
                    maximum: 2147483647
                    minimum: -2147483648
                    type: integer
                required:
                - healthy
                - needed
                - summary
                - voters
                type: object
              readyReplicas:
                default: 0
                description: >-
                  Number of ready server pods. A ready server knows the leader and has applied
                  its raft log.
                format: int32
                maximum: 2147483647
                minimum: -2147483648
                type: integer
              recovery:
                description: State of quorum recovery.
                nullable: true
                properties:
                  challenge:
                    description: >-
                      A random value while the quorum is lost. Copy it to `spec.recovery.confirm` to
                      start a recovery.
                    nullable: true
                    type: string
                  fromMember:
                    description: The server that the current or last recovery kept.
                    nullable: true
                    type: string
                  lastFailure:
                    description: Why the last attempt was refused or failed.
                    nullable: true
                    type: string
                  phase:
                    description: Phase of a recovery.
                    enum:
                    - Stopping
                    - Recovering
                    - Rebuilding
                    nullable: true
                    type: string
                  recoveredAt:
                    description: When the last recovery ended.
                    nullable: true
                    type: string
                type: object
              replicas:
                default: 0
                description: Number of server pods.
                format: int32
                maximum: 2147483647
                minimum: -2147483648
                type: integer
              restoredAt:
                description: When the snapshot of `spec.restoreFrom` was restored.
                nullable: true
                type: string
              selector:
                description: Label selector of the server pods, for the scale subresource.
                nullable: true
                type: string
              serverCa:
                description: |-
                  PEM certificate of the server CA. Clients use it to verify the servers' TLS certificates. During a
                  rotation it holds both CAs.
                nullable: true
                type: string
              state:
                description: The identity of the stored state, and whether the servers hold it.
                nullable: true
                properties:
                  id:
                    description: |-
                      The identity of the state, derived from the mesh's trust domain. An empty start changes it, and a restore
                      brings back that of the backup.
                    nullable: true
                    type: string
                  phase:
                    description: |-
                      `Present`; `Lost` if every server has an empty volume; `Replaced` if the servers hold another state;
                      `Restoring` until `spec.restoreFrom` is restored.
                    enum:
                    - Present
                    - Lost
                    - Replaced
                    - Restoring
                    type: string
                  restoredFrom:
                    description: >-
                      A digest of the `spec.restoreFrom` that has been restored, and so is not
                      restored again.
                    nullable: true
                    type: string
                required:
                - phase
                type: object
              sync:
                description: State of catalog sync.
                nullable: true
                properties:
                  toCatalog:
                    description: State of the sync to the catalog, until its instances are deregistered.
                    nullable: true
                    properties:
                      error:
                        description: Why the sync is not running. What it has written stays in place.
                        nullable: true
                        type: string
                      nodeName:
                        description: The catalog node that holds the instances. Only in `toCatalog`.
                        nullable: true
                        type: string
                      problems:
                        description: >-
                          The first 20 services that are skipped or synced in part, with the causes. Each
                          is also an Event.
                        items:
                          type: string
                        maxItems: 20
                        type: array
                      services:
                        default: 0
                        description: Number of synced Kubernetes Services.
                        format: int32
                        maximum: 2147483647
                        minimum: -2147483648
                        type: integer
                      skipped:
                        default: 0
                        description: Number of services that should be synced and cannot be.
                        format: int32
                        maximum: 2147483647
                        minimum: -2147483648
                        type: integer
                    type: object
                  toKubernetes:
                    description: State of the sync to Kubernetes.
                    nullable: true
                    properties:
                      error:
                        description: Why the sync is not running. What it has written stays in place.
                        nullable: true
                        type: string
                      nodeName:
                        description: The catalog node that holds the instances. Only in `toCatalog`.
                        nullable: true
                        type: string
                      problems:
                        description: >-
                          The first 20 services that are skipped or synced in part, with the causes. Each
                          is also an Event.
                        items:
                          type: string
                        maxItems: 20
                        type: array
                      services:
                        default: 0
                        description: Number of synced Kubernetes Services.
                        format: int32
                        maximum: 2147483647
                        minimum: -2147483648
                        type: integer
                      skipped:
                        default: 0
                        description: Number of services that should be synced and cannot be.
                        format: int32
                        maximum: 2147483647
                        minimum: -2147483648
                        type: integer
                    type: object
                type: object
              tls:
                description: State of the server CA.
                nullable: true
                properties:
                  caNotAfter:
                    description: >-
                      Expiry of the CA that signs the servers' certificate, or of the old CA if that
                      is earlier and still needed.
                    type: string
                  phase:
                    description: Phase of the rotation.
                    enum:
                    - Stable
                    - TrustBoth
                    - IssueNew
                    - DropOld
                    type: string
                  stalePods:
                    default: 0
                    description: >-
                      Number of injected pods that trust only the old CA. A rotation ends when they
                      have been restarted.
                    format: int32
                    maximum: 2147483647
                    minimum: -2147483648
                    type: integer
                required:
                - caNotAfter
                - phase
                type: object
            type: object
        required:
        - spec
        title: ConsulDatacenter
        type: object
        x-kubernetes-validations:
        - message: "spec.restoreFrom can only be set at creation, or when the state is lost: create a ConsulRestore for a running datacenter"
          rule: "!has(self.spec.restoreFrom) || (has(oldSelf.spec.restoreFrom) && (self.spec.restoreFrom == oldSelf.spec.restoreFrom || !has(oldSelf.status) || !has(oldSelf.status.restoredAt))) || (has(oldSelf.status) && has(oldSelf.status.state) && oldSelf.status.state.phase in ['Lost', 'Replaced'])"
        - message: "a secondary has its primary's gossip key and ACLs: set spec.gossip and spec.acl.anonymousRead there"
          rule: "!has(self.spec.federation.primary) || (self.spec.gossip.rotation == 0 && !has(self.spec.gossip.rotateEvery) && !self.spec.acl.anonymousRead)"
        - message: "spec.federation names this datacenter itself: give each datacenter its own spec.datacenter"
          rule: >-
            (!has(self.spec.federation.primary) || self.spec.federation.primary.datacenter
            != self.spec.datacenter) && (!has(self.spec.federation.secondaries) ||
            self.spec.federation.secondaries.all(it, it.datacenter != self.spec.datacenter))
        - message: "a primary signs for its secondaries with the key of its CA: use spec.tls.caSecretName, not issuerRef"
          rule: "!has(self.spec.federation.secondaries) || !has(self.spec.tls.issuerRef)"
        - message: "spec.gateways.mesh.federation replaces the servers' load balancers: remove spec.federation.advertise"
          rule: >-
            self.spec.federation.advertise != 'LoadBalancer' || !has(self.spec.gateways) ||
            !has(self.spec.gateways.mesh) || !has(self.spec.gateways.mesh.federation) ||
            !self.spec.gateways.mesh.federation
        - message: "the primary signs the mesh CA of a secondary: set spec.meshIssuerRef there"
          rule: "!has(self.spec.federation.primary) || !has(self.spec.meshIssuerRef)"
        - message: "metadata.name must have at most 40 characters: pod names and DNS records are derived from it"
          rule: self.metadata.name.size() <= 40
        - message: "metadata.name must be lowercase letters, digits and dashes, and begin with a letter: it becomes a DNS label"
          rule: self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')
    served: true
    storage: true
    subresources:
      scale:
        labelSelectorPath: .status.selector
        specReplicasPath: .spec.servers.replicas
        statusReplicasPath: .status.replicas
      status: {}
  - additionalPrinterColumns:
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.readyReplicas
      name: Servers
      type: integer
    - jsonPath: .status.leader
      name: Leader
      type: string
    - jsonPath: .status.quorum.summary
      name: Quorum
      type: string
    - jsonPath: .status.conditions[?(@.type=="ServiceCallsEncrypted")].status
      name: Encrypted
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1
    schema:
      openAPIV3Schema:
        description: >-
          A datacenter of Lictor servers, and the workloads that may join its service
          mesh.
        properties:
          spec:
            description: >-
              A datacenter of Lictor servers, and the workloads that may join its service
              mesh.
            properties:
              acl:
                default:
                  anonymousRead: false
                  defaultIntention: deny
                  defaultPolicy: deny
                description: What is allowed without an ACL rule or an intention.
                properties:
                  anonymousRead:
                    default: false
                    description: Lets requests without a token read services and nodes.
                    type: boolean
                  defaultIntention:
                    default: deny
                    description: |-
                      The decision for a mesh connection that matches no intention. A change restarts the servers, and running sidecars
                      then follow it. Sidecars of 0.2.0 and older need a restart.
                    enum:
                    - deny
                    - allow
                    type: string
                  defaultPolicy:
                    default: deny
                    description: |-
                      The decision for an API request that matches no ACL rule. With `allow`, anyone who reaches the API can change
                      everything except ACLs.
                    enum:
                    - deny
                    - allow
                    type: string
                type: object
              config:
                default: {}
                description: >-
                  Which namespaces may write config entries through resources such as
                  `ServiceIntentions`.
                properties:
                  adminNamespaces:
                    description: >-
                      Namespaces that may write all config entries and ACLs, besides the datacenter's
                      own.
                    items:
                      maxLength: 63
                      minLength: 1
                      type: string
                    maxItems: 256
                    type: array
                    x-kubernetes-list-type: set
                  mode:
                    description: Whether the operator syncs consul-k8s' resources.
                    enum:
                    - Ignore
                    - Manage
                    nullable: true
                    type: string
                  trust:
                    description: Which config entries a member namespace may write.
                    enum:
                    - Owner
                    - Any
                    nullable: true
                    type: string
                type: object
              configSecretName:
                description: |-
                  A Secret in this namespace with agent configuration that is secret, such as a default token. Its key
                  `server.hcl` is for the servers, and `agent.hcl` for the node agents. Both must exist, as JSON or HCL.
                maxLength: 253
                minLength: 1
                nullable: true
                type: string
              datacenter:
                default: dc1
                description: |-
                  Datacenter name in the API (`?dc=`) and in DNS (`*.service.NAME.consul`). Immutable, because every
                  certificate contains it.
                maxLength: 63
                minLength: 1
                pattern: ^[a-z0-9]([-a-z0-9_]*[a-z0-9])?$
                type: string
                x-kubernetes-validations:
                - message: "spec.datacenter is immutable: every certificate and record contains it; create a new ConsulDatacenter"
                  rule: self == oldSelf
              deletionPolicy:
                default: Retain
                description: |-
                  What happens to the data when this resource is deleted. `Retain` keeps the PersistentVolumeClaims and the
                  Secrets with the seal key, the server CA and the bootstrap token. `Delete` deletes them.
                enum:
                - Retain
                - Delete
                type: string
              dns:
                default:
                  enabled: false
                description: DNS for pods without a sidecar.
                properties:
                  clusterIP:
                    description: >-
                      A fixed address for that Service, so that a stub domain of the cluster's DNS
                      stays valid.
                    maxLength: 45
                    minLength: 2
                    nullable: true
                    type: string
                    x-kubernetes-validations:
                    - message: spec.dns.clusterIP must be an IP address
                      rule: isIP(self)
                  enabled:
                    default: false
                    description: >-
                      Creates the Service `NAME-dns`, which answers queries for `.consul` on port 53
                      with a read-only token.
                    type: boolean
                type: object
              expose:
                default:
                  http: false
                  type: ClusterIP
                  ui: false
                description: How clients reach the HTTP API and the web UI.
                properties:
                  aliases:
                    description: |-
                      Names of more Services for the API, such as `consul-server` and `consul-ui`. Each has the ports 8501 and 443,
                      and with `http` also 8500 and 80.
                    items:
                      maxLength: 63
                      minLength: 1
                      pattern: ^[a-z]([-a-z0-9]*[a-z0-9])?$
                      type: string
                    maxItems: 8
                    type: array
                    x-kubernetes-list-type: set
                  annotations:
                    additionalProperties:
                      type: string
                    description: Annotations of the Service `NAME-client`.
                    type: object
                  http:
                    default: false
                    description: >-
                      Adds plain HTTP on port 8500 to the Service `NAME-client`. Tokens then cross
                      the network unencrypted.
                    type: boolean
                  type:
                    default: ClusterIP
                    description: Type of the Service `NAME-client`.
                    enum:
                    - ClusterIP
                    - NodePort
                    - LoadBalancer
                    type: string
                  ui:
                    default: false
                    description: Serves the web UI at `/ui/`.
                    type: boolean
                type: object
              federation:
                default:
                  advertise: PodIP
                description: >-
                  Joins datacenters into one WAN pool, with the primary's ACLs, config entries
                  and mesh root.
                properties:
                  advertise:
                    default: PodIP
                    description: |-
                      The address at which other datacenters reach each server: its pod's, or that of a Service of type
                      `LoadBalancer` for each server.
                    enum:
                    - PodIP
                    - LoadBalancer
                    type: string
                  annotations:
                    additionalProperties:
                      type: string
                    description: Annotations of those Services, for example to ask for an internal load balancer.
                    type: object
                  primary:
                    description: Makes this datacenter a secondary. It can be set only at creation.
                    nullable: true
                    properties:
                      datacenter:
                        description: The primary's `spec.datacenter`. Immutable.
                        maxLength: 63
                        minLength: 1
                        pattern: ^[a-z0-9]([-a-z0-9_]*[a-z0-9])?$
                        type: string
                        x-kubernetes-validations:
                        - message: spec.federation.primary.datacenter is immutable
                          rule: self == oldSelf
                      secretName:
                        description: >-
                          The Secret in this namespace that the primary's operator made for this
                          datacenter, or a copy of it.
                        maxLength: 253
                        minLength: 1
                        type: string
                    required:
                    - datacenter
                    - secretName
                    type: object
                  secondaries:
                    description: |-
                      Makes this datacenter the primary of these. For each, the operator keeps a Secret
                      `NAME-federation-DATACENTER` with what it needs to join.
                    items:
                      description: A secondary datacenter, as its primary lists it.
                      properties:
                        datacenter:
                          description: The secondary's `spec.datacenter`.
                          maxLength: 63
                          minLength: 1
                          pattern: ^[a-z0-9]([-a-z0-9_]*[a-z0-9])?$
                          type: string
                        namespace:
                          description: >-
                            Namespace of its Secret, by default this one. It must be one of the chart's
                            `datacenterNamespaces`.
                          maxLength: 63
                          minLength: 1
                          nullable: true
                          pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                          type: string
                      required:
                      - datacenter
                      type: object
                    maxItems: 32
                    type: array
                    x-kubernetes-list-map-keys:
                    - datacenter
                    x-kubernetes-list-type: map
                type: object
                x-kubernetes-validations:
                - message: "spec.federation.primary can be set only at creation, and not removed: joining replaces ACLs and config entries"
                  rule: has(self.primary) == has(oldSelf.primary)
                - message: "spec.federation.primary and spec.federation.secondaries exclude each other: a federation has one primary"
                  rule: "!has(self.primary) || !has(self.secondaries)"
              gateways:
                description: >-
                  The ingress, terminating and mesh gateways that run in this namespace. It needs
                  the chart value `gateways.enabled`.
                properties:
                  ingress:
                    description: >-
                      Each runs the gateway of the IngressGateway with its name. The ports of its
                      Service follow that resource.
                    items:
                      description: An ingress or terminating gateway.
                      properties:
                        name:
                          description: The gateway's name in the mesh, which is also that of its config entry.
                          maxLength: 63
                          minLength: 1
                          pattern: ^[a-z]([-a-z0-9]*[a-z0-9])?$
                          type: string
                        parameters:
                          description: The gateway's pods and Service, with the fields of a GatewayParameters.
                          properties:
                            accessLog:
                              description: Logs requests and connections to standard output.
                              type: boolean
                            allowExternalName:
                              description: >-
                                Allows ExternalName Services as backends. They can name any namespace's
                                Service. Admin namespaces only.
                              type: boolean
                            daemonSet:
                              description: Runs one pod on each node, instead of `replicas`. Admin namespaces only.
                              type: boolean
                            drainDelay:
                              description: How long a terminating pod still accepts connections. Defaults to `10s`.
                              type: string
                            drainTimeout:
                              description: How long its connections may stay open after that. Defaults to `60s`.
                              type: string
                            idleTimeout:
                              description: How long an HTTP connection may have no request. Defaults to `75s`.
                              type: string
                            minTLSVersion:
                              description: Lowest TLS version of the listeners. Defaults to `1.2`. One of `1.2`, `1.3`.
                              enum:
                              - "1.2"
                              - "1.3"
                              type: string
                            podTemplate:
                              description: A strategic merge patch for the pods. Admin namespaces only.
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            proxyProtocol:
                              description: Requires a PROXY protocol header, version 1 or 2, on every connection.
                              type: boolean
                            proxyProtocolOptional:
                              description: With `proxyProtocol`, also accepts connections without the header.
                              type: boolean
                            replicas:
                              description: >-
                                Number of pods. Defaults to 2. It is left alone under a
                                HorizontalPodAutoscaler, or if `null`.
                              maximum: 1000.0
                              minimum: 0.0
                              nullable: true
                              type: integer
                            resources:
                              description: CPU and memory of each pod.
                              properties:
                                limits:
                                  additionalProperties:
                                    x-kubernetes-int-or-string: true
                                  description: Resource limits.
                                  type: object
                                requests:
                                  additionalProperties:
                                    x-kubernetes-int-or-string: true
                                  description: Resource requests.
                                  type: object
                              type: object
                            service:
                              description: The gateway's Service.
                              properties:
                                annotations:
                                  additionalProperties:
                                    type: string
                                  description: Annotations of the Service.
                                  type: object
                                externalTrafficPolicy:
                                  description: "`Local` preserves the client's address. One of `Cluster`, `Local`."
                                  enum:
                                  - Cluster
                                  - Local
                                  type: string
                                ipFamilyPolicy:
                                  description: >-
                                    Whether the Service has addresses of both IP families. One of `SingleStack`,
                                    `PreferDualStack`, `RequireDualStack`.
                                  enum:
                                  - SingleStack
                                  - PreferDualStack
                                  - RequireDualStack
                                  type: string
                                loadBalancerClass:
                                  description: The implementation of the load balancer.
                                  type: string
                                loadBalancerSourceRanges:
                                  description: The CIDRs from which the load balancer accepts clients.
                                  items:
                                    type: string
                                  maxItems: 256
                                  type: array
                                nodePorts:
                                  description: Fixed node ports. Kubernetes chooses those of other listeners.
                                  items:
                                    properties:
                                      nodePort:
                                        description: Its port on every node.
                                        type: integer
                                      port:
                                        description: A listener's port.
                                        type: integer
                                    required:
                                    - nodePort
                                    - port
                                    type: object
                                  maxItems: 256
                                  type: array
                                type:
                                  description: >-
                                    Type of the Service. Defaults to `LoadBalancer`. One of `ClusterIP`,
                                    `NodePort`, `LoadBalancer`.
                                  enum:
                                  - ClusterIP
                                  - NodePort
                                  - LoadBalancer
                                  type: string
                              type: object
                            trustedProxies:
                              description: >-
                                CIDRs whose `Forwarded`, `X-Forwarded-*` and `x-request-id` headers are
                                believed.
                              items:
                                type: string
                              maxItems: 256
                              type: array
                            upgrades:
                              description: >-
                                Protocols besides WebSocket to which requests may upgrade, such as `SPDY` or
                                `DERP`.
                              items:
                                type: string
                              maxItems: 16
                              type: array
                            workers:
                              description: Worker threads of each pod.
                              maximum: 64.0
                              minimum: 1.0
                              type: integer
                          type: object
                        serviceName:
                          description: >-
                            The name of the gateway's Kubernetes Service, such as the one that consul-k8s
                            gave it.
                          maxLength: 63
                          minLength: 1
                          nullable: true
                          pattern: ^[a-z]([-a-z0-9]*[a-z0-9])?$
                          type: string
                      required:
                      - name
                      type: object
                    maxItems: 32
                    type: array
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                  mesh:
                    description: |-
                      Runs the mesh gateway `NAME-mesh-gateway`, through which peers reach the servers and the exported services. Adding
                      or removing it restarts the servers one by one.
                    nullable: true
                    properties:
                      address:
                        description: >-
                          The `HOST` or `HOST:PORT` that peers dial. The default is port 443 of the load
                          balancer or of a ClusterIP Service.
                        maxLength: 259
                        nullable: true
                        pattern: ^([-.a-zA-Z0-9]+|\[[:a-fA-F0-9]+\])(:[0-9]+)?$
                        type: string
                      federation:
                        description: |-
                          The other datacenters of the federation reach the servers and all mesh services only through this gateway.
                          Changing it restarts the servers one by one.
                        type: boolean
                      parameters:
                        description: The gateway's pods and Service, with the fields of a GatewayParameters.
                        properties:
                          accessLog:
                            description: Logs requests and connections to standard output.
                            type: boolean
                          allowExternalName:
                            description: >-
                              Allows ExternalName Services as backends. They can name any namespace's
                              Service. Admin namespaces only.
                            type: boolean
                          daemonSet:
                            description: Runs one pod on each node, instead of `replicas`. Admin namespaces only.
                            type: boolean
                          drainDelay:
                            description: How long a terminating pod still accepts connections. Defaults to `10s`.
                            type: string
                          drainTimeout:
                            description: How long its connections may stay open after that. Defaults to `60s`.
                            type: string
                          idleTimeout:
                            description: How long an HTTP connection may have no request. Defaults to `75s`.
                            type: string
                          minTLSVersion:
                            description: Lowest TLS version of the listeners. Defaults to `1.2`. One of `1.2`, `1.3`.
                            enum:
                            - "1.2"
                            - "1.3"
                            type: string
                          podTemplate:
                            description: A strategic merge patch for the pods. Admin namespaces only.
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          proxyProtocol:
                            description: Requires a PROXY protocol header, version 1 or 2, on every connection.
                            type: boolean
                          proxyProtocolOptional:
                            description: With `proxyProtocol`, also accepts connections without the header.
                            type: boolean
                          replicas:
                            description: >-
                              Number of pods. Defaults to 2. It is left alone under a
                              HorizontalPodAutoscaler, or if `null`.
                            maximum: 1000.0
                            minimum: 0.0
                            nullable: true
                            type: integer
                          resources:
                            description: CPU and memory of each pod.
                            properties:
                              limits:
                                additionalProperties:
                                  x-kubernetes-int-or-string: true
                                description: Resource limits.
                                type: object
                              requests:
                                additionalProperties:
                                  x-kubernetes-int-or-string: true
                                description: Resource requests.
                                type: object
                            type: object
                          service:
                            description: The gateway's Service.
                            properties:
                              annotations:
                                additionalProperties:
                                  type: string
                                description: Annotations of the Service.
                                type: object
                              externalTrafficPolicy:
                                description: "`Local` preserves the client's address. One of `Cluster`, `Local`."
                                enum:
                                - Cluster
                                - Local
                                type: string
                              ipFamilyPolicy:
                                description: >-
                                  Whether the Service has addresses of both IP families. One of `SingleStack`,
                                  `PreferDualStack`, `RequireDualStack`.
                                enum:
                                - SingleStack
                                - PreferDualStack
                                - RequireDualStack
                                type: string
                              loadBalancerClass:
                                description: The implementation of the load balancer.
                                type: string
                              loadBalancerSourceRanges:
                                description: The CIDRs from which the load balancer accepts clients.
                                items:
                                  type: string
                                maxItems: 256
                                type: array
                              nodePorts:
                                description: Fixed node ports. Kubernetes chooses those of other listeners.
                                items:
                                  properties:
                                    nodePort:
                                      description: Its port on every node.
                                      type: integer
                                    port:
                                      description: A listener's port.
                                      type: integer
                                  required:
                                  - nodePort
                                  - port
                                  type: object
                                maxItems: 256
                                type: array
                              type:
                                description: >-
                                  Type of the Service. Defaults to `LoadBalancer`. One of `ClusterIP`,
                                  `NodePort`, `LoadBalancer`.
                                enum:
                                - ClusterIP
                                - NodePort
                                - LoadBalancer
                                type: string
                            type: object
                          trustedProxies:
                            description: >-
                              CIDRs whose `Forwarded`, `X-Forwarded-*` and `x-request-id` headers are
                              believed.
                            items:
                              type: string
                            maxItems: 256
                            type: array
                          upgrades:
                            description: >-
                              Protocols besides WebSocket to which requests may upgrade, such as `SPDY` or
                              `DERP`.
                            items:
                              type: string
                            maxItems: 16
                            type: array
                          workers:
                            description: Worker threads of each pod.
                            maximum: 64.0
                            minimum: 1.0
                            type: integer
                        type: object
                    type: object
                  terminating:
                    description: Each runs the gateway of the TerminatingGateway with its name.
                    items:
                      description: An ingress or terminating gateway.
                      properties:
                        name:
                          description: The gateway's name in the mesh, which is also that of its config entry.
                          maxLength: 63
                          minLength: 1
                          pattern: ^[a-z]([-a-z0-9]*[a-z0-9])?$
                          type: string
                        parameters:
                          description: The gateway's pods and Service, with the fields of a GatewayParameters.
                          properties:
                            accessLog:
                              description: Logs requests and connections to standard output.
                              type: boolean
                            allowExternalName:
                              description: >-
                                Allows ExternalName Services as backends. They can name any namespace's
                                Service. Admin namespaces only.
                              type: boolean
                            daemonSet:
                              description: Runs one pod on each node, instead of `replicas`. Admin namespaces only.
                              type: boolean
                            drainDelay:
                              description: How long a terminating pod still accepts connections. Defaults to `10s`.
                              type: string
                            drainTimeout:
                              description: How long its connections may stay open after that. Defaults to `60s`.
                              type: string
                            idleTimeout:
                              description: How long an HTTP connection may have no request. Defaults to `75s`.
                              type: string
                            minTLSVersion:
                              description: Lowest TLS version of the listeners. Defaults to `1.2`. One of `1.2`, `1.3`.
                              enum:
                              - "1.2"
                              - "1.3"
                              type: string
                            podTemplate:
                              description: A strategic merge patch for the pods. Admin namespaces only.
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            proxyProtocol:
                              description: Requires a PROXY protocol header, version 1 or 2, on every connection.
                              type: boolean
                            proxyProtocolOptional:
                              description: With `proxyProtocol`, also accepts connections without the header.
                              type: boolean
                            replicas:
                              description: >-
                                Number of pods. Defaults to 2. It is left alone under a
                                HorizontalPodAutoscaler, or if `null`.
                              maximum: 1000.0
                              minimum: 0.0
                              nullable: true
                              type: integer
                            resources:
                              description: CPU and memory of each pod.
                              properties:
                                limits:
                                  additionalProperties:
                                    x-kubernetes-int-or-string: true
                                  description: Resource limits.
                                  type: object
                                requests:
                                  additionalProperties:
                                    x-kubernetes-int-or-string: true
                                  description: Resource requests.
                                  type: object
                              type: object
                            service:
                              description: The gateway's Service.
                              properties:
                                annotations:
                                  additionalProperties:
                                    type: string
                                  description: Annotations of the Service.
                                  type: object
                                externalTrafficPolicy:
                                  description: "`Local` preserves the client's address. One of `Cluster`, `Local`."
                                  enum:
                                  - Cluster
                                  - Local
                                  type: string
                                ipFamilyPolicy:
                                  description: >-
                                    Whether the Service has addresses of both IP families. One of `SingleStack`,
                                    `PreferDualStack`, `RequireDualStack`.
                                  enum:
                                  - SingleStack
                                  - PreferDualStack
                                  - RequireDualStack
                                  type: string
                                loadBalancerClass:
                                  description: The implementation of the load balancer.
                                  type: string
                                loadBalancerSourceRanges:
                                  description: The CIDRs from which the load balancer accepts clients.
                                  items:
                                    type: string
                                  maxItems: 256
                                  type: array
                                nodePorts:
                                  description: Fixed node ports. Kubernetes chooses those of other listeners.
                                  items:
                                    properties:
                                      nodePort:
                                        description: Its port on every node.
                                        type: integer
                                      port:
                                        description: A listener's port.
                                        type: integer
                                    required:
                                    - nodePort
                                    - port
                                    type: object
                                  maxItems: 256
                                  type: array
                                type:
                                  description: >-
                                    Type of the Service. Defaults to `LoadBalancer`. One of `ClusterIP`,
                                    `NodePort`, `LoadBalancer`.
                                  enum:
                                  - ClusterIP
                                  - NodePort
                                  - LoadBalancer
                                  type: string
                              type: object
                            trustedProxies:
                              description: >-
                                CIDRs whose `Forwarded`, `X-Forwarded-*` and `x-request-id` headers are
                                believed.
                              items:
                                type: string
                              maxItems: 256
                              type: array
                            upgrades:
                              description: >-
                                Protocols besides WebSocket to which requests may upgrade, such as `SPDY` or
                                `DERP`.
                              items:
                                type: string
                              maxItems: 16
                              type: array
                            workers:
                              description: Worker threads of each pod.
                              maximum: 64.0
                              minimum: 1.0
                              type: integer
                          type: object
                        serviceName:
                          description: >-
                            The name of the gateway's Kubernetes Service, such as the one that consul-k8s
                            gave it.
                          maxLength: 63
                          minLength: 1
                          nullable: true
                          pattern: ^[a-z]([-a-z0-9]*[a-z0-9])?$
                          type: string
                      required:
                      - name
                      type: object
                    maxItems: 32
                    type: array
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                type: object
              gossip:
                default:
                  rotation: 0
                description: Rotation of the key that encrypts gossip.
                properties:
                  rotateEvery:
                    description: Replaces the key whenever it is this old, such as `720h`.
                    maxLength: 16
                    nullable: true
                    pattern: ^([0-9]{1,6}[hms])+$
                    type: string
                    x-kubernetes-validations:
                    - message: spec.gossip.rotateEvery must be at least 1h
                      rule: duration(self) >= duration('1h')
                  rotation:
                    default: 0
                    description: Raising this number replaces the key, once.
                    format: int32
                    maximum: 2147483647
                    minimum: 0.0
                    type: integer
                type: object
              hibernate:
                default: false
                description: >-
                  Stops all servers and keeps everything else. Pods that need a sidecar are
                  rejected meanwhile.
                type: boolean
              holdPolicyAfterRestore:
                description: |-
                  Whether proxies retain their policy after a restore until the operator has synced it; by default they do. With
                  false, the snapshot's policy applies at once, which can allow calls that you have forbidden since the backup.
                nullable: true
                type: boolean
              image:
                description: |-
                  Container image of the servers and sidecars. Defaults to the operator's image, so an operator upgrade also
                  starts a rolling update of the servers. Set it to upgrade them separately.
                maxLength: 512
                minLength: 1
                nullable: true
                type: string
              imagePullPolicy:
                description: |-
                  Image pull policy of the servers and sidecars. If unset, Kubernetes uses `Always` for the tag `latest` and
                  `IfNotPresent` otherwise.
                enum:
                - Always
                - IfNotPresent
                - Never
                - null
                nullable: true
                type: string
              inject:
                default:
                  bindings: []
                  metrics: false
                  namespaces: []
                  redirect: InitContainer
                description: >-
                  Which pods may get a sidecar, and which service identities their
                  ServiceAccounts may use.
                properties:
                  bindings:
                    default: []
                    description: Additional service identities for individual ServiceAccounts.
                    items:
                      description: Grants service identities to one ServiceAccount.
                      properties:
                        namespace:
                          description: Namespace of the ServiceAccount.
                          maxLength: 63
                          minLength: 1
                          type: string
                        serviceAccount:
                          description: Name of the ServiceAccount. Cannot be `default`.
                          maxLength: 253
                          minLength: 1
                          type: string
                          x-kubernetes-validations:
                          - message: "the ServiceAccount 'default' cannot have an identity: pods share it; create a ServiceAccount per service"
                            rule: self != 'default'
                        services:
                          description: Services that pods with this ServiceAccount may register.
                          items:
                            maxLength: 63
                            minLength: 1
                            type: string
                          maxItems: 64
                          minItems: 1
                          type: array
                          x-kubernetes-list-type: set
                      required:
                      - namespace
                      - serviceAccount
                      - services
                      type: object
                    maxItems: 256
                    type: array
                    x-kubernetes-list-map-keys:
                    - namespace
                    - serviceAccount
                    x-kubernetes-list-type: map
                  metrics:
                    default: false
                    description: >-
                      Annotates injected pods for Prometheus, unless a pod's `enable-metrics`
                      annotation says otherwise.
                    type: boolean
                  namespaceSelector:
                    description: >-
                      Adds the namespaces with matching labels to `namespaces`. `{}` selects all. If
                      unset, `spec.membership` decides.
                    nullable: true
                    properties:
                      matchExpressions:
                        description: Requirements that a namespace must meet.
                        items:
                          description: A requirement on one label.
                          properties:
                            key:
                              description: The label.
                              type: string
                            operator:
                              description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                              pattern: ^(In|NotIn|Exists|DoesNotExist)$
                              type: string
                            values:
                              description: The values for `In` and `NotIn`.
                              items:
                                type: string
                              maxItems: 256
                              nullable: true
                              type: array
                          required:
                          - key
                          - operator
                          type: object
                        maxItems: 32
                        nullable: true
                        type: array
                      matchLabels:
                        additionalProperties:
                          type: string
                        description: Labels that a namespace must have.
                        nullable: true
                        type: object
                    type: object
                  namespaces:
                    default: []
                    description: >-
                      Namespaces in which each ServiceAccount may register the service of the same
                      name.
                    items:
                      maxLength: 63
                      minLength: 1
                      type: string
                    maxItems: 256
                    type: array
                    x-kubernetes-list-type: set
                  naming:
                    description: What a pod's service is named after.
                    enum:
                    - ServiceAccount
                    - Service
                    - Namespaced
                    nullable: true
                    type: string
                  redirect:
                    default: InitContainer
                    description: |-
                      What sets the redirection rules of transparent pods: an `InitContainer` with `NET_ADMIN`, or the `CNI` plugin,
                      which needs the chart's `cni.enabled`.
                    enum:
                    - InitContainer
                    - CNI
                    type: string
                  resources:
                    description: CPU and memory of each sidecar. A pod's annotations override single values.
                    nullable: true
                    properties:
                      limits:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: Resource limits of the container.
                        maxProperties: 16
                        type: object
                      requests:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: Resource requests of the container.
                        maxProperties: 16
                        type: object
                    type: object
                  transparent:
                    description: |-
                      Redirects the pods' TCP traffic through the sidecar, unless a pod's annotation or its namespace's label says
                      otherwise. Defaults to true under the profiles `Kubernetes` and `ConsulK8s`, else to false.
                    nullable: true
                    type: boolean
                type: object
              membership:
                default: Label
                description: |-
                  What an unset `inject.namespaceSelector` selects. With `Label`, the default of `lictor.dev/v1`, that is every
                  namespace with the label `lictor.dev/inject=enabled`. With `Listed`, the default of `v1alpha1`, it is none.
                enum:
                - Listed
                - Label
                type: string
                x-kubernetes-validations:
                - message: "spec.membership cannot change from Listed to Label: write membership: Listed, and to add the labelled namespaces, set spec.inject.namespaceSelector to {matchLabels: {lictor.dev/inject: enabled}}"
                  rule: self == oldSelf || self == 'Listed'
              meshIssuerRef:
                description: |-
                  The cert-manager issuer that signs the mesh CA. The CA's key stays in the servers. Removing this returns to a
                  generated root.
                nullable: true
                properties:
                  group:
                    description: >-
                      API group of an external issuer, such as `awspca.cert-manager.io`. By default
                      `cert-manager.io`.
                    maxLength: 253
                    nullable: true
                    pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                    type: string
                  kind:
                    description: "`Issuer`, the default, `ClusterIssuer`, or the kind of an external issuer."
                    maxLength: 63
                    nullable: true
                    pattern: ^[A-Z][A-Za-z0-9]*$
                    type: string
                  name:
                    description: Name of the issuer.
                    maxLength: 253
                    minLength: 1
                    type: string
                required:
                - name
                type: object
              monitoring:
                default:
                  enabled: false
                description: Scraping, alerts and a dashboard for Prometheus and Grafana.
                properties:
                  enabled:
                    default: false
                    description: |-
                      Creates a ServiceMonitor for the servers, a PodMonitor for the sidecars and a PrometheusRule with alerts, where
                      the Prometheus Operator's CRDs exist; the ConfigMap `NAME-dashboard` for Grafana; and the Secret
                      `NAME-metrics-token`, whose token reads the servers' metrics. Turning it off deletes them and revokes the token.
                    type: boolean
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Labels of the monitors, the rule and the dashboard, such as the one that your
                      Prometheus selects them by.
                    type: object
                type: object
              nodeAgents:
                description: A client agent on each node, for programs that call `HOST_IP:8500`.
                nullable: true
                properties:
                  enabled:
                    default: false
                    description: >-
                      Runs the DaemonSet `NAME-agent`, which serves the HTTP API on each node. The
                      namespace must allow host ports.
                    type: boolean
                  extraConfig:
                    description: |-
                      More agent configuration, as JSON or HCL, without secrets. `$(HOST_IP)`, `$(POD_IP)` and `$(POD_NAME)` stand for
                      those of each pod. It cannot set a key that the operator sets.
                    maxLength: 65536
                    nullable: true
                    type: string
                  http:
                    description: Serves plain HTTP on the node's port 8500. The default is `true`.
                    nullable: true
                    type: boolean
                  https:
                    description: >-
                      Serves HTTPS on the node's port 8501, with a certificate of the server CA for
                      the nodes' addresses.
                    type: boolean
                  podTemplate:
                    description: >-
                      A strategic merge patch for the pods, whose container is `agent`, such as
                      tolerations.
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  resources:
                    description: CPU and memory of each agent. By default it requests `10m` and `32Mi`.
                    nullable: true
                    properties:
                      limits:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: Resource limits of the container.
                        maxProperties: 16
                        type: object
                      requests:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: Resource requests of the container.
                        maxProperties: 16
                        type: object
                    type: object
                  useNodeAddress:
                    description: |-
                      Advertises the node's address instead of the pod's, which a service without an address then has too. The agent
                      gossips on the node's port 8301.
                    type: boolean
                  useNodeName:
                    description: Names each agent after its Kubernetes node, instead of its pod.
                    type: boolean
                type: object
              paused:
                default: false
                description: >-
                  Suspends reconciliation. The operator still updates the status and injects
                  sidecars.
                type: boolean
              postQuantum:
                description: |-
                  Whether servers, sidecars and gateways use the post-quantum key exchange X25519MLKEM768; by default they do. Turn
                  it off if a device on the network drops a ClientHello that spans two packets. Running sidecars retain their setting.
                nullable: true
                type: boolean
              profile:
                default: Kubernetes
                description: |-
                  Selects the defaults of `inject.transparent`, `inject.naming` and `config.trust`. `Kubernetes`, the default of
                  `lictor.dev/v1`, also takes protocols from Service ports, and lets a pod's token write only its own
                  registration. `ConsulK8s` adds the environment variables, labels and metadata that manifests written for
                  consul-k8s rely on. `Lictor`, the default of `v1alpha1`, leaves calls by Service name in plain text.
                enum:
                - Lictor
                - ConsulK8s
                - Kubernetes
                type: string
              recovery:
                description: Recovers a lost quorum from one server, and deletes the volumes of all others.
                nullable: true
                properties:
                  confirm:
                    description: >-
                      The value of `status.recovery.challenge`. Each challenge counts once, so an old
                      value has no effect.
                    maxLength: 64
                    minLength: 1
                    type: string
                  fromMember:
                    description: Pod name of the server whose data survives.
                    maxLength: 63
                    minLength: 1
                    type: string
                required:
                - confirm
                - fromMember
                type: object
              restoreFrom:
                description: |-
                  The snapshot that a new datacenter starts from. It is restored once, before the first `Ready` and the first
                  login. It can be set at creation or while `status.state.phase` is `Lost` or `Replaced`, and corrected or removed
                  until `status.restoredAt` is set.
                nullable: true
                properties:
                  sealKeySecretName:
                    description: |-
                      A Secret in this namespace with the old datacenter's seal key, which is copied to `NAME-seal-key`. Not needed
                      if that Secret itself was restored, or for a snapshot of Consul.
                    maxLength: 253
                    minLength: 1
                    nullable: true
                    type: string
                  source:
                    description: "The snapshot: either `backupName`, or `store` and `key`."
                    properties:
                      backupName:
                        description: A completed ConsulBackup in this namespace.
                        maxLength: 253
                        minLength: 1
                        nullable: true
                        type: string
                      key:
                        description: The file's name below the store's `path` or `prefix`.
                        maxLength: 512
                        minLength: 1
                        nullable: true
                        type: string
                      store:
                        description: Where the snapshot is stored.
                        nullable: true
                        properties:
                          pvc:
                            description: A directory on a PersistentVolumeClaim.
                            nullable: true
                            properties:
                              claimName:
                                description: A claim in this namespace.
                                maxLength: 253
                                minLength: 1
                                type: string
                              path:
                                description: A directory relative to the volume's root, created if missing.
                                maxLength: 512
                                nullable: true
                                type: string
                                x-kubernetes-validations:
                                - message: store.pvc.path must be relative to the volume's root and must not contain ..
                                  rule: "!self.startsWith('/') && !('/' + self + '/').contains('/../')"
                            required:
                            - claimName
                            type: object
                          s3:
                            description: A bucket of Amazon S3 or of a compatible server.
                            nullable: true
                            properties:
                              bucket:
                                description: An existing bucket.
                                maxLength: 255
                                minLength: 1
                                pattern: ^[-._A-Za-z0-9]+$
                                type: string
                              caSecretName:
                                description: A Secret whose `ca.crt` verifies the server. By default the public CAs do.
                                maxLength: 253
                                minLength: 1
                                nullable: true
                                type: string
                              credentialsSecretName:
                                description: >-
                                  A Secret with `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and optionally
                                  `AWS_SESSION_TOKEN`.
                                maxLength: 253
                                minLength: 1
                                nullable: true
                                type: string
                              endpoint:
                                description: The server's URL, by default `https://s3.REGION.amazonaws.com`.
                                maxLength: 512
                                nullable: true
                                pattern: ^https?://[^@?# ]+$
                                type: string
                              forcePathStyle:
                                default: false
                                description: >-
                                  Puts the bucket into the URL's path instead of its host name. Most self-hosted
                                  servers need this.
                                type: boolean
                              kmsKeyID:
                                description: The ID, ARN or alias of the KMS key for `serverSideEncryption`.
                                maxLength: 2048
                                nullable: true
                                pattern: ^[-_:/A-Za-z0-9]+$
                                type: string
                              prefix:
                                description: A directory within the bucket, such as `lictor/production`.
                                maxLength: 512
                                nullable: true
                                type: string
                              region:
                                description: The bucket's region, by default `us-east-1`.
                                maxLength: 63
                                nullable: true
                                pattern: ^[-_A-Za-z0-9]+$
                                type: string
                              serverSideEncryption:
                                description: |-
                                  The server-side encryption that each upload requests: `AES256`, `aws:kms` or `aws:kms:dsse`. By default the
                                  bucket's own applies.
                                maxLength: 12
                                nullable: true
                                pattern: ^(AES256|aws:kms|aws:kms:dsse)$
                                type: string
                              serviceAccountName:
                                description: |-
                                  A ServiceAccount that has an EKS Pod Identity association, or whose pods get `AWS_ROLE_ARN` and
                                  `AWS_WEB_IDENTITY_TOKEN_FILE`, as with IAM roles for service accounts.
                                maxLength: 253
                                minLength: 1
                                nullable: true
                                type: string
                            required:
                            - bucket
                            type: object
                            x-kubernetes-validations:
                            - message: store.s3 needs exactly one of credentialsSecretName and serviceAccountName
                              rule: has(self.credentialsSecretName) != has(self.serviceAccountName)
                            - message: "store.s3.kmsKeyID needs serverSideEncryption: aws:kms or aws:kms:dsse"
                              rule: "!has(self.kmsKeyID) || (has(self.serverSideEncryption) && self.serverSideEncryption.startsWith('aws:kms'))"
                        type: object
                        x-kubernetes-validations:
                        - message: store needs exactly one of pvc and s3
                          rule: has(self.pvc) != has(self.s3)
                    type: object
                    x-kubernetes-validations:
                    - message: a source needs either backupName, or store and key
                      rule: "has(self.backupName) ? !has(self.store) && !has(self.key) : has(self.store) && has(self.key)"
                required:
                - source
                type: object
              servers:
                default:
                  allowSingle: false
                  replicas: 3
                  resources: {}
                  storage:
                    size: 10Gi
                description: Replicas, storage and resources of the servers.
                properties:
                  allowSingle:
                    default: false
                    description: Allows scaling in to one server.
                    type: boolean
                  allowedCIDRs:
                    description: |-
                      Further networks from which the servers' NetworkPolicy admits RPC and gossip (ports 8300 to 8302), such as those
                      of agents or servers outside the cluster.
                    items:
                      maxLength: 49
                      minLength: 1
                      type: string
                    maxItems: 64
                    type: array
                    x-kubernetes-validations:
                    - message: >-
                        spec.servers.allowedCIDRs must list networks without host bits, such as
                        10.0.0.0/16
                      rule: self.all(block, isCIDR(block) && cidr(block) == cidr(block).masked())
                  extraConfig:
                    description: |-
                      More agent configuration, as JSON or HCL. It is stored in a ConfigMap, so it must not hold secrets. It cannot
                      set a key that the operator sets.
                    maxLength: 65536
                    nullable: true
                    type: string
                  podTemplate:
                    description: |-
                      A strategic merge patch for the server pods, whose container is `server`: scheduling, priority class, labels,
                      annotations, volumes, pull Secrets. It cannot change the operator's labels, ServiceAccount, image, arguments or
                      volumes.
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  replicas:
                    default: 3
                    description: |-
                      Number of servers (1, 3 or 5). Three tolerate one failure, and five tolerate two. Scaling in deletes the volumes
                      of the removed servers.
                    format: int32
                    maximum: 2147483647
                    minimum: -2147483648
                    type: integer
                    x-kubernetes-validations:
                    - message: "spec.servers.replicas must be 1, 3 or 5: an even number of servers adds no failure tolerance"
                      rule: self in [1, 3, 5]
                  resources:
                    default: {}
                    description: |-
                      CPU and memory of each server. A resource with neither a request nor a limit gets the request `100m` or
                      `128Mi`.
                    properties:
                      limits:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: Resource limits of the container.
                        maxProperties: 16
                        type: object
                      requests:
                        additionalProperties:
                          x-kubernetes-int-or-string: true
                        description: Resource requests of the container.
                        maxProperties: 16
                        type: object
                    type: object
                  storage:
                    default:
                      size: 10Gi
                    description: Persistent volume of each server.
                    properties:
                      size:
                        default: 10Gi
                        description: |-
                          Volume size. Can be increased if the StorageClass allows volume expansion. Volumes never shrink: after a
                          decrease they keep their size, and `StorageReady` says so.
                        maxLength: 32
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: spec.servers.storage.size must be a quantity such as 10Gi
                          rule: isQuantity(self)
                      storageClassName:
                        description: StorageClass of the volumes. Defaults to the cluster's default class. Immutable.
                        maxLength: 253
                        minLength: 1
                        nullable: true
                        type: string
                    type: object
                    x-kubernetes-validations:
                    - message: "spec.servers.storage.storageClassName is immutable: volumes cannot move between classes"
                      rule: >-
                        has(self.storageClassName) == has(oldSelf.storageClassName) &&
                        (!has(self.storageClassName) || self.storageClassName == oldSelf.storageClassName)
                type: object
                x-kubernetes-validations:
                - message: "scaling in to one server needs spec.servers.allowSingle: a single server tolerates no failure"
                  rule: >-
                    self.replicas != 1 || oldSelf.replicas == 1 || (has(self.allowSingle) &&
                    self.allowSingle)
              sourceAddress:
                default: Caller
                description: |-
                  The address from which the application of a new transparent pod sees its callers. With `Caller`, the default of
                  `lictor.dev/v1`, it is the calling pod's. With `Pod`, the default of `v1alpha1`, it is its own pod's.
                enum:
                - Pod
                - Caller
                type: string
              sync:
                description: "Catalog sync: Kubernetes Services in the catalog without a sidecar, and catalog services in Kubernetes."
                nullable: true
                properties:
                  toCatalog:
                    description: >-
                      Registers Kubernetes Services in the catalog. Removing the field deregisters
                      them.
                    nullable: true
                    properties:
                      byDefault:
                        default: true
                        description: Whether a Service without the annotation `service-sync` is synced.
                        type: boolean
                      clusterIP:
                        default: true
                        description: >-
                          Whether Services of type `ClusterIP` are synced. Their instances are pod
                          addresses.
                        type: boolean
                      loadBalancerEndpoints:
                        default: false
                        description: >-
                          Registers the endpoints of a `LoadBalancer` Service instead of its ingress
                          addresses.
                        type: boolean
                      namespaceSelector:
                        description: >-
                          The namespaces whose Services are synced. Defaults to all but `kube-system` and
                          `kube-public`.
                        nullable: true
                        properties:
                          matchExpressions:
                            description: Requirements that a namespace must meet.
                            items:
                              description: A requirement on one label.
                              properties:
                                key:
                                  description: The label.
                                  type: string
                                operator:
                                  description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                                  pattern: ^(In|NotIn|Exists|DoesNotExist)$
                                  type: string
                                values:
                                  description: The values for `In` and `NotIn`.
                                  items:
                                    type: string
                                  maxItems: 256
                                  nullable: true
                                  type: array
                              required:
                              - key
                              - operator
                              type: object
                            maxItems: 32
                            nullable: true
                            type: array
                          matchLabels:
                            additionalProperties:
                              type: string
                            description: Labels that a namespace must have.
                            nullable: true
                            type: object
                        type: object
                      namespaceSuffix:
                        default: true
                        description: Appends `-NAMESPACE` to each service name.
                        type: boolean
                      nodeName:
                        default: k8s-sync
                        description: The catalog node that holds the instances. It must not be an agent's.
                        maxLength: 63
                        minLength: 1
                        pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                        type: string
                      nodePortAddress:
                        default: ExternalFirst
                        description: Which address of a node is registered for a `NodePort` Service.
                        enum:
                        - ExternalFirst
                        - ExternalOnly
                        - InternalOnly
                        type: string
                      prefix:
                        description: Prefix of each service name.
                        maxLength: 63
                        pattern: ^[-a-zA-Z0-9_]*$
                        type: string
                      tag:
                        default: k8s
                        description: Tag of each instance. `toKubernetes` leaves out services with this tag.
                        maxLength: 63
                        minLength: 1
                        type: string
                    type: object
                  toKubernetes:
                    description: >-
                      Creates a Kubernetes Service for each catalog service. Removing the field
                      deletes them.
                    nullable: true
                    properties:
                      namespace:
                        description: Namespace of the Services. It must exist. Defaults to the datacenter's.
                        maxLength: 63
                        minLength: 1
                        nullable: true
                        pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                        type: string
                      prefix:
                        description: Prefix of each Service's name.
                        maxLength: 62
                        pattern: ^([a-z][-a-z0-9]*)?$
                        type: string
                      type:
                        default: ExternalName
                        description: |-
                          `ExternalName` points to `NAME.service.consul`, which the cluster's DNS must resolve. `ClusterIP` has
                          EndpointSlices of the passing instances.
                        enum:
                        - ExternalName
                        - ClusterIP
                        type: string
                    type: object
                type: object
              tls:
                default:
                  rotation: 0
                description: The server CA and the servers' certificate.
                properties:
                  caSecretName:
                    description: |-
                      A Secret in this namespace with your own CA, in `tls.crt` and `tls.key`. A change of its content starts a
                      rotation. Use the CA for nothing else: anyone with a certificate from it can act as a server.
                    maxLength: 253
                    minLength: 1
                    nullable: true
                    type: string
                  extraNames:
                    description: Further DNS names or IP addresses in the servers' certificate.
                    items:
                      maxLength: 253
                      minLength: 1
                      pattern: ^((\*\.)?[-a-z0-9]{1,63}(\.[-a-z0-9]{1,63})*|[0-9a-f:]+)$
                      type: string
                    maxItems: 32
                    type: array
                    x-kubernetes-list-type: set
                  issuerRef:
                    description: >-
                      A cert-manager issuer of the servers' certificate. It must fill `ca.crt`, and
                      nothing else may use it.
                    nullable: true
                    properties:
                      group:
                        description: >-
                          API group of an external issuer, such as `awspca.cert-manager.io`. By default
                          `cert-manager.io`.
                        maxLength: 253
                        nullable: true
                        pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                        type: string
                      kind:
                        description: "`Issuer`, the default, `ClusterIssuer`, or the kind of an external issuer."
                        maxLength: 63
                        nullable: true
                        pattern: ^[A-Z][A-Za-z0-9]*$
                        type: string
                      name:
                        description: Name of the issuer.
                        maxLength: 253
                        minLength: 1
                        type: string
                    required:
                    - name
                    type: object
                  lifetime:
                    description: >-
                      Lifetime of the servers' certificate, by default `8760h`. It is renewed after
                      60 %, without a restart.
                    maxLength: 16
                    nullable: true
                    pattern: ^([0-9]{1,6}[hms])+$
                    type: string
                    x-kubernetes-validations:
                    - message: spec.tls.lifetime must be from 1h to 43800h
                      rule: duration(self) >= duration('1h') && duration(self) <= duration('43800h')
                  rotation:
                    default: 0
                    description: Raising this number replaces the CA that the operator generated, once.
                    format: int32
                    maximum: 2147483647
                    minimum: 0.0
                    type: integer
                type: object
                x-kubernetes-validations:
                - message: spec.tls.caSecretName and spec.tls.issuerRef exclude each other
                  rule: "!has(self.caSecretName) || !has(self.issuerRef)"
              updatePolicy:
                default: Automatic
                description: |-
                  When a rolling update of the servers starts. `OnApproval` waits until the annotation `lictor.dev/approve`
                  equals `status.pendingRevision`.
                enum:
                - Automatic
                - OnApproval
                type: string
            type: object
          status:
            default:
              observedGeneration: -1
            description: Most recently observed state of the datacenter.
            nullable: true
            properties:
              bootstrapped:
                default: false
                description: |-
                  True once the first leader has been elected, and never reset. From then on the servers start empty, and
                  the operator replaces a missing server CA or bootstrap token, only after a confirmation.
                type: boolean
              clusterID:
                description: The UID of this resource. A ConsulRestore repeats it in `spec.confirm`.
                nullable: true
                type: string
              conditions:
                description: |-
                  Conditions of the types `Ready`, `Reconciling`, `Stalled`, `QuorumHealthy`, `LeaderElected`, `StorageReady`,
                  `ScaleOperationComplete`, `RolloutComplete`, `TLSReady`, `GossipConverged`, `BackupHealthy`,
                  `MonitoringReady`, `NodeAgentsReady`, `MeshIssuerReady`, `Federated`, `NamespacesAssigned`,
                  `ServiceCallsEncrypted`, `Hibernated` and `Paused`.
                items:
                  description: >-
                    Condition contains details for one aspect of the current state of this API
                    Resource.
                  properties:
                    lastTransitionTime:
                      description: >-
                        lastTransitionTime is the last time the condition transitioned from one status
                        to another. This should be when the underlying condition changed.  If that is not
                        known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: >-
                        message is a human readable message indicating details about the transition.
                        This may be an empty string.
                      type: string
                    observedGeneration:
                      description: >-
                        observedGeneration represents the .metadata.generation that the condition was
                        set based upon. For instance, if .metadata.generation is currently 12, but the
                        .status.conditions[x].observedGeneration is 9, the condition is out of date with
                        respect to the current state of the instance.
                      format: int64
                      type: integer
                    reason:
                      description: >-
                        reason contains a programmatic identifier indicating the reason for the
                        condition's last transition. Producers of specific condition types may define expected
                        values and meanings for this field, and whether the values are considered a
                        guaranteed API. The value should be a CamelCase string. This field may not be empty.
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              dnsAddress:
                description: Cluster IP of the Service `NAME-dns`, if `spec.dns.enabled` is set.
                nullable: true
                type: string
              federation:
                description: The other datacenters of the federation.
                items:
                  description: Status of another datacenter of the federation.
                  properties:
                    datacenter:
                      description: Its name.
                      type: string
                    reachable:
                      description: Whether it responds to a request that this datacenter's servers forward.
                      type: boolean
                  required:
                  - datacenter
                  - reachable
                  type: object
                maxItems: 64
                type: array
                x-kubernetes-list-map-keys:
                - datacenter
                x-kubernetes-list-type: map
              gossip:
                description: State of the gossip key, once a rotation has been requested.
                nullable: true
                properties:
                  phase:
                    description: Phase of the rotation.
                    enum:
                    - Stable
                    - Install
                    - Use
                    - Remove
                    type: string
                  rotatedAt:
                    description: When the last rotation ended.
                    nullable: true
                    type: string
                required:
                - phase
                type: object
              lastBackup:
                description: The newest completed ConsulBackup.
                nullable: true
                properties:
                  completedAt:
                    description: When it completed.
                    format: date-time
                    type: string
                  name:
                    description: Name of the ConsulBackup.
                    type: string
                required:
                - completedAt
                - name
                type: object
              leader:
                description: Pod name of the raft leader.
                nullable: true
                type: string
              members:
                description: Status of each server.
                items:
                  description: Status of one server.
                  properties:
                    address:
                      description: Address at which the other servers reach this one.
                      type: string
                    healthy:
                      description: Whether the server responds to the operator and knows the leader.
                      type: boolean
                    leader:
                      description: Whether the server is the raft leader.
                      type: boolean
                    name:
                      description: Pod name, which is also the server's node name.
                      type: string
                    version:
                      description: The version of Lictor that the server last reported.
                      nullable: true
                      type: string
                    voter:
                      description: Whether the server is a raft voter.
                      type: boolean
                    zone:
                      description: >-
                        The label `topology.kubernetes.io/zone` of the node on which the server last
                        ran.
                      nullable: true
                      type: string
                  required:
                  - address
                  - healthy
                  - leader
                  - name
                  - voter
                  type: object
                maxItems: 16
                type: array
                x-kubernetes-list-map-keys:
                - name
                x-kubernetes-list-type: map
              observedGeneration:
                description: The `metadata.generation` that this status describes.
                format: int64
                nullable: true
                type: integer
              pendingRevision:
                description: The revision of the pod template that some servers do not run yet.
                nullable: true
                type: string
              quorum:
                description: Health of the raft quorum.
                nullable: true
                properties:
                  healthy:
                    description: Number of voters that respond and know the leader.
                    format: int32
                    maximum: 2147483647
                    minimum: -2147483648
                    type: integer
                  needed:
                    description: Number of voters that a quorum requires.
                    format: int32
                    maximum: 2147483647
                    minimum: -2147483648
                    type: integer
                  summary:
                    description: Healthy and total voters for `kubectl get`, such as `3/3`.
                    type: string
                  voters:
                    description: Number of voting servers.
                    format: int32
                    maximum: 2147483647
                    minimum: -2147483648
                    type: integer
                required:
                - healthy
                - needed
                - summary
                - voters
                type: object
              readyReplicas:
                default: 0
                description: >-
                  Number of ready server pods. A ready server knows the leader and has applied
                  its raft log.
                format: int32
                maximum: 2147483647
                minimum: -2147483648
                type: integer
              recovery:
                description: State of quorum recovery.
                nullable: true
                properties:
                  challenge:
                    description: >-
                      A random value while the quorum is lost. Copy it to `spec.recovery.confirm` to
                      start a recovery.
                    nullable: true
                    type: string
                  fromMember:
                    description: The server that the current or last recovery kept.
                    nullable: true
                    type: string
                  lastFailure:
                    description: Why the last attempt was refused or failed.
                    nullable: true
                    type: string
                  phase:
                    description: Phase of a recovery.
                    enum:
                    - Stopping
                    - Recovering
                    - Rebuilding
                    nullable: true
                    type: string
                  recoveredAt:
                    description: When the last recovery ended.
                    nullable: true
                    type: string
                type: object
              replicas:
                default: 0
                description: Number of server pods.
                format: int32
                maximum: 2147483647
                minimum: -2147483648
                type: integer
              restoredAt:
                description: When the snapshot of `spec.restoreFrom` was restored.
                nullable: true
                type: string
              selector:
                description: Label selector of the server pods, for the scale subresource.
                nullable: true
                type: string
              serverCa:
                description: |-
                  PEM certificate of the server CA. Clients use it to verify the servers' TLS certificates. During a
                  rotation it holds both CAs.
                nullable: true
                type: string
              state:
                description: The identity of the stored state, and whether the servers hold it.
                nullable: true
                properties:
                  id:
                    description: |-
                      The identity of the state, derived from the mesh's trust domain. An empty start changes it, and a restore
                      brings back that of the backup.
                    nullable: true
                    type: string
                  phase:
                    description: |-
                      `Present`; `Lost` if every server has an empty volume; `Replaced` if the servers hold another state;
                      `Restoring` until `spec.restoreFrom` is restored.
                    enum:
                    - Present
                    - Lost
                    - Replaced
                    - Restoring
                    type: string
                  restoredFrom:
                    description: >-
                      A digest of the `spec.restoreFrom` that has been restored, and so is not
                      restored again.
                    nullable: true
                    type: string
                required:
                - phase
                type: object
              sync:
                description: State of catalog sync.
                nullable: true
                properties:
                  toCatalog:
                    description: State of the sync to the catalog, until its instances are deregistered.
                    nullable: true
                    properties:
                      error:
                        description: Why the sync is not running. What it has written stays in place.
                        nullable: true
                        type: string
                      nodeName:
                        description: The catalog node that holds the instances. Only in `toCatalog`.
                        nullable: true
                        type: string
                      problems:
                        description: >-
                          The first 20 services that are skipped or synced in part, with the causes. Each
                          is also an Event.
                        items:
                          type: string
                        maxItems: 20
                        type: array
                      services:
                        default: 0
                        description: Number of synced Kubernetes Services.
                        format: int32
                        maximum: 2147483647
                        minimum: -2147483648
                        type: integer
                      skipped:
                        default: 0
                        description: Number of services that should be synced and cannot be.
                        format: int32
                        maximum: 2147483647
                        minimum: -2147483648
                        type: integer
                    type: object
                  toKubernetes:
                    description: State of the sync to Kubernetes.
                    nullable: true
                    properties:
                      error:
                        description: Why the sync is not running. What it has written stays in place.
                        nullable: true
                        type: string
                      nodeName:
                        description: The catalog node that holds the instances. Only in `toCatalog`.
                        nullable: true
                        type: string
                      problems:
                        description: >-
                          The first 20 services that are skipped or synced in part, with the causes. Each
                          is also an Event.
                        items:
                          type: string
                        maxItems: 20
                        type: array
                      services:
                        default: 0
                        description: Number of synced Kubernetes Services.
                        format: int32
                        maximum: 2147483647
                        minimum: -2147483648
                        type: integer
                      skipped:
                        default: 0
                        description: Number of services that should be synced and cannot be.
                        format: int32
                        maximum: 2147483647
                        minimum: -2147483648
                        type: integer
                    type: object
                type: object
              tls:
                description: State of the server CA.
                nullable: true
                properties:
                  caNotAfter:
                    description: >-
                      Expiry of the CA that signs the servers' certificate, or of the old CA if that
                      is earlier and still needed.
                    type: string
                  phase:
                    description: Phase of the rotation.
                    enum:
                    - Stable
                    - TrustBoth
                    - IssueNew
                    - DropOld
                    type: string
                  stalePods:
                    default: 0
                    description: >-
                      Number of injected pods that trust only the old CA. A rotation ends when they
                      have been restarted.
                    format: int32
                    maximum: 2147483647
                    minimum: -2147483648
                    type: integer
                required:
                - caNotAfter
                - phase
                type: object
            type: object
        required:
        - spec
        title: ConsulDatacenter
        type: object
        x-kubernetes-validations:
        - message: "spec.restoreFrom can only be set at creation, or when the state is lost: create a ConsulRestore for a running datacenter"
          rule: "!has(self.spec.restoreFrom) || (has(oldSelf.spec.restoreFrom) && (self.spec.restoreFrom == oldSelf.spec.restoreFrom || !has(oldSelf.status) || !has(oldSelf.status.restoredAt))) || (has(oldSelf.status) && has(oldSelf.status.state) && oldSelf.status.state.phase in ['Lost', 'Replaced'])"
        - message: "a secondary has its primary's gossip key and ACLs: set spec.gossip and spec.acl.anonymousRead there"
          rule: "!has(self.spec.federation.primary) || (self.spec.gossip.rotation == 0 && !has(self.spec.gossip.rotateEvery) && !self.spec.acl.anonymousRead)"
        - message: "spec.federation names this datacenter itself: give each datacenter its own spec.datacenter"
          rule: >-
            (!has(self.spec.federation.primary) || self.spec.federation.primary.datacenter
            != self.spec.datacenter) && (!has(self.spec.federation.secondaries) ||
            self.spec.federation.secondaries.all(it, it.datacenter != self.spec.datacenter))
        - message: "a primary signs for its secondaries with the key of its CA: use spec.tls.caSecretName, not issuerRef"
          rule: "!has(self.spec.federation.secondaries) || !has(self.spec.tls.issuerRef)"
        - message: "spec.gateways.mesh.federation replaces the servers' load balancers: remove spec.federation.advertise"
          rule: >-
            self.spec.federation.advertise != 'LoadBalancer' || !has(self.spec.gateways) ||
            !has(self.spec.gateways.mesh) || !has(self.spec.gateways.mesh.federation) ||
            !self.spec.gateways.mesh.federation
        - message: "the primary signs the mesh CA of a secondary: set spec.meshIssuerRef there"
          rule: "!has(self.spec.federation.primary) || !has(self.spec.meshIssuerRef)"
        - message: "metadata.name must have at most 40 characters: pod names and DNS records are derived from it"
          rule: self.metadata.name.size() <= 40
        - message: "metadata.name must be lowercase letters, digits and dashes, and begin with a letter: it becomes a DNS label"
          rule: self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')
    served: true
    storage: false
    subresources:
      scale:
        labelSelectorPath: .status.selector
        specReplicasPath: .spec.servers.replicas
        statusReplicasPath: .status.replicas
      status: {}
