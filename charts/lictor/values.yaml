# docs/reference/helm-values.md is generated from the comments in this file.

# The Kubernetes distribution, which sets the [defaults](../manual/platforms.md) of `cni` and `assignedUIDs`.
# `auto` detects GKE and OpenShift, except under `helm template`. Set `k3s` only if it runs its own Flannel.
platform: auto

image:
  # Image repository, including the registry. Servers and sidecars run the operator's image unless their
  # ConsulDatacenter sets `spec.image`.
  repository: lictor
  # Image tag. Defaults to the chart's `appVersion`. Ignored if `image.digest` is set.
  tag: ""
  # Image digest (`sha256:...`), which pins the image regardless of its tags.
  digest: ""
  # Image pull policy of the operator.
  pullPolicy: IfNotPresent
  # Names of image pull Secrets, for the operator only. Servers and sidecars use the pull Secrets of their pods'
  # ServiceAccounts.
  pullSecrets: []

datacenter:
  # Create a ConsulDatacenter in the release's namespace, with mTLS and default deny for each namespace that has the
  # label `lictor.dev/inject=enabled`. It gets `profile: Kubernetes` and that `inject.namespaceSelector`, unless
  # `datacenter.spec` sets the profile, or the selector or `membership`. An uninstall keeps it.
  create: false
  # Its name, by default `dc1`. A name without `datacenter.create` creates it with only `datacenter.spec` and the
  # defaults of `lictor.dev/v1alpha1`, under which calls by Service name are plain text.
  name: ""
  # The [spec](crd.md) of that ConsulDatacenter.
  spec: {}

# Namespaces that may hold a ConsulDatacenter. If set, the operator can access Secrets and write workloads only there,
# and in the release's namespace if the chart creates one. The namespaces must exist. If empty, it can in all.
# A ConsulDatacenter in another namespace is ignored.
datacenterNamespaces: []
# Further namespaces in which the operator may write the Secret of a ConsulACLToken, if `datacenterNamespaces` is set.
secretNamespaces: []
# Further namespaces that `spec.sync.toKubernetes` may name, if `datacenterNamespaces` is set.
syncNamespaces: []
# Namespaces, besides the release's, whose ConsulDatacenters and ConsulACLTokens may name any other namespace, whatever
# [rights their author has](security.md#references-to-other-namespaces).
trustedNamespaces: []
# Add the [kinds that a member namespace may use](security.md#kubernetes) to the roles `admin`, `edit` and `view`.
aggregateRoles: true

# The cluster's DNS domain. If empty, the operator reads it from its pod's DNS search list.
clusterDomain: ""
# Whether admission assigns UIDs, so that pods must not set one. `auto` is true on OpenShift.
assignedUIDs: auto

# How often the operator lists each kind again, in case a watch has missed a change. If empty, every 1h; `0s` is never.
relistInterval: ""

# Number of operator replicas. Every replica serves the webhook; only the elected leader reconciles.
replicas: 2

# Resource requests and limits of each operator replica.
resources:
  requests:
    cpu: 50m
    memory: 64Mi
  limits:
    memory: 256Mi

injector:
  # Namespaces whose pods never get a sidecar, in addition to `kube-system` and the release's namespace.
  excludedNamespaces: []
  # Port of the webhook in the operator pods. The API server must be able to reach it.
  port: 9443
  # Run the operator in the nodes' network, for an API server that cannot reach pod addresses. `injector.port` and
  # `metrics.port` must be free on the nodes, and each replica needs its own node.
  hostNetwork: false
  # Timeout of the admission webhook, in seconds.
  timeoutSeconds: 5

metrics:
  # Serve the operator's [metrics](metrics.md#operator) over plain HTTP. The alerts of `spec.monitoring` need them.
  enabled: true
  # Port of `/metrics` in the operator pods.
  port: 8080
  # The NetworkPolicy peers that may reach that port, such as Prometheus' namespace. If empty, any source may.
  allowedFrom: []

cni:
  # Install the CNI plugin on every Linux node. It redirects the traffic of pods whose ConsulDatacenter sets
  # `spec.inject.redirect: CNI`, so that they need no `NET_ADMIN`.
  enabled: false
  # Namespace of the installer's DaemonSet, which must allow `hostPath` volumes and `hostNetwork`. Defaults to the
  # release's namespace.
  namespace: ""
  # The nodes' directory of CNI plugin binaries. If empty, `/opt/cni/bin` or that of `platform`.
  binDir: ""
  # The nodes' directory of CNI network configurations. If empty, `/etc/cni/net.d` or that of `platform`.
  confDir: ""
  # Let Multus call the plugin through a NetworkAttachmentDefinition, instead of chaining it. `auto` is true on OpenShift.
  multus: auto
  # SELinux options of the installer. If empty, `type: spc_t` on OpenShift.
  seLinuxOptions: {}
  # PriorityClass of the installer pods.
  priorityClassName: system-node-critical

gateways:
  # Run [gateways](../manual/gateway.md), and apply routes on Services. The operator can then read Secrets and
  # write Deployments in `gateways.namespaces`.
  enabled: false
  # Namespaces whose Gateways, routes and certificates the operator reads, in addition to the release's namespace. The
  # namespaces must exist. If empty, it reads all. Ingress and terminating gateways need their datacenter's namespace.
  namespaces: []
  # Let the `spec.addresses` of a Gateway become the `externalIPs` of its Service, unless that is a LoadBalancer. Anyone who
  # may create a Gateway can then intercept the cluster's traffic to any address.
  allowExternalIPs: false
  class:
    # Create the GatewayClass `lictor`, if the cluster has the Gateway API CRDs.
    create: true
    # Also create the GatewayClass `consul`, unless another tool has. `auto` is true if `datacenter.spec.profile` is
    # `ConsulK8s`.
    consul: auto
    # The spec of the GatewayParameters of these classes, such as `{replicas: 1, service: {type: ClusterIP}}`.
    parameters: {}

namespaceBudgets:
  # The [estimated memory](limits.md#budgets-of-a-namespace) that one namespace's routes may take in one Gateway.
  gatewayMiB: 128
  # The same for all its routes on Services, which run in sidecars.
  sidecarMiB: 64
  # Its share of the listeners and certificates of another namespace's Gateway.
  listenerPercent: 25
  # The estimated memory of its config entries, in a proxy that calls all its services.
  configEntriesMiB: 32
  # The stored size of its large rows in the address table.
  addressTableMiB: 2
  # The instances that catalog sync registers for it.
  syncedInstances: 20000

# PriorityClass of the operator pods.
priorityClassName: ""
# Node selector of the operator pods.
nodeSelector: {}
# Tolerations of the operator pods.
tolerations: []

# Labels added to every object of the chart.
commonLabels: {}
