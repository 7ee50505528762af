# The test opens ports 90 and 91 in the pods itself.
apiVersion: v1
kind: List
items:
- apiVersion: networking.k8s.io/v1
  kind: NetworkPolicy
  metadata: {name: guarded}
  spec:
    podSelector: {matchLabels: {name: guarded}}
    ingress: [{from: [{podSelector: {}}], ports: [{port: 90, protocol: UDP}]}]
    egress: [{to: [{podSelector: {}}], ports: [{port: 90, protocol: UDP}]}]
- &pod
  apiVersion: v1
  kind: Pod
  metadata: {name: guarded, labels: {name: guarded}}
  spec: &spec
    nodeName: m1
    tolerations: [{operator: Exists}]
    containers: [&container {name: main, image: "hactl.local/sample:1"}]
- <<: *pod
  metadata: {name: server, labels: {name: server}}
  spec: {<<: *spec, containers: [{<<: *container, ports: [{containerPort: 90, hostPort: 8090}]}]}
- {<<: *pod, metadata: {name: local}}
- {<<: *pod, metadata: {name: near}, spec: {<<: *spec, nodeName: m2}}
- {<<: *pod, metadata: {name: far}, spec: {<<: *spec, nodeName: m3}}
- &service
  apiVersion: v1
  kind: Service
  metadata: {name: both}
  spec:
    type: LoadBalancer
    ipFamilyPolicy: RequireDualStack
    selector: {name: server}
    ports: [{name: tcp, port: 90, nodePort: 30090}, {name: udp, port: 90, nodePort: 30090, protocol: UDP}]
- {<<: *service, metadata: {name: ipv4}, spec: &single {selector: {name: server}, ports: [{port: 90}]}}
- {<<: *service, metadata: {name: ipv6}, spec: {<<: *single, ipFamilies: [IPv6]}}
- {<<: *service, metadata: {name: headless}, spec: {<<: *single, clusterIP: None, ipFamilyPolicy: PreferDualStack}}
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: sites}
  spec:
    rules:
    - {host: ipv4.example, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: ipv4, port: {number: 90}}}}]}}
    - {host: ipv6.example, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: ipv6, port: {number: 90}}}}]}}
- apiVersion: gateway.networking.k8s.io/v1
  kind: Gateway
  metadata: {name: public}
  spec: {gatewayClassName: hactl, listeners: [{name: http, port: 80, protocol: HTTP}]}
- apiVersion: gateway.networking.k8s.io/v1
  kind: HTTPRoute
  metadata: {name: both}
  spec: {parentRefs: [{name: public}], hostnames: [both.example], rules: [{backendRefs: [{name: both, port: 90}]}]}
