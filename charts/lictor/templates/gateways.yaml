{{- if (.Values.gateways).enabled }}
{{- $namespaced := printf "%s-gateways" (include "lictor.clusterName" .) }}
{{- $classes := printf "%s-gateway-classes" (include "lictor.clusterName" .) }}
{{- /* The kinds that get a status. */}}
{{- $kinds := dict
  "gateway.networking.k8s.io" (list "gateways" "listenersets" "httproutes" "grpcroutes" "tlsroutes" "tcproutes" "backendtlspolicies")
  "lictor.dev" (list "gatewaytrafficpolicies")
  "consul.hashicorp.com" (list "routeauthfilters" "gatewaypolicies") }}
# What the operator needs in the namespaces of gateways.namespaces.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $namespaced }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
rules:
  {{- range $group, $resources := $kinds }}
  - apiGroups: [{{ $group }}]
    resources: [{{ join ", " $resources }}]
    verbs: [list, watch]
  - apiGroups: [{{ $group }}]
    resources: [{{ join "/status, " $resources }}/status]
    verbs: [patch]
  {{- end }}
  - apiGroups: [gateway.networking.k8s.io]
    resources: [referencegrants]
    verbs: [list, watch]
  - apiGroups: [lictor.dev]
    resources: [gatewayparameters]
    verbs: [list, watch]
  - apiGroups: [consul.hashicorp.com]
    resources: [meshservices, routeretryfilters, routetimeoutfilters]
    verbs: [list, watch]
  # The operator watches only the metadata of these, and reads those that a resource refers to.
  - apiGroups: [""]
    resources: [secrets, configmaps]
    verbs: [get, list, watch]
  # The key of each Gateway.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create, delete]
  - apiGroups: [""]
    resources: [services, serviceaccounts]
    verbs: [get, list, create, patch, delete]
  - apiGroups: [apps]
    resources: [deployments, daemonsets]
    verbs: [get, list, create, patch, delete]
  - apiGroups: [autoscaling]
    resources: [horizontalpodautoscalers]
    verbs: [list]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [get, list, create, patch, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $classes }}
  labels: {{- include "lictor.labels" . | nindent 4 }}
rules:
  - apiGroups: [gateway.networking.k8s.io]
    resources: [gatewayclasses]
    verbs: [list, watch]
  - apiGroups: [gateway.networking.k8s.io]
    resources: [gatewayclasses/status]
    verbs: [patch]
  - apiGroups: [consul.hashicorp.com]
    resources: [gatewayclassconfigs]
    verbs: [list, watch]
{{- /* The namespaces in which each role is bound; "" stands for all. */}}
{{- range $role, $namespaces := dict $classes (list "") $namespaced (include "lictor.gatewayNamespaces" . | splitList ",") }}
{{- range $namespaces }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ if . }}RoleBinding{{ else }}ClusterRoleBinding{{ end }}
metadata:
  name: {{ $role }}
  {{- with . }}
  namespace: {{ . | quote }}
  {{- end }}
  labels: {{- include "lictor.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $role }}
subjects:
  - kind: ServiceAccount
    name: {{ include "lictor.name" $ }}-operator
    namespace: {{ $.Release.Namespace }}
{{- end }}
{{- end }}
{{- $class := default (dict) .Values.gateways.class }}
{{- $version := include "lictor.gatewayClassVersion" . }}
{{- if and $version (dig "create" true $class) }}
{{- $names := list "lictor" }}
{{- $consul := toString (dig "consul" "auto" $class) }}
{{- if or (eq $consul "true") (and (eq $consul "auto") (eq (toString ((.Values.datacenter).spec).profile) "ConsulK8s")) }}
{{- $existing := lookup $version "GatewayClass" "" "consul" }}
{{- if or (not $existing) (eq (dig "spec" "controllerName" "" $existing) "lictor.dev/gateway-controller") }}
{{- $names = append $names "consul" }}
{{- end }}
{{- end }}
{{- range $names }}
---
apiVersion: {{ $version }}
kind: GatewayClass
metadata:
  name: {{ . }}
  labels: {{- include "lictor.labels" $ | nindent 4 }}
spec:
  controllerName: lictor.dev/gateway-controller
  {{- if $class.parameters }}
  parametersRef:
    group: lictor.dev
    kind: GatewayParameters
    name: {{ include "lictor.name" $ }}
    namespace: {{ $.Release.Namespace }}
  {{- end }}
{{- end }}
{{- with $class.parameters }}
---
apiVersion: lictor.dev/v1alpha1
kind: GatewayParameters
metadata:
  name: {{ include "lictor.name" $ }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "lictor.labels" $ | nindent 4 }}
spec: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
