# Each kind of AppArmor profile takes effect, and a container whose profile is not loaded does not run.
# shellcheck shell=bash
shared_cluster
vm apparmor_parser --replace <<'END'
profile lab flags=(attach_disconnected) {
  file,
  signal,
  deny /forbidden w,
}
END

# NAME PROFILE
container() {
    local script='touch /forbidden 2>&- && result=allowed || result=denied; echo $(cat /proc/self/attr/current), write $result'
    echo "{name: $1, image: '$IMAGE', command: [sh, -c, '$script'], securityContext: {appArmorProfile: $2}}"
}
create <<END
apiVersion: v1
kind: Pod
metadata: {name: confined}
spec:
  nodeName: vm
  restartPolicy: Never
  containers:
  - $(container default null)
  - $(container local '{type: Localhost, localhostProfile: lab}')
  - $(container unconfined '{type: Unconfined}')
  - $(container missing '{type: Localhost, localhostProfile: missing}')
END

state() { field pod/confined ".status.containerStatuses[?(@.name==\"$1\")].state"; }
state_has() { state "$1" | grep -i "$2"; }
for name in default local unconfined; do await "the container $name has completed" state_has $name Completed; done
expect "no profile" "$(logs confined -c default)" "docker-default (enforce), write allowed"
expect "Localhost" "$(logs confined -c local)" "lab (enforce), write denied"
expect "Unconfined" "$(logs confined -c unconfined)" "unconfined, write allowed"
await "a profile that is not loaded keeps its container from starting" state_has missing apparmor
delete_pods
