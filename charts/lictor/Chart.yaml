apiVersion: v2
name: lictor
description: The operator and sidecar injector of Lictor, a Consul-compatible service mesh and service registry
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.31.0-0"
keywords: [consul, service-mesh, service-discovery, mtls]
annotations:
  artifacthub.io/category: networking
  artifacthub.io/license: Apache-2.0
  artifacthub.io/operator: "true"
  artifacthub.io/operatorCapabilities: Basic Install
  artifacthub.io/crds: |
    - kind: ConsulDatacenter
      version: v1alpha1
      name: consuldatacenters.lictor.dev
      displayName: Consul datacenter
      description: A datacenter of Lictor servers, and the workloads that may join its service mesh
