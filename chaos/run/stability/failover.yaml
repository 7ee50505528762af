# The StatefulSets whose machine is powered off. Neither has a local claim, so both can move.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: fenced}
spec:
  serviceName: fenced
  selector: {matchLabels: {app: fenced}}
  template:
    metadata: {labels: {app: fenced}, annotations: {hactl.io/at-most-once: "true"}}
    spec:
      containers: [{name: fenced, image: "hactl.local/sample:1"}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: waiting}
spec:
  serviceName: waiting
  selector: {matchLabels: {app: waiting}}
  template:
    metadata: {labels: {app: waiting}}
    spec:
      containers: [{name: waiting, image: "hactl.local/sample:1"}]
