apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: Namespace, metadata: {name: other, labels: {team: other}}}
- &pod
  apiVersion: v1
  kind: Pod
  metadata: {name: a, labels: {app: trio, name: a}}
  spec: &spec
    nodeName: w1
    tolerations: [{operator: Exists}]
    containers: [{name: main, image: "hactl.local/sample:1", ports: [{name: http, containerPort: 8080, hostPort: 8081}]}]
- {<<: *pod, metadata: {name: b, labels: {app: trio, name: b}}, spec: {<<: *spec, nodeName: w2, hostname: bob, subdomain: each}}
- {<<: *pod, metadata: {name: c, labels: {app: trio, name: c}}, spec: {<<: *spec, nodeName: w3}}
- <<: *pod
  metadata: {name: shell, namespace: other}
  spec: {<<: *spec, containers: [{name: main, image: "hactl.test/tools:1", command: [sleep, "100000"]}]}
- &service
  apiVersion: v1
  kind: Service
  metadata: {name: trio}
  spec: &trio {clusterIP: 10.96.0.20, selector: {app: trio}, ports: [{port: 80, targetPort: http}]}
- {<<: *service, metadata: {name: sticky}, spec: {<<: *trio, clusterIP: 10.96.0.21, sessionAffinity: ClientIP}}
- {<<: *service, metadata: {name: near}, spec: {<<: *trio, clusterIP: 10.96.0.22, internalTrafficPolicy: Local}}
- {<<: *service, metadata: {name: empty}, spec: {<<: *trio, clusterIP: 10.96.0.23, selector: {app: none}}}
- {<<: *service, metadata: {name: each}, spec: {<<: *trio, clusterIP: None}}
- {<<: *service, metadata: {name: alias}, spec: {type: ExternalName, externalName: trio.default.svc.cluster.local}}
- <<: *service
  metadata: {name: one}
  spec:
    type: LoadBalancer
    clusterIP: 10.96.0.24
    loadBalancerIP: 192.0.2.15
    externalIPs: [203.0.113.1]
    selector: {name: a}
    ports:
    - {name: tcp, port: 90, nodePort: 30090}
    - {name: udp, port: 90, nodePort: 30090, protocol: UDP}
    - {name: sctp, port: 90, protocol: SCTP}
    - {name: taken, port: 91, targetPort: 90, nodePort: 30091}
- <<: *service
  metadata: {name: local}
  spec:
    type: LoadBalancer
    loadBalancerIP: 192.0.2.16
    loadBalancerSourceRanges: [192.0.2.1/32]
    externalTrafficPolicy: Local
    healthCheckNodePort: 30093
    selector: {name: a}
    ports: [{port: 90, nodePort: 30092}]
- {<<: *service, metadata: {name: strangers}, spec: {type: LoadBalancer, loadBalancerIP: 192.0.2.20, ports: [{port: 80}]}}
- {<<: *service, metadata: {name: by-hand}, spec: {clusterIP: 10.96.0.25, ports: [{port: 80}]}}
- apiVersion: discovery.k8s.io/v1
  kind: EndpointSlice
  metadata: {name: by-hand, labels: {kubernetes.io/service-name: by-hand}}
  addressType: IPv4
  ports: [{port: 90}]
  endpoints: [{addresses: [192.0.2.1]}]
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: sites}
  spec:
    tls: [{hosts: [trio.example], secretName: site}]
    rules:
    - {host: trio.example, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: trio, port: {number: 80}}}}]}}
    - {host: web.example, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: sample, port: {name: http}}}}]}}
