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
  name: routetimeoutfilters.consul.hashicorp.com
spec:
  group: consul.hashicorp.com
  names:
    categories:
    - lictor
    kind: RouteTimeoutFilter
    listKind: RouteTimeoutFilterList
    plural: routetimeoutfilters
    singular: routetimeoutfilter
  scope: Namespaced
  versions:
  - name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Timeouts for the rules whose `ExtensionRef` filter names it.
        properties:
          spec:
            properties:
              idleTimeout:
                description: The limit on silence during a request.
                type: string
              requestTimeout:
                description: The limit for a request, with its retries.
                type: string
            type: object
        type: object
    served: true
    storage: true
