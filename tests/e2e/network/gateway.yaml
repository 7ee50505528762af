apiVersion: v1
kind: List
items:
- apiVersion: gateway.networking.k8s.io/v1
  kind: Gateway
  metadata: {name: public}
  spec:
    gatewayClassName: hactl
    addresses: [{type: IPAddress, value: 192.0.2.18}]
    listeners:
    - {name: http, port: 8080, protocol: HTTP, allowedRoutes: {namespaces: {from: All}}}
    - {name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: site}]}}
- apiVersion: gateway.networking.k8s.io/v1
  kind: HTTPRoute
  metadata: {name: canary}
  spec:
    parentRefs: [{name: public}]
    hostnames: [trio.example]
    rules:
    - backendRefs: [{name: only-a, port: 8080, weight: 9}, {name: only-b, port: 8080, weight: 0}, {name: only-c, port: 8080, weight: 1}]
# The Ingress `default/sites` owns this host.
- apiVersion: gateway.networking.k8s.io/v1
  kind: HTTPRoute
  metadata: {name: intruder, namespace: other}
  spec:
    parentRefs: [{name: public, namespace: default, sectionName: http}]
    hostnames: [web.example]
    rules: [{filters: [{type: RequestRedirect, requestRedirect: {hostname: elsewhere.example}}]}]
