# The three operators, each as one pod, and the Gateway that Traefik serves.
apiVersion: v1
kind: List
items:
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: ClusterRoleBinding
    metadata: {name: operators}
    roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
    subjects: [{kind: ServiceAccount, namespace: default, name: default}]
  - apiVersion: v1
    kind: Service
    metadata: {name: traefik}
    spec: {selector: {app: traefik}, ports: [{port: 80, targetPort: 8000}]}
  - apiVersion: v1
    kind: Service
    metadata: {name: greeter}
    spec: {selector: {app: greeter}, ports: [{port: 443, targetPort: 9443}]}
  - apiVersion: gateway.networking.k8s.io/v1
    kind: GatewayClass
    metadata: {name: traefik}
    spec: {controllerName: traefik.io/gateway-controller}
  - apiVersion: gateway.networking.k8s.io/v1
    kind: Gateway
    metadata: {name: web}
    spec: {gatewayClassName: traefik, listeners: [{name: web, protocol: HTTP, port: 8000}]}
  - apiVersion: v1
    kind: Pod
    metadata: {name: traefik, labels: {app: traefik}}
    spec:
      restartPolicy: Never
      containers:
        - name: main
          image: &image hactl.test/operators:1
          command:
            - /opt/bin/traefik
            - --global.checkNewVersion=false
            - --global.sendAnonymousUsage=false
            - --entryPoints.web.address=:8000
            - --providers.kubernetesCRD
            - --providers.kubernetesGateway
          readinessProbe: {tcpSocket: {port: 8000}, periodSeconds: 1}
  - apiVersion: v1
    kind: Pod
    metadata: {name: greeter, labels: {app: greeter}}
    spec:
      restartPolicy: Never
      containers:
        - name: main
          image: *image
          command: [/opt/bin/python, -m, kopf, run, --standalone, --all-namespaces, /greeter.py]
          readinessProbe: {tcpSocket: {port: 9443}, periodSeconds: 1}
          volumeMounts: [{name: tls, mountPath: /tls}]
      volumes: [{name: tls, secret: {secretName: greeter}}]
  - apiVersion: v1
    kind: Pod
    metadata: {name: counter}
    spec:
      restartPolicy: Never
      containers:
        - name: main
          image: *image
          command: [/e2e, --ignored, --nocapture, --exact, "operators::counter::run_in_pod"]
