# Generated from the types of crate lictor-crds by `cargo run -p lictor-crds --example write`. Do not edit.
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/compare-options: IgnoreExtraneous
    argocd.argoproj.io/sync-options: Delete=false,Prune=false
    helm.sh/resource-policy: keep
    kustomize.toolkit.fluxcd.io/prune: disabled
    lictor.dev/crd-revision: "1"
  labels:
    gateway.networking.k8s.io/policy: Direct
  name: gatewaytrafficpolicies.lictor.dev
spec:
  group: lictor.dev
  names:
    categories:
    - lictor
    kind: GatewayTrafficPolicy
    listKind: GatewayTrafficPolicyList
    plural: gatewaytrafficpolicies
    singular: gatewaytrafficpolicy
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.ancestors[*].conditions[?(@.status=="False")].reason
      name: Reason
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Address lists, limits and authentication for HTTP listeners and routes.
        properties:
          spec:
            properties:
              allowedCIDRs:
                description: Clients outside these networks get 403. Empty allows all.
                items:
                  type: string
                type: array
              basicAuth:
                description: Requires a name and a password. Other requests get 401.
                properties:
                  realm:
                    description: What a browser's prompt shows. Defaults to `Restricted`.
                    type: string
                  secretRef:
                    description: >-
                      A Secret in the policy's namespace, with an htpasswd file in its key `auth` or
                      `.htpasswd`.
                    properties:
                      name:
                        description: Its name.
                        type: string
                    required:
                    - name
                    type: object
                required:
                - secretRef
                type: object
              deniedCIDRs:
                description: Clients in these networks get 403.
                items:
                  type: string
                type: array
              externalAuth:
                description: Lets a service decide, as the `ExternalAuth` filter does.
                properties:
                  backendRef:
                    description: The authorization service.
                    properties:
                      group:
                        description: Empty for a Service, or `consul.hashicorp.com` for a MeshService.
                        type: string
                      kind:
                        description: "`Service`, which is the default, or `MeshService`."
                        type: string
                      name:
                        description: Its name.
                        type: string
                      namespace:
                        description: >-
                          Its namespace. Another namespace needs a ReferenceGrant from
                          GatewayTrafficPolicy.
                        type: string
                      port:
                        description: The Service's port.
                        type: integer
                    required:
                    - name
                    type: object
                  forwardBody:
                    description: Sends the request's body.
                    properties:
                      maxSize:
                        description: Most bytes that the service receives.
                        type: integer
                    type: object
                  grpc:
                    description: Settings for `GRPC`.
                    properties:
                      allowedHeaders:
                        description: Further request headers that the service receives.
                        items:
                          type: string
                        type: array
                    type: object
                  http:
                    description: Settings for `HTTP`.
                    properties:
                      allowedHeaders:
                        description: Further request headers that the service receives.
                        items:
                          type: string
                        type: array
                      allowedResponseHeaders:
                        description: Response headers that are added to an allowed request. Empty adds all.
                        items:
                          type: string
                        type: array
                      path:
                        description: Precedes the request's path.
                        type: string
                    type: object
                  protocol:
                    description: The service's protocol. `GRPC` is Envoy's `ext_authz`. One of `HTTP`, `GRPC`.
                    type: string
                required:
                - protocol
                - backendRef
                type: object
              forwardAuth:
                description: Lets a login service such as oauth2-proxy decide. Any 2xx allows the request.
                properties:
                  allowedResponseHeaders:
                    description: Response headers that replace the client's in an allowed request.
                    items:
                      type: string
                    type: array
                  backendRef:
                    description: The authorization service.
                    properties:
                      group:
                        description: Empty for a Service, or `consul.hashicorp.com` for a MeshService.
                        type: string
                      kind:
                        description: "`Service`, which is the default, or `MeshService`."
                        type: string
                      name:
                        description: Its name.
                        type: string
                      namespace:
                        description: >-
                          Its namespace. Another namespace needs a ReferenceGrant from
                          GatewayTrafficPolicy.
                        type: string
                      port:
                        description: The Service's port.
                        type: integer
                    required:
                    - name
                    type: object
                  path:
                    description: The path and query at which the service is called, such as `/oauth2/auth`.
                    type: string
                  signInURL:
                    description: >-
                      Where a client is redirected after a 401, with the parameter `rd` for its
                      return.
                    type: string
                required:
                - backendRef
                - path
                type: object
              jwt:
                description: Requires a JWT.
                properties:
                  claims:
                    description: Required claims. A token without them gets 403.
                    items:
                      properties:
                        path:
                          description: The keys that lead to the claim.
                          items:
                            type: string
                          type: array
                        provider:
                          description: Limits the claim to this provider's tokens.
                          type: string
                        value:
                          description: The claim's value, or one of its elements.
                          type: string
                      required:
                      - path
                      - value
                      type: object
                    type: array
                  providers:
                    description: Names of JWTProviders. One must accept the token, or the request gets 401.
                    items:
                      type: string
                    type: array
                required:
                - providers
                type: object
              maxRequestBody:
                description: >-
                  Larger bodies get 413. A number of bytes, with an optional suffix such as `Ki`
                  or `Mi`.
                type: string
              rateLimit:
                description: A limit in each pod. Further requests get 429 with `Retry-After`.
                properties:
                  burst:
                    description: Requests that may arrive at once. Defaults to `requests`.
                    type: integer
                  by:
                    description: >-
                      What has its own limit. Defaults to `Route`. One of `Route`, `ClientAddress`,
                      `Header`.
                    type: string
                  header:
                    description: "The header's name, for `by: Header`."
                    type: string
                  per:
                    description: The period. Defaults to `1s`.
                    type: string
                  requests:
                    description: Requests in each `per`.
                    type: integer
                required:
                - requests
                type: object
              targetRefs:
                description: Up to 16 targets in the policy's namespace.
                items:
                  properties:
                    group:
                      description: "`gateway.networking.k8s.io`, which is the default."
                      type: string
                    kind:
                      description: The target's kind. One of `Gateway`, `ListenerSet`, `HTTPRoute`, `GRPCRoute`.
                      type: string
                    name:
                      description: The target's name.
                      type: string
                    sectionName:
                      description: Limits the policy to the listener or rule with this name.
                      type: string
                  required:
                  - kind
                  - name
                  type: object
                type: array
            required:
            - targetRefs
            type: object
          status:
            properties:
              ancestors:
                description: The conditions for each target.
                items:
                  properties:
                    ancestorRef:
                      additionalProperties:
                        type: string
                      type: object
                    conditions:
                      description: "`Accepted`: the resource is valid and applies."
                      items:
                        properties:
                          lastTransitionTime:
                            format: date-time
                            type: string
                          message:
                            type: string
                          observedGeneration:
                            type: integer
                          reason:
                            type: string
                          status:
                            type: string
                          type:
                            type: string
                        required:
                        - type
                        - status
                        type: object
                      type: array
                    controllerName:
                      type: string
                  type: object
                type: array
            type: object
        type: object
    served: true
    storage: true
    subresources:
      status: {}
