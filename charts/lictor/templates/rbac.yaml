apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "lictor.name" . }}-operator
  namespace: {{ .Release.Namespace }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
---
# What the operator needs in all namespaces. rbac-datacenters.yaml has what it needs in those of datacenters.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "lictor.clusterName" . }}-operator
  labels: {{- include "lictor.labels" . | nindent 4 }}
rules:
  - apiGroups: [lictor.dev]
    resources: [consuldatacenters]
    verbs: [get, list, watch]
  - apiGroups: [lictor.dev]
    resources: [consuldatacenters/status]
    verbs: [patch]
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [list, watch]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create]
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch]
  # Injection depends on a pod's namespace, the Services that select it, LimitRanges, and quotas on CPU limits.
  - apiGroups: [""]
    resources: [namespaces, services]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [resourcequotas]
    verbs: [list]
  - apiGroups: [""]
    resources: [limitranges]
    verbs: [list, watch]
  # To warn of meshed pods that the API server calls.
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations, validatingwebhookconfigurations]
    verbs: [list, watch]
  - apiGroups: [apiregistration.k8s.io]
    resources: [apiservices]
    verbs: [list, watch]
  # To warn of meshed pods that an ingress controller calls, and of NetworkPolicies that block what a sidecar needs.
  - apiGroups: [networking.k8s.io]
    resources: [ingresses, networkpolicies]
    verbs: [list, watch]
  {{- if (.Values.cni).enabled }}
  # A pod that started before the CNI plugin is replaced. An eviction would not do: such a pod uses up its budget.
  - apiGroups: [""]
    resources: [pods]
    verbs: [delete]
  {{- end }}
  # The address table of transparent mode: endpoints, and the cluster's Service and pod ranges.
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [servicecidrs]
    verbs: [list]
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list]
  # Catalog sync registers a NodePort Service at the addresses of its nodes.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [watch]
  # The operator sets one field in each of these two cluster-scoped objects. It cannot create or delete them.
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations]
    resourceNames: [{{ include "lictor.clusterName" . }}-injector]
    verbs: [get, list, watch, patch]
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [clusterrolebindings]
    resourceNames: [{{ include "lictor.clusterName" . }}-tokenreview]
    verbs: [get, list, watch, patch]
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [clusterroles]
    resourceNames: [{{ include "lictor.clusterName" . }}-tokenreview]
    verbs: [bind]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "lictor.clusterName" . }}-operator
  labels: {{- include "lictor.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ include "lictor.clusterName" . }}-operator
subjects:
  - kind: ServiceAccount
    name: {{ include "lictor.name" . }}-operator
    namespace: {{ .Release.Namespace }}
---
# In the operator's namespace: the leader election Lease, the webhook's certificate, and who has changed a resource.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "lictor.name" . }}-operator
  namespace: {{ .Release.Namespace }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  # The operator makes its Deployment the owner of both objects. With OwnerReferencesPermissionEnforcement, changing
  # an owner needs delete.
  - apiGroups: [apps]
    resources: [deployments]
    resourceNames: [{{ include "lictor.name" . }}-operator]
    verbs: [get]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [lictor-operator]
    verbs: [get, patch, delete]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [lictor-injector-tls]
    verbs: [get, list, watch, update, patch, delete]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [get, list, watch, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "lictor.name" . }}-operator
  namespace: {{ .Release.Namespace }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "lictor.name" . }}-operator
subjects:
  - kind: ServiceAccount
    name: {{ include "lictor.name" . }}-operator
    namespace: {{ .Release.Namespace }}
---
# Lets the servers verify ServiceAccount tokens with TokenReviews. The binding omits subjects: the operator sets them
# to the servers' ServiceAccounts, and helm upgrade preserves them.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "lictor.clusterName" . }}-tokenreview
  labels: {{- include "lictor.labels" . | nindent 4 }}
rules:
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
  # For spec.inject.namespaceSelector.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "lictor.clusterName" . }}-tokenreview
  labels: {{- include "lictor.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ include "lictor.clusterName" . }}-tokenreview
