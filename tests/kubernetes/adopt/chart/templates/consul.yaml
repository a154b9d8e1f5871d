{{- range list "server" "client" }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: consul-{{ . }}-config
  labels: { {{- include "labels" $ }} }
data:
  {{ . }}.json: {{ include "config" $ }}
---
{{- end }}
{{- if .Values.global.acls.manageSystemACLs }}
apiVersion: v1
kind: Secret
metadata: {name: consul-bootstrap-acl-token}
stringData: {token: {{ .Values.tests.token }}}
---
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: consul-server
  labels: { {{- include "labels" . }}, component: server}
spec:
  serviceName: consul-server
  podManagementPolicy: Parallel
  replicas: {{ .Values.server.replicas }}
  selector:
    matchLabels: { {{- include "labels" . }}, component: server}
  template:
    metadata:
      labels: { {{- include "labels" . }}, component: server, hasDNS: "true"}
    spec:
      terminationGracePeriodSeconds: 3
      volumes:
        - {name: config, configMap: {name: consul-server-config}}
        - {name: extra-config, configMap: {name: consul-server-extra-config}}
      containers:
        - {{- include "container" . | nindent 10 }}
          command: [/bin/sh, -ec, 'exec /bin/consul agent -server -bootstrap-expect={{ .Values.server.replicas }} -hcl=connect{enabled=true} -ui -advertise=$POD_IP -config-dir=/consul/config -config-dir=/consul/extra-config']
          ports:
            - {name: http, containerPort: 8500}
            - {name: dns-tcp, containerPort: 8600}
            - {name: dns-udp, containerPort: 8600, protocol: UDP}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: consul-client
  labels: { {{- include "labels" . }}, component: client}
spec:
  selector:
    matchLabels: { {{- include "labels" . }}, component: client}
  template:
    metadata:
      labels: { {{- include "labels" . }}, component: client, hasDNS: "true"}
    spec:
      terminationGracePeriodSeconds: 10
      volumes: [{name: data, emptyDir: {}}, {name: extra-config, emptyDir: {}}, {name: config, configMap: {name: consul-client-config}}]
      containers:
        - {{- include "container" . | nindent 10 }}
          command: [/bin/sh, -ec, 'exec /bin/consul agent -node=$NODE -advertise=$POD_IP -config-dir=/consul/config -config-dir=/consul/extra-config']
          ports:
            - {name: http, containerPort: 8500, hostPort: 8500}
            - {name: dns-tcp, containerPort: 8600}
            - {name: dns-udp, containerPort: 8600, protocol: UDP}
---
apiVersion: v1
kind: Service
metadata:
  name: consul-server
  labels: { {{- include "labels" . }} }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: consul, release: {{ .Release.Name }}, component: server}
  ports:
    - {name: http, port: 8500, targetPort: 8500}
    - {name: serflan-tcp, port: 8301, targetPort: 8301}
    - {name: server, port: 8300, targetPort: 8300}
    - {name: dns-tcp, port: 8600, targetPort: dns-tcp}
---
apiVersion: v1
kind: Service
metadata:
  name: consul-ui
  labels: { {{- include "labels" . }} }
spec:
  selector: {app: consul, release: {{ .Release.Name }}, component: server}
  ports: [{name: http, port: 80, targetPort: 8500}]
---
apiVersion: v1
kind: Service
metadata:
  name: consul-dns
  labels: { {{- include "labels" . }} }
spec:
  selector: {app: consul, release: {{ .Release.Name }}, hasDNS: "true"}
  ports:
    - {name: dns-tcp, port: 53, targetPort: dns-tcp}
    - {name: dns-udp, port: 53, targetPort: dns-udp, protocol: UDP}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: consul-server-extra-config
  labels: { {{- include "labels" . }} }
data:
  extra-from-values.json: {{ default "{}" .Values.server.extraConfig | quote }}
