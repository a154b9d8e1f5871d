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
  name: routeauthfilters.consul.hashicorp.com
spec:
  group: consul.hashicorp.com
  names:
    categories:
    - lictor
    kind: RouteAuthFilter
    listKind: RouteAuthFilterList
    plural: routeauthfilters
    singular: routeauthfilter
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
        description: A JWT requirement for the rules whose `ExtensionRef` filter names it.
        properties:
          spec:
            properties:
              extAuthz:
                description: "External authorization. Rejected: use the `ExternalAuth` filter."
                type: object
                x-kubernetes-preserve-unknown-fields: true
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
