# Values that a protobuf encoder can get wrong. src/objects/extreme/scene.json has an ordinary object of every kind.
- apiVersion: v1
  kind: ConfigMap
  metadata:
    name: strings
    namespace: default
    generateName: strings-
    labels: {empty: ""}
    annotations: {braces: '}},"spec":{"metadata":"\', text: "é 日本 \U0001F600 <&> \u2028"}
    finalizers: [example.com/hold]
  immutable: false
  data: {empty: "", escapes: "\0\b\t\n\r\e\"\\/\x7f", metadata: "{}"}
  binaryData: {zero: "", one: /w==, two: +/8=, three: AAAA}
- apiVersion: v1
  kind: Secret
  metadata: {name: bytes, namespace: default}
  immutable: true
  data: {empty: "", binary: AP/+gA==}
  stringData: {text: "é\n"}
- {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: negative}, value: -2147483648}
- apiVersion: v1
  kind: Pod
  metadata: {name: zeros, namespace: default}
  spec:
    schedulerName: none
    automountServiceAccountToken: false
    enableServiceLinks: false
    terminationGracePeriodSeconds: 0
    securityContext: {runAsUser: 0, runAsNonRoot: false, supplementalGroups: [0, 2147483647], seLinuxOptions: {}}
    affinity: {nodeAffinity: {}}
    dnsConfig: {options: [{name: empty, value: ""}, {name: unset}]}
    tolerations:
      - {key: least, operator: Exists, effect: NoExecute, tolerationSeconds: -1}
      - {key: most, operator: Exists, effect: NoExecute, tolerationSeconds: 9223372036854775807}
    containers:
      - name: main
        image: none:1
        args: ["", a, ""]
        env: [{name: EMPTY, value: ""}, {name: CPU, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}]
        resources: {requests: {cpu: 0.5, memory: 1.5Gi, ephemeral-storage: "1e3"}, limits: {cpu: 1}}
        startupProbe: {grpc: {port: 65535, service: ""}}
        readinessProbe: {httpGet: {port: named, httpHeaders: [{name: Empty, value: ""}]}}
    volumes:
      - {name: empty, emptyDir: {}}
      - {name: host, hostPath: {path: /none, type: ""}}
      - {name: secret, secret: {secretName: bytes, defaultMode: 0, optional: false}}
  status:
    conditions:
      - {type: example.com/epoch, status: "True", lastTransitionTime: "1970-01-01T00:00:00Z"}
      - {type: example.com/early, status: "True", lastTransitionTime: "1969-12-31T23:59:59Z"}
      - {type: example.com/offset, status: "True", lastTransitionTime: "2100-01-02T03:04:05+05:30"}
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: zeros, namespace: default}
  spec:
    replicas: 0
    revisionHistoryLimit: 0
    strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 100%}}
    selector: {matchExpressions: [{key: zeros, operator: Exists}]}
    template:
      metadata: {labels: {zeros: ""}, creationTimestamp: null}
      spec: {containers: [{name: main, image: none:1}]}
- apiVersion: apps/v1
  kind: ControllerRevision
  metadata: {name: embedded, namespace: default}
  revision: 9007199254740993
  data: {metadata: {name: inner}, values: [-1, 1.5, "<\"é\">", {}, [], false]}
- apiVersion: networking.k8s.io/v1
  kind: NetworkPolicy
  metadata: {name: empty-messages, namespace: default}
  spec: {podSelector: {}, ingress: [{}, {from: [{podSelector: {}}]}]}
- apiVersion: coordination.k8s.io/v1
  kind: Lease
  metadata: {name: microseconds, namespace: default}
  spec: {holderIdentity: "", leaseTransitions: 0, acquireTime: "2026-01-02T03:04:05.000001Z"}
- apiVersion: v1
  kind: Event
  metadata: {name: series, namespace: default}
  involvedObject: {kind: Pod, name: zeros}
  related: {kind: Node, name: node-1}
  eventTime: "2026-01-02T03:04:05.999999Z"
  series: {count: 2, lastObservedTime: "2026-01-02T03:04:06.123456Z"}
  type: Normal
  action: Test
  reason: Example
  reportingComponent: example.com/test
  reportingInstance: test
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: unions.example.com}
  spec:
    group: example.com
    scope: Cluster
    names: {plural: unions, kind: Union}
    versions:
      - name: v1
        served: true
        storage: true
        schema:
          openAPIV3Schema:
            type: object
            properties:
              number: {type: number, minimum: -0.5, maximum: 0, default: -0.25}
              choice: {type: string, enum: ["", a], default: "", minLength: 0, nullable: true}
              list: {type: array, items: {type: string}, x-kubernetes-list-type: set}
              map: {type: object, additionalProperties: {type: integer}, example: {a: 1}}
              open: {type: object, additionalProperties: true}
              port: {x-kubernetes-int-or-string: true, anyOf: [{type: integer}, {type: string}]}
              checked: {type: integer, x-kubernetes-validations: [{rule: self > 0}]}
