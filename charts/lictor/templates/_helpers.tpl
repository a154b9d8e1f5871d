{{/* The prefix of namespaced names: the release name, followed by the chart name if the two differ. */}}
{{- define "lictor.name" -}}
{{- if eq .Release.Name .Chart.Name }}{{ .Chart.Name }}{{ else }}{{ printf "%s-%s" .Release.Name .Chart.Name | trunc 40 | trimSuffix "-" }}{{ end }}
{{- end }}

{{/* Cluster-scoped names are the same for every release, so Helm rejects a second release. An operator reconciles
every datacenter in the cluster, and two operators would keep restarting each other's servers. */}}
{{- define "lictor.clusterName" -}}
{{ .Chart.Name }}
{{- end }}

{{- define "lictor.selector" -}}
app.kubernetes.io/name: lictor-operator
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* Flux appends build metadata to a chart's version, and a label value cannot contain "+". */}}
{{- define "lictor.labelValue" -}}
{{ . | replace "+" "_" | trunc 63 | trimAll "-_." | quote }}
{{- end }}

{{- define "lictor.labels" -}}
{{ include "lictor.selector" . }}
app.kubernetes.io/version: {{ include "lictor.labelValue" .Chart.AppVersion }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | include "lictor.labelValue" }}
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- define "lictor.image" -}}
{{- if .Values.image.digest }}{{ printf "%s@%s" .Values.image.repository .Values.image.digest }}
{{- else }}{{ printf "%s:%s" .Values.image.repository (default .Chart.AppVersion .Values.image.tag) }}{{ end }}
{{- end }}

{{/* The platform. `auto` detects only those whose defaults hold for every cluster: the paths of k3s depend on its pod
network. With --reuse-values, the values of an older release lack the key. */}}
{{- define "lictor.platform" -}}
{{- $value := default "auto" .Values.platform }}
{{- if ne $value "auto" }}{{ $value }}
{{- else if .Capabilities.APIVersions.Has "security.openshift.io/v1" }}openshift
{{- else if contains "-gke" .Capabilities.KubeVersion.Version }}gke
{{- end }}
{{- end }}

{{/* "true" if Multus calls the CNI plugin, otherwise "false". */}}
{{- define "lictor.multus" -}}
{{- $value := toString (dig "multus" "auto" (default (dict) .Values.cni)) }}
{{- if eq $value "auto" }}{{ eq (include "lictor.platform" .) "openshift" }}{{ else }}{{ $value }}{{ end }}
{{- end }}

{{/* AKS otherwise edits every namespaceSelector and takes the field over, so that a server-side apply conflicts. Other
platforms ignore the annotation. */}}
{{- define "lictor.webhookAnnotations" -}}
admissions.enforcer/disabled: "true"
{{- end }}

{{/* The name of the datacenter that the chart creates; empty for none. */}}
{{- define "lictor.datacenterName" -}}
{{- $datacenter := default (dict) .Values.datacenter }}
{{- default (ternary "dc1" "" (eq (toString $datacenter.create) "true")) $datacenter.name }}
{{- end }}

{{/* Its spec. `create` adds what lictor.dev/v1 would default, unless the values decide otherwise. */}}
{{- define "lictor.datacenterSpec" -}}
{{- $datacenter := default (dict) .Values.datacenter }}
{{- $spec := deepCopy (default (dict) $datacenter.spec) }}
{{- if $datacenter.create }}
{{- $_ := set $spec "profile" (default "Kubernetes" $spec.profile) }}
{{- /* Helm never upgrades a CRD, and one without the version v1 lacks this field. */}}
{{- $served := .Capabilities.APIVersions }}
{{- if or ($served.Has "lictor.dev/v1/ConsulDatacenter") (not ($served.Has "lictor.dev/v1alpha1/ConsulDatacenter")) }}
{{- $_ := set $spec "sourceAddress" (default "Caller" $spec.sourceAddress) }}
{{- end }}
{{- $inject := default (dict) $spec.inject }}
{{- if and (not $spec.membership) (not (kindIs "map" $inject.namespaceSelector)) }}
{{- $_ := set $inject "namespaceSelector" (dict "matchLabels" (dict "lictor.dev/inject" "enabled")) }}
{{- $_ := set $spec "inject" $inject }}
{{- end }}
{{- end }}
{{- toYaml $spec }}
{{- end }}

{{/* The namespaces that may hold a datacenter, separated by commas; empty for all. */}}
{{- define "lictor.datacenterNamespaces" -}}
{{- with .Values.datacenterNamespaces }}
{{- $namespaces := . }}
{{- if include "lictor.datacenterName" $ }}{{ $namespaces = append $namespaces $.Release.Namespace }}{{ end }}
{{- uniq $namespaces | join "," }}
{{- end }}
{{- end }}

{{/* The namespaces of gateways and routes, separated by commas; empty for all. The release's has the classes' parameters. */}}
{{- define "lictor.gatewayNamespaces" -}}
{{- with (.Values.gateways).namespaces }}{{ append . $.Release.Namespace | uniq | join "," }}{{ end }}
{{- end }}

{{/* The API version of GatewayClass; empty if the cluster lacks its CRD. consul-k8s installs only v1beta1. */}}
{{- define "lictor.gatewayClassVersion" -}}
{{- if .Capabilities.APIVersions.Has "gateway.networking.k8s.io/v1/GatewayClass" }}gateway.networking.k8s.io/v1
{{- else if .Capabilities.APIVersions.Has "gateway.networking.k8s.io/v1beta1/GatewayClass" }}gateway.networking.k8s.io/v1beta1
{{- end }}
{{- end }}

{{/* "true" if admission assigns UIDs, otherwise "false". */}}
{{- define "lictor.assignedUIDs" -}}
{{- $value := toString (default "auto" (toString .Values.assignedUIDs | replace "<nil>" "")) }}
{{- $isOpenShift := or (eq (include "lictor.platform" .) "openshift") (.Capabilities.APIVersions.Has "security.openshift.io/v1") }}
{{- if eq $value "auto" }}{{ $isOpenShift }}{{ else }}{{ $value }}{{ end }}
{{- end }}

{{- define "lictor.podSecurityContext" -}}
runAsNonRoot: true
{{- if ne (include "lictor.assignedUIDs" .) "true" }}
runAsUser: 65532
runAsGroup: 65532
{{- end }}
seccompProfile:
  type: RuntimeDefault
{{- end }}

{{- define "lictor.nodeSelector" -}}
{{ merge (dict) (default (dict) .Values.nodeSelector) (dict "kubernetes.io/os" "linux") | toYaml }}
{{- end }}
