datacenter:
  name: dc1
  spec:
    # The defaults of consul-k8s: transparent proxy, and services named after their Kubernetes Service.
    profile: ConsulK8s
    servers:
      replicas: 3
      storage:
        size: 1Gi
    inject:
      # Pods of these namespaces may join the mesh.
      namespaces: [shop]
