# A folder of files is transformed twice by several pods (workloads.md). Any image with a shell and perl will do.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: files}
spec:
  accessModes: [ReadWriteOnce] # all pods come to one node; on a shared volume, with ReadWriteMany, they spread
  resources: {requests: {storage: 1Gi}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: fill}
spec:
  template:
    spec:
      restartPolicy: Never
      volumes: [{name: files, persistentVolumeClaim: {claimName: files}}]
      containers:
        - name: fill
          image: debian:12-slim
          workingDir: /files
          volumeMounts: [{name: files, mountPath: /files}]
          command: [sh, -ec, 'for word in ant bee cat dog eel fox gnu hen; do echo $word > $word.txt; done']
---
# By index: each pod takes every fourth file.
apiVersion: batch/v1
kind: Job
metadata:
  name: upper
  annotations: {hactl.io/start-after: job/fill}
spec:
  completionMode: Indexed
  completions: 4
  parallelism: 2
  backoffLimitPerIndex: 3
  template:
    spec:
      restartPolicy: Never
      volumes: [{name: files, persistentVolumeClaim: {claimName: files}}]
      containers:
        - name: upper
          image: debian:12-slim
          workingDir: /files
          volumeMounts: [{name: files, mountPath: /files}]
          command:
            - sh
            - -ec
            - |
              n=0
              for file in *.txt; do
                n=$((n + 1))
                [ $((n % 4)) = $JOB_COMPLETION_INDEX ] || continue
                tr a-z A-Z < $file > $file.upper
                echo $file
              done
---
# By queue: each pod takes the next file that is neither done nor locked. A lock ends with its pod, so the second
# round, which waits for the locks, picks up what a failed pod has left.
apiVersion: batch/v1
kind: Job
metadata:
  name: reverse
  annotations: {hactl.io/start-after: job/upper}
spec:
  parallelism: 3
  template:
    spec:
      restartPolicy: Never
      volumes: [{name: files, persistentVolumeClaim: {claimName: files}}]
      containers:
        - name: reverse
          image: debian:12-slim
          workingDir: /files
          volumeMounts: [{name: files, mountPath: /files}]
          command:
            - perl
            - -le
            - |
              opendir $folder, '.' or die $!;
              @queue = grep /\.upper$/, readdir $folder;
              ($try, $wait) = (6, 2);
              for $lock ($try, $wait) {
                for $file (@queue) {
                  open my $in, '+<', $file or die $!;
                  flock $in, $lock and not -e "$file.done" or next;
                  chomp($word = <$in>);
                  $word = reverse $word;
                  open my $out, '>', "$file.part" or die $!;
                  print $out $word;
                  close $out and rename "$file.part", "$file.done" or die $!;
                  print $word;
                }
              }
