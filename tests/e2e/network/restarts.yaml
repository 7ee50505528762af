apiVersion: v1
kind: List
items:
- apiVersion: v1
  kind: Pod
  metadata: {name: a, labels: {app: web}}
  spec:
    nodeName: w1
    containers: [{name: main, image: "hactl.local/sample:1", ports: [{containerPort: 8080, hostPort: 8081}]}]
- apiVersion: v1
  kind: Service
  metadata: {name: web}
  spec:
    type: LoadBalancer
    clusterIP: 10.96.0.20
    loadBalancerIP: 192.0.2.15
    externalTrafficPolicy: Local
    healthCheckNodePort: 30093
    selector: {app: web}
    ports: [{name: http, port: 80, targetPort: 8080, nodePort: 30090}, {name: open, port: 90}]
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: sites}
  spec:
    rules:
    - {host: web.example, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {name: http}}}}]}}
    - {host: open.example, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {name: open}}}}]}}
- apiVersion: gateway.networking.k8s.io/v1
  kind: Gateway
  metadata: {name: public}
  spec:
    gatewayClassName: hactl
    addresses: [{type: IPAddress, value: 192.0.2.18}]
    listeners: [{name: http, port: 8080, protocol: HTTP}]
- apiVersion: gateway.networking.k8s.io/v1
  kind: HTTPRoute
  metadata: {name: web}
  spec: {parentRefs: [{name: public}], hostnames: [web.example], rules: [{backendRefs: [{name: web, port: 80}]}]}
