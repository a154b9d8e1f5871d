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
  name: gatewayclassconfigs.consul.hashicorp.com
spec:
  group: consul.hashicorp.com
  names:
    categories:
    - lictor
    kind: GatewayClassConfig
    listKind: GatewayClassConfigList
    plural: gatewayclassconfigs
    singular: gatewayclassconfig
  scope: Cluster
  versions:
  - name: v1alpha1
    schema:
      openAPIV3Schema:
        description: The pods and Service of the Gateways of a class. It is cluster-scoped.
        properties:
          spec:
            properties:
              copyAnnotations:
                description: Annotations to copy.
                properties:
                  service:
                    description: Annotations of the Gateway that its Service gets.
                    items:
                      type: string
                    type: array
                type: object
              deployment:
                description: The Deployment.
                properties:
                  defaultInstances:
                    description: Number of pods. Defaults to 1.
                    type: integer
                  maxInstances:
                    description: Upper bound of `defaultInstances`.
                    type: integer
                  minInstances:
                    description: Lower bound of `defaultInstances`.
                    type: integer
                  resources:
                    description: CPU and memory of each pod.
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                type: object
              mapPrivilegedContainerPorts:
                description: Added to ports below 1024. The pods bind those directly. Not implemented.
                type: integer
              metrics:
                description: Prometheus metrics.
                properties:
                  enabled:
                    description: Whether the pods serve metrics. They always do.
                    type: boolean
                  path:
                    description: Path of the metrics. Not implemented.
                    type: string
                  port:
                    description: Port of the metrics. Not implemented.
                    type: integer
                type: object
              nodeSelector:
                additionalProperties:
                  type: string
                description: The pods' node selector.
                type: object
              openshiftSCCName:
                description: SecurityContextConstraints for the pods. Not implemented.
                type: string
              podSecurityPolicy:
                description: A PodSecurityPolicy for the pods. Not implemented.
                type: string
              probes:
                description: The pods' probes. Not implemented.
                type: object
                x-kubernetes-preserve-unknown-fields: true
              serviceType:
                description: >-
                  Type of the Service. Defaults to `ClusterIP`. One of `ClusterIP`, `NodePort`,
                  `LoadBalancer`.
                type: string
              tolerations:
                description: The pods' tolerations.
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
            type: object
        type: object
    served: true
    storage: true
