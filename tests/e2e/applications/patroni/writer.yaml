# Inserts a row every second through the primary's Service. It has one connection, and ends at the first error.
apiVersion: v1
kind: Pod
metadata: {name: writer, labels: {app: writer}}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: hactl.test/patroni:1
      command:
        - sh
        - -c
        - while echo 'INSERT INTO writes VALUES (now());'; do sleep 1; done | psql --quiet --set ON_ERROR_STOP=1
      env:
        - {name: PGHOST, value: postgres}
        - {name: PGUSER, value: postgres}
        - {name: PGPASSWORD, valueFrom: {secretKeyRef: {name: postgres, key: password}}}
