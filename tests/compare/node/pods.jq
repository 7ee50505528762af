# What steps.sh and the conditions of scenarios.txt know about pods.

# In a container, a probe or a hook, `run` is a script for sh, with the functions of make-images. A container has the
# image hactl.test/shell:1 unless it names another, and mounts /notes.
def expand:
    def command: ["sh", "-c", ". /etc/functions; " + .run];
    def container:
        {image: "hactl.test/shell:1"} + .
        | .volumeMounts += [{name: "notes", mountPath: "/notes"}]
        | if .run then .command = command | del(.run) else . end;
    .spec.volumes += [{name: "notes", hostPath: {path: "/srv/\(env.SCENARIO)"}}]
    | (.spec.containers[], .spec.initContainers[]?) |= container
    | walk(if type == "object" and .run then .exec.command = command | del(.run) else . end);

# The pod of a watch event, if it is $pod in the same or a later state.
def not_before($pod):
    .object + {deleted: (.type == "DELETED")}
    | select(.metadata.uid == $pod.metadata.uid)
    | select((.metadata.resourceVersion | tonumber) >= ($pod.metadata.resourceVersion | tonumber));

def statuses: .status | .initContainerStatuses, .containerStatuses, .ephemeralContainerStatuses | .[]?;
def container($name): statuses | select(.name == $name);
def condition($type): .status.conditions[]? | select(.type == $type);

def ready: any(condition("Ready"); .status == "True");
def ended: .status.phase | IN("Succeeded", "Failed");
def running($name): any(container($name); .state.running);
def waiting($name; $reason): any(container($name); .state.waiting.reason == $reason);
def restarted($name; $count): any(container($name); .restartCount >= $count);

def words: map(select(. != null and . != false) | tostring) | join(" ");
def state: to_entries[] | [.key, .value.reason, .value.exitCode] | words;

# Leaves out PodReadyToStartContainers, which changes at no fixed time after the last container has ended.
def summary:
    ([.status.phase, .status.reason] | words),
    ([condition("Initialized", "ContainersReady", "Ready") | [.type, .status, .reason] | words] | join(", ")),
    (statuses | "\(.name): " + ([
        (.state | state),
        (select(.started) | "started"),
        (select(.ready) | "ready"),
        (select(.restartCount > 0) | "restarts \(.restartCount)"),
        "last \(.lastState | state)"
    ] | join(", ")));

# On a busy machine, a kubelet reports that its cache of a ConfigMap or Secret is late.
def events:
    [.items[] | select(.message | contains("failed to sync") | not) | [.type, .reason, .involvedObject.fieldPath] | words]
    | unique[];

# The claims of a token.
def claims: split(".")[1] | gsub("-"; "+") | gsub("_"; "/") | @base64d | fromjson;
def lifetimes:
    .sub,
    "valid for \(.exp - .iat) s",
    "bound to \(.["kubernetes.io"] | del(.warnafter) | keys | join(", "))",
    (.iat as $issued | .["kubernetes.io"].warnafter | values | "stale after \(. - $issued) s");
