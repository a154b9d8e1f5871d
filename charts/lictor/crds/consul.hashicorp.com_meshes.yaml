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
  name: meshes.consul.hashicorp.com
spec:
  group: consul.hashicorp.com
  names:
    categories:
    - lictor
    kind: Mesh
    listKind: MeshList
    plural: meshes
    singular: mesh
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.conditions[?(@.type=="Synced")].status
      name: Synced
      type: string
    - jsonPath: .status.conditions[?(@.type=="Enforced")].status
      name: Enforced
      type: string
    - jsonPath: .status.conditions[?(@.status=="False")].reason
      name: Reason
      type: string
    - jsonPath: .status.lastSyncedTime
      name: Last Synced
      type: date
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - jsonPath: .status.conditions[?(@.status=="False")].message
      name: Message
      priority: 1
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Settings of the entire mesh. The name must be `mesh`.
        properties:
          spec:
            properties:
              allowEnablingPermissiveMutualTLS:
                description: "Allows setting `mutualTLSMode: permissive`. An explicit `false` also forbids the annotation `lictor.dev/mtls`."
                type: boolean
              http:
                description: HTTP settings of all proxies.
                properties:
                  incoming:
                    description: For inbound requests.
                    properties:
                      requestNormalization:
                        description: Applied before intentions are checked.
                        properties:
                          headersWithUnderscoresAction:
                            description: "`ALLOW`, `REJECT_REQUEST` or `DROP_HEADER`."
                            type: string
                          insecureDisablePathNormalization:
                            description: Leaves dot segments and escapes in the path.
                            type: boolean
                          mergeSlashes:
                            description: Merges consecutive slashes.
                            type: boolean
                          pathWithEscapedSlashesAction:
                            description: What to do with `%2F` and `%5C`, such as `REJECT_REQUEST`.
                            type: string
                        type: object
                    type: object
                  sanitizeXForwardedClientCert:
                    description: Omits the header `x-forwarded-client-cert`.
                    type: boolean
                type: object
              peering:
                description: Cluster peering.
                properties:
                  peerThroughMeshGateways:
                    description: >-
                      Peers reach the servers through the mesh gateway. The default with
                      `gateways.mesh`.
                    type: boolean
                type: object
              tls:
                description: TLS between proxies. Sidecars always use TLS 1.3.
                properties:
                  incoming:
                    description: For inbound connections.
                    properties:
                      cipherSuites:
                        description: >-
                          Cipher suites for TLS 1.2. The built-in proxy has only those with ECDHE and
                          AEAD.
                        items:
                          type: string
                        type: array
                      tlsMaxVersion:
                        description: Highest TLS version. Stored, but sidecars do not act on it.
                        type: string
                      tlsMinVersion:
                        description: Lowest TLS version, such as `TLSv1_2`.
                        type: string
                    type: object
                  outgoing:
                    description: For outbound connections.
                    properties:
                      cipherSuites:
                        description: >-
                          Cipher suites for TLS 1.2. The built-in proxy has only those with ECDHE and
                          AEAD.
                        items:
                          type: string
                        type: array
                      tlsMaxVersion:
                        description: Highest TLS version. Stored, but sidecars do not act on it.
                        type: string
                      tlsMinVersion:
                        description: Lowest TLS version, such as `TLSv1_2`.
                        type: string
                    type: object
                type: object
              transparentProxy:
                description: Settings of transparent mode.
                properties:
                  meshDestinationsOnly:
                    description: Closes connections to destinations outside the mesh.
                    type: boolean
                type: object
              validateClusters:
                description: In Consul, makes Envoy reject routes to unknown clusters. It has no effect here.
                type: boolean
            type: object
          status:
            default:
              observedGeneration: -1
            properties:
              conditions:
                description: "`Synced`: the servers have this spec. `Enforced`: the sidecars act on all of it."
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
              lastSyncedTime:
                description: When a change last synced.
                format: date-time
                type: string
              observedGeneration:
                description: The generation that this status describes.
                type: integer
            type: object
        type: object
    served: true
    storage: true
    subresources:
      status: {}
