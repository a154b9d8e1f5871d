{{- if .Values.aggregateRoles }}
{{- $entries := list "servicedefaults" "serviceintentions" "serviceresolvers" "servicerouters" "servicesplitters" }}
{{- range $role, $verbs := dict "view" (list "get" "list" "watch") "edit" (list "create" "update" "patch" "delete" "deletecollection") }}
---
# The kinds that a member namespace may use. Kubernetes adds `view` to `edit`, and both to `admin`.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "lictor.clusterName" $ }}-{{ $role }}
  labels:
    {{- include "lictor.labels" $ | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-{{ $role }}: "true"
rules:
  - apiGroups: [consul.hashicorp.com]
    resources: {{ toJson $entries }}
    verbs: {{ toJson $verbs }}
  - apiGroups: [lictor.dev]
    resources: [egresspolicies]
    verbs: {{ toJson $verbs }}
  {{- if ($.Values.gateways).enabled }}
  - apiGroups: [consul.hashicorp.com]
    resources: [meshservices, routeauthfilters, routeretryfilters, routetimeoutfilters, gatewaypolicies]
    verbs: {{ toJson $verbs }}
  - apiGroups: [lictor.dev]
    resources: [gatewaytrafficpolicies, gatewayparameters]
    verbs: {{ toJson $verbs }}
  - apiGroups: [gateway.networking.k8s.io]
    resources: [httproutes, grpcroutes, tlsroutes, tcproutes, listenersets, referencegrants, backendtlspolicies]
    verbs: {{ toJson $verbs }}
  {{- /* With external IPs, a Gateway can intercept the cluster's traffic. */}}
  {{- if or (eq $role "view") (not $.Values.gateways.allowExternalIPs) }}
  - apiGroups: [gateway.networking.k8s.io]
    resources: [gateways]
    verbs: {{ toJson $verbs }}
  {{- end }}
  {{- end }}
{{- end }}
{{- end }}
