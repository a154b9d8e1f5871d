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
  name: egresspolicies.lictor.dev
spec:
  group: lictor.dev
  names:
    categories:
    - lictor
    kind: EgressPolicy
    listKind: EgressPolicyList
    plural: egresspolicies
    singular: egresspolicy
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
        description: Which hosts outside the cluster some services may call.
        properties:
          spec:
            properties:
              allow:
                description: >-
                  What the pods may call outside the cluster. Without a rule they may call
                  nothing there.
                items:
                  properties:
                    domainNames:
                      description: Host names. `*.example.com` matches one or more labels before `example.com`.
                      items:
                        maxLength: 256
                        type: string
                        x-kubernetes-validations:
                        - message: >-
                            write api.example.com or *.example.com, without a scheme, a port or a path;
                            list addresses under networks, where 0.0.0.0/0 and ::/0 allow every host
                          rule: self.matches(r'^(\*\.)?([\w-]+\.)+\pL[\w-]*\.?$')
                      maxItems: 100
                      type: array
                    networks:
                      description: CIDR blocks, such as `192.0.2.0/24`.
                      items:
                        maxLength: 256
                        type: string
                        x-kubernetes-validations:
                        - message: write 192.0.2.0/24, 192.0.2.1/32 or 2001:db8::/32
                          rule: self.matches(r'^[0-9a-fA-F:.]+/[0-9]{1,3}$')
                      maxItems: 100
                      type: array
                    ports:
                      description: TCP ports; by default all.
                      items:
                        maximum: 65535
                        minimum: 1
                        type: integer
                      maxItems: 100
                      type: array
                  type: object
                  x-kubernetes-validations:
                  - message: "has no destination: add domainNames or networks"
                    rule: >-
                      has(self.domainNames) && size(self.domainNames) > 0 || has(self.networks) &&
                      size(self.networks) > 0
                maxItems: 100
                type: array
              mode:
                description: >-
                  With `Audit`, connections are only counted. The default is `Enforce`. One of
                  `Enforce`, `Audit`.
                enum:
                - Enforce
                - Audit
                type: string
              services:
                description: >-
                  The services whose pods it selects; by default all of this namespace. An admin
                  namespace may also list `NAME.NAMESPACE`, `*.NAMESPACE`, or `*` for all
                  namespaces.
                items:
                  maxLength: 256
                  type: string
                  x-kubernetes-validations:
                  - message: write orders, orders.shop, *.shop or *
                    rule: self.matches(r'^([*]|[\w-]+)([.][\w-]+)?$')
                maxItems: 100
                type: array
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
        required:
        - spec
        type: object
    served: true
    storage: true
    subresources:
      status: {}
