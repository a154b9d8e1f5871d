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
  name: gatewaypolicies.consul.hashicorp.com
spec:
  group: consul.hashicorp.com
  names:
    categories:
    - lictor
    kind: GatewayPolicy
    listKind: GatewayPolicyList
    plural: gatewaypolicies
    singular: gatewaypolicy
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.conditions[?(@.status=="False")].reason
      name: Reason
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A JWT requirement for the routes of a Gateway or listener.
        properties:
          spec:
            properties:
              default:
                description: Applies to every rule, unless a RouteAuthFilter names the same provider.
                properties:
                  jwt:
                    description: Requires a JWT.
                    properties:
                      providers:
                        description: One must accept the token.
                        items:
                          properties:
                            name:
                              description: The name of a JWTProvider.
                              type: string
                            verifyClaims:
                              description: Required claims.
                              items:
                                properties:
                                  path:
                                    description: The keys that lead to the claim.
                                    items:
                                      type: string
                                    type: array
                                  value:
                                    description: The claim's value, or one of its elements.
                                    type: string
                                required:
                                - path
                                - value
                                type: object
                              type: array
                          required:
                          - name
                          type: object
                        type: array
                    required:
                    - providers
                    type: object
                type: object
              override:
                description: >-
                  Applies to every rule, and replaces what a RouteAuthFilter sets for the same
                  provider.
                properties:
                  jwt:
                    description: Requires a JWT.
                    properties:
                      providers:
                        description: One must accept the token.
                        items:
                          properties:
                            name:
                              description: The name of a JWTProvider.
                              type: string
                            verifyClaims:
                              description: Required claims.
                              items:
                                properties:
                                  path:
                                    description: The keys that lead to the claim.
                                    items:
                                      type: string
                                    type: array
                                  value:
                                    description: The claim's value, or one of its elements.
                                    type: string
                                required:
                                - path
                                - value
                                type: object
                              type: array
                          required:
                          - name
                          type: object
                        type: array
                    required:
                    - providers
                    type: object
                type: object
              targetRef:
                description: The Gateway.
                properties:
                  group:
                    description: The API group of Gateway, with or without a version.
                    type: string
                  kind:
                    description: "`Gateway`."
                    type: string
                  name:
                    description: The Gateway's name.
                    type: string
                  namespace:
                    description: Must be the policy's namespace.
                    type: string
                  sectionName:
                    description: Limits the policy to the listener with this name.
                    type: string
                required:
                - kind
                - name
                type: object
            required:
            - targetRef
            type: object
          status:
            properties:
              conditions:
                description: "`Accepted`: the resource is valid and applies."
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
            type: object
        type: object
    served: true
    storage: true
    subresources:
      status: {}
