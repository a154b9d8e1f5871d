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
    lictor.dev/crd-revision: "1"
  name: gatewayparameters.lictor.dev
spec:
  group: lictor.dev
  names:
    categories:
    - lictor
    kind: GatewayParameters
    listKind: GatewayParametersList
    plural: gatewayparameters
    singular: gatewayparameters
  scope: Namespaced
  versions:
  - name: v1alpha1
    schema:
      openAPIV3Schema:
        description: The pods, Service and settings of the Gateways whose `parametersRef` names it.
        properties:
          spec:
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
                maximum: 1000
                minimum: 0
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
                      - port
                      - nodePort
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
                maximum: 64
                minimum: 1
                type: integer
            type: object
        type: object
    served: true
    storage: true
