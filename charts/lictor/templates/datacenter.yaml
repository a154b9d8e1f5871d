{{- with include "lictor.datacenterName" . }}
{{- $spec := include "lictor.datacenterSpec" $ | fromYaml }}
{{- $hasMembers := or $spec.membership ($spec.inject).namespaces (kindIs "map" ($spec.inject).namespaceSelector) }}
{{- /* Helm would remove the profile and the selector that `create` wrote, which renames the services and resets their calls. */}}
{{- if and $.Release.IsUpgrade (not (and $spec.profile $hasMembers)) ($.Capabilities.APIVersions.Has "lictor.dev/v1alpha1/ConsulDatacenter") }}
{{- $live := lookup "lictor.dev/v1alpha1" "ConsulDatacenter" $.Release.Namespace . }}
{{- if dig "metadata" "annotations" "lictor.dev/chart-value" "" $live }}
{{- fail (printf "the datacenter %s was made with datacenter.create=true, and would lose its mTLS settings without it: set that value again, or give datacenter.spec both profile and inject.namespaceSelector" .) }}
{{- end }}
{{- end }}
{{- /* Helm never upgrades a CRD, so this uses the version that every release serves. */}}
apiVersion: lictor.dev/v1alpha1
kind: ConsulDatacenter
metadata:
  name: {{ . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "lictor.labels" $ | nindent 4 }}
  annotations:
    # Neither an uninstall nor values that lose this name may stop the servers.
    helm.sh/resource-policy: keep
    argocd.argoproj.io/compare-options: IgnoreExtraneous
    argocd.argoproj.io/sync-options: Delete=false,Prune=false
    kustomize.toolkit.fluxcd.io/prune: disabled
    {{- if $.Values.datacenter.create }}
    lictor.dev/chart-value: datacenter.create
    {{- end }}
spec: {{- include "lictor.datacenterSpec" $ | nindent 2 }}
{{- end }}
