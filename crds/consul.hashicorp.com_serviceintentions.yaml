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
    lictor.dev/crd-revision: "2"
  name: serviceintentions.consul.hashicorp.com
spec:
  group: consul.hashicorp.com
  names:
    categories:
    - lictor
    kind: ServiceIntentions
    listKind: ServiceIntentionsList
    plural: serviceintentions
    shortNames:
    - service-intentions
    singular: serviceintentions
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.conditions[?(@.type=="Synced")].status
      name: Synced
      type: string
    - jsonPath: .status.conditions[?(@.type=="Enforced")].status
      name: Enforced
      type: string
    - jsonPath: .status.conditions[?(@.status=="False")].reason
      name: Reason
      type: string
    - jsonPath: .status.lastSyncedTime
      name: Last Synced
      type: date
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - jsonPath: .status.conditions[?(@.status=="False")].message
      name: Message
      priority: 1
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Which services may call one destination service.
        properties:
          spec:
            properties:
              destination:
                description: The service that is called.
                properties:
                  name:
                    description: >-
                      The service, or `*` for all, which `Namespaced` naming limits to one namespace.
                      Immutable.
                    type: string
                    x-kubernetes-validations:
                    - message: "the destination is immutable: create another ServiceIntentions"
                      rule: self == oldSelf
                  namespace:
                    description: "Under `inject.naming: Namespaced`, the service's Kubernetes namespace, or `service.consul` for a name without one. Under any other naming, only `default` and `*` are accepted."
                    type: string
                required:
                - name
                type: object
              jwt:
                description: >-
                  Requires a JWT of every allowed request. It needs one destination with an HTTP
                  protocol.
                properties:
                  providers:
                    description: Accepted issuers.
                    items:
                      properties:
                        name:
                          description: Name of a JWTProvider.
                          type: string
                        verifyClaims:
                          description: Claims that the JWT must have.
                          items:
                            properties:
                              path:
                                description: Path of the claim.
                                items:
                                  type: string
                                type: array
                              value:
                                description: Its required value.
                                type: string
                            type: object
                          type: array
                      type: object
                    type: array
                type: object
              sources:
                description: >-
                  The callers. An exact name takes precedence over `*`. Required unless the
                  annotation `lictor.dev/intentions` is set.
                items:
                  properties:
                    action:
                      description: Decides on every connection. Excludes `permissions`. One of `allow`, `deny`.
                      type: string
                    description:
                      description: A note for people.
                      type: string
                    name:
                      description: >-
                        The calling service, or `*` for all, which `Namespaced` naming limits to one
                        namespace.
                      type: string
                    namespace:
                      description: "Under `inject.naming: Namespaced`, the service's Kubernetes namespace, or `service.consul` for a name without one. Under any other naming, only `default` and `*` are accepted."
                      type: string
                    partition:
                      description: Consul Enterprise partition. Only `default` and `*` are accepted.
                      type: string
                    peer:
                      description: >-
                        Cluster peer of the caller. The source is left out unless the datacenter has
                        `gateways.mesh`.
                      type: string
                    permissions:
                      description: Decides on each HTTP request. The first match wins.
                      items:
                        properties:
                          action:
                            description: Decides on the matching requests. One of `allow`, `deny`.
                            type: string
                          http:
                            description: Conditions that must all match.
                            properties:
                              header:
                                description: Conditions on headers.
                                items:
                                  properties:
                                    contains:
                                      description: Matches values that contain this string.
                                      type: string
                                    exact:
                                      description: Matches this value.
                                      type: string
                                    ignoreCase:
                                      description: Compares the value case-insensitively.
                                      type: boolean
                                    invert:
                                      description: Inverts the match.
                                      type: boolean
                                    name:
                                      description: Name of the header.
                                      type: string
                                    prefix:
                                      description: Matches values that start with this string.
                                      type: string
                                    present:
                                      description: Matches any value.
                                      type: boolean
                                    regex:
                                      description: Matches values that this RE2 expression matches entirely.
                                      type: string
                                    suffix:
                                      description: Matches values that end with this string.
                                      type: string
                                  required:
                                  - name
                                  type: object
                                type: array
                              methods:
                                description: Matches any of these HTTP methods.
                                items:
                                  type: string
                                type: array
                              pathExact:
                                description: Matches this path.
                                type: string
                              pathPrefix:
                                description: Matches paths that start with this string.
                                type: string
                              pathRegex:
                                description: Matches paths that this RE2 expression matches entirely.
                                type: string
                            type: object
                          jwt:
                            description: Requires a JWT of the matching requests.
                            properties:
                              providers:
                                description: Accepted issuers.
                                items:
                                  properties:
                                    name:
                                      description: Name of a JWTProvider.
                                      type: string
                                    verifyClaims:
                                      description: Claims that the JWT must have.
                                      items:
                                        properties:
                                          path:
                                            description: Path of the claim.
                                            items:
                                              type: string
                                            type: array
                                          value:
                                            description: Its required value.
                                            type: string
                                        type: object
                                      type: array
                                  type: object
                                type: array
                            type: object
                        required:
                        - action
                        type: object
                      type: array
                    ports:
                      description: >-
                        Confines the allow or the permissions to these ports, and denies all others.
                        Each is the number of a pod's port, or the name of a container's or a Service's
                        port.
                      items:
                        x-kubernetes-int-or-string: true
                      type: array
                    samenessGroup:
                      description: Sameness group of the caller. Not implemented, so the source is left out.
                      type: string
                  required:
                  - name
                  type: object
                type: array
            required:
            - destination
            type: object
          status:
            default:
              observedGeneration: -1
            properties:
              conditions:
                description: "`Synced`: the servers have this spec. `Enforced`: the sidecars act on all of it."
                items:
                  properties:
                    lastTransitionTime:
                      format: date-time
                      type: string
                    message:
                      type: string
                    observedGeneration:
                      type: integer
                    reason:
                      type: string
                    status:
                      type: string
                    type:
                      type: string
                  required:
                  - type
                  - status
                  type: object
                type: array
              lastSyncedTime:
                description: When a change last synced.
                format: date-time
                type: string
              observedGeneration:
                description: The generation that this status describes.
                type: integer
            type: object
        type: object
    served: true
    storage: true
    subresources:
      status: {}
