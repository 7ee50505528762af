# One component of the application in Git, with the placeholders NAME and RELEASE.
apiVersion: apps/v1
kind: Deployment
metadata: {name: NAME}
spec:
  replicas: 1
  selector: {matchLabels: {app: shop, component: NAME}}
  template:
    metadata: {labels: {app: shop, component: NAME, release: RELEASE}}
    spec:
      containers: [{name: main, image: "hactl.local/sample:1"}]
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: NAME}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: NAME}
  maxReplicas: 2
  # Every pod uses more than one byte, so the autoscaler goes to its maximum.
  metrics: [{type: Resource, resource: {name: memory, target: {type: AverageValue, averageValue: "1"}}}]
---
apiVersion: v1
kind: Service
metadata: {name: NAME}
spec: {selector: {component: NAME}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: NAME-RELEASE, labels: {app: shop}}
data: {source: git}
