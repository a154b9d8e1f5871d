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
  name: routeretryfilters.consul.hashicorp.com
spec:
  group: consul.hashicorp.com
  names:
    categories:
    - lictor
    kind: RouteRetryFilter
    listKind: RouteRetryFilterList
    plural: routeretryfilters
    singular: routeretryfilter
  scope: Namespaced
  versions:
  - name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Retries for the rules whose `ExtensionRef` filter names it.
        properties:
          spec:
            properties:
              numRetries:
                description: The most retries.
                type: integer
              retryOn:
                description: Conditions, as in a ServiceRouter's `retryOn`.
                items:
                  type: string
                type: array
              retryOnConnectFailure:
                description: Retries when no connection could be made.
                type: boolean
              retryOnStatusCodes:
                description: Status codes to retry.
                items:
                  type: integer
                type: array
            type: object
        type: object
    served: true
    storage: true
