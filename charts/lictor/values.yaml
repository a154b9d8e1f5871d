# docs/reference/helm-values.md is generated from the comments in this file.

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
  # Timeout of the admission webhook, in seconds.
  timeoutSeconds: 5

cni:
  # Install the CNI plugin on every Linux node. It redirects the traffic of pods whose ConsulDatacenter sets
  # `spec.inject.redirect: CNI`, so that they need no `NET_ADMIN`.
  enabled: false
  # Namespace of the installer's DaemonSet, which must allow `hostPath` volumes and `hostNetwork`. Defaults to the
  # release's namespace.
  namespace: ""
  # The nodes' directory of CNI plugin binaries.
  binDir: /opt/cni/bin
  # The nodes' directory of CNI network configurations.
  confDir: /etc/cni/net.d
  # PriorityClass of the installer pods.
  priorityClassName: system-node-critical

# PriorityClass of the operator pods.
priorityClassName: ""
# Node selector of the operator pods.
nodeSelector: {}
# Tolerations of the operator pods.
tolerations: []

# Labels added to every object of the chart.
commonLabels: {}
