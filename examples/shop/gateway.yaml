# An HTTPS entrance to shop.yaml, and a canary of its frontend. Apply it to the shop's namespace, with a TLS Secret `shop-tls`.
#
#   client ──> Gateway web ──> frontend          90%
#                       └────> frontend-canary   10%, and every request with `x-canary: true`
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: web
spec:
  gatewayClassName: lictor
  listeners:
    - name: https
      protocol: HTTPS
      port: 443
      hostname: shop.example.com
      tls:
        certificateRefs:
          - name: shop-tls
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: frontend
spec:
  parentRefs:
    - name: web
  rules:
    - backendRefs:
        - name: frontend
          port: 80
          weight: 90
        - name: frontend-canary
          port: 80
          weight: 10
    - matches:
        - headers:
            - name: x-canary
              value: "true"
      backendRefs:
        - name: frontend-canary
          port: 80
---
apiVersion: v1
kind: Service
metadata:
  name: frontend-canary
spec:
  selector:
    app: frontend-canary
  ports:
    - name: http
      port: 80
      targetPort: 8080
---
# The ServiceAccount makes these pods part of the mesh service `frontend`, so its intentions cover them.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: frontend-canary
spec:
  selector:
    matchLabels:
      app: frontend-canary
  template:
    metadata:
      labels:
        app: frontend-canary
    spec:
      serviceAccountName: frontend
      containers:
        - name: frontend
          image: lictor-sample:0.1.0
          args: [shop, "8080", --name, canary, --call, "http://orders"]
          ports:
            - containerPort: 8080
          readinessProbe:
            httpGet:
              path: /healthz
              port: 8080
            periodSeconds: 2
