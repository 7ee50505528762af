# The custom resources of the test. Those of Gateway API have only the fields and defaults that the test needs.
apiVersion: v1
kind: List
items:
  - apiVersion: apiextensions.k8s.io/v1
    kind: CustomResourceDefinition
    metadata: {name: greetings.example.com}
    spec:
      group: example.com
      scope: Namespaced
      names: {plural: greetings, kind: Greeting}
      versions:
        - name: v1
          served: true
          storage: true
          subresources: {status: {}}
          schema:
            openAPIV3Schema:
              type: object
              properties:
                spec: {type: object, required: [name], properties: {name: &text {type: string}, word: *text}}
                status: &open {type: object, x-kubernetes-preserve-unknown-fields: true}
  - apiVersion: apiextensions.k8s.io/v1
    kind: CustomResourceDefinition
    metadata: {name: counters.example.com}
    spec:
      group: example.com
      scope: Namespaced
      names: {plural: counters, kind: Counter}
      versions:
        - name: v1
          served: true
          storage: true
          subresources: {status: {}, scale: {specReplicasPath: .spec.count, statusReplicasPath: .status.count}}
          schema:
            openAPIV3Schema:
              type: object
              properties:
                spec:
                  type: object
                  properties:
                    count: {type: integer, default: 1, x-kubernetes-validations: [{rule: self >= oldSelf, message: must not decrease}]}
                status: {type: object, properties: {count: {type: integer}}}
  - apiVersion: apiextensions.k8s.io/v1
    kind: CustomResourceDefinition
    metadata: {name: gateways.gateway.networking.k8s.io, annotations: &unapproved {api-approved.kubernetes.io: unapproved}}
    spec:
      group: gateway.networking.k8s.io
      scope: Namespaced
      names: {plural: gateways, kind: Gateway}
      versions:
        - name: v1
          served: true
          storage: true
          subresources: {status: {}}
          schema:
            openAPIV3Schema:
              type: object
              properties:
                spec:
                  type: object
                  properties:
                    gatewayClassName: *text
                    listeners:
                      type: array
                      x-kubernetes-list-type: map
                      x-kubernetes-list-map-keys: [name]
                      items:
                        type: object
                        required: [name]
                        properties:
                          name: *text
                          protocol: *text
                          port: {type: integer}
                          allowedRoutes: {type: object, x-kubernetes-preserve-unknown-fields: true, default: {namespaces: {from: Same}}}
                status: *open
  - apiVersion: apiextensions.k8s.io/v1
    kind: CustomResourceDefinition
    metadata: {name: httproutes.gateway.networking.k8s.io, annotations: *unapproved}
    spec:
      group: gateway.networking.k8s.io
      scope: Namespaced
      names: {plural: httproutes, kind: HTTPRoute}
      versions:
        - name: v1
          served: true
          storage: true
          subresources: {status: {}}
          schema:
            openAPIV3Schema:
              type: object
              properties:
                spec:
                  type: object
                  properties:
                    hostnames: {type: array, items: *text}
                    parentRefs:
                      type: array
                      items:
                        type: object
                        properties:
                          name: *text
                          group: {type: string, default: gateway.networking.k8s.io}
                          kind: {type: string, default: Gateway}
                    rules:
                      type: array
                      items:
                        type: object
                        properties:
                          matches: {type: array, items: *open, default: [{path: {type: PathPrefix, value: /}}]}
                          backendRefs:
                            type: array
                            items:
                              type: object
                              properties:
                                name: *text
                                port: {type: integer}
                                group: {type: string, default: ""}
                                kind: {type: string, default: Service}
                                weight: {type: integer, default: 1}
                status: *open
