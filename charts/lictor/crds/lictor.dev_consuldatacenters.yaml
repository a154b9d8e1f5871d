# Generated from the types of crate lictor-crds by `cargo run -p lictor-crds --example write`. Do not edit.
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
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
                      The decision for a mesh connection that matches no intention. A sidecar reads it when it starts, so restart
                      the meshed workloads after a change.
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
                    minimum: 0.0
                    type: integer
                type: object
              hibernate:
                default: false
                description: >-
                  Stops all servers and keeps everything else. Pods that need a sidecar are
                  rejected meanwhile.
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
                    description: Adds the namespaces with matching labels to `namespaces`. `{}` selects all.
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
                      otherwise. Defaults to true under the profile `ConsulK8s`, else to false.
                    nullable: true
                    type: boolean
                type: object
              paused:
                default: false
                description: >-
                  Suspends reconciliation. The operator still updates the status and injects
                  sidecars.
                type: boolean
              profile:
                default: Lictor
                description: |-
                  Selects the defaults of `inject.transparent`, `inject.naming` and `config.trust`. `ConsulK8s` also adds the
                  environment variables, labels and metadata that manifests written for consul-k8s rely on.
                enum:
                - Lictor
                - ConsulK8s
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
                        description: >-
                          Volume size. Can be increased if the StorageClass allows volume expansion.
                          Cannot be decreased.
                        maxLength: 32
                        minLength: 1
                        type: string
                        x-kubernetes-validations:
                        - message: spec.servers.storage.size must be a quantity such as 10Gi
                          rule: isQuantity(self)
                        - message: "spec.servers.storage.size cannot be decreased: volumes cannot shrink"
                          rule: "!isQuantity(self) || !isQuantity(oldSelf) || quantity(self).compareTo(quantity(oldSelf)) >= 0"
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
                      kind:
                        description: "`Issuer`, the default, or `ClusterIssuer`."
                        nullable: true
                        pattern: ^(Issuer|ClusterIssuer)$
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
            description: Most recently observed state of the datacenter.
            nullable: true
            properties:
              bootstrapped:
                default: false
                description: |-
                  True once the first leader has been elected, and never reset. From then on the operator does not regenerate
                  a missing seal key, server CA or bootstrap token.
                type: boolean
              conditions:
                description: |-
                  Conditions of the types `Ready`, `Reconciling`, `Stalled`, `QuorumHealthy`, `LeaderElected`, `StorageReady`,
                  `ScaleOperationComplete`, `RolloutComplete`, `TLSReady`, `GossipConverged`, `Hibernated` and `Paused`.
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
                maxItems: 16
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              dnsAddress:
                description: Cluster IP of the Service `NAME-dns`, if `spec.dns.enabled` is set.
                nullable: true
                type: string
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
                    voter:
                      description: Whether the server is a raft voter.
                      type: boolean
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
                    type: integer
                  needed:
                    description: Number of voters that a quorum requires.
                    format: int32
                    type: integer
                  summary:
                    description: Healthy and total voters for `kubectl get`, such as `3/3`.
                    type: string
                  voters:
                    description: Number of voting servers.
                    format: int32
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
                type: integer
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
              tls:
                description: State of the server CA.
                nullable: true
                properties:
                  caNotAfter:
                    description: Expiry of the CA that signs the servers' certificate.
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
