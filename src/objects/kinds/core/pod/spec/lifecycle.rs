//! Validation of a pod's lifecycle fields: init containers and sidecars, hooks, probes, restart rules, deadline and
//! readiness gates.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{PodSpecScope, names_of, validate_container, validate_optional_enum, validate_unique_host_ports};
use crate::{FieldErrors, FieldRef, meta, names};

const ONLY_SIDECARS: &str = "may not be set for init containers without restartPolicy=Always";
/// Maximum value of a pod's `activeDeadlineSeconds`.
const MAX_DEADLINE_SECONDS: i64 = i32::MAX as i64;
const MAX_RESTART_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;
const PROBES: [&str; 3] = ["livenessProbe", "readinessProbe", "startupProbe"];
/// Valid values of a container's `stopSignal`, in the order in which error messages list them.
const SIGNALS: &str = "\
    SIGABRT SIGALRM SIGBUS SIGCHLD SIGCLD SIGCONT SIGFPE SIGHUP SIGILL SIGINT SIGIO SIGIOT SIGKILL SIGPIPE \
    SIGPOLL SIGPROF SIGPWR SIGQUIT SIGRTMAX SIGRTMAX-1 SIGRTMAX-10 SIGRTMAX-11 SIGRTMAX-12 SIGRTMAX-13 \
    SIGRTMAX-14 SIGRTMAX-2 SIGRTMAX-3 SIGRTMAX-4 SIGRTMAX-5 SIGRTMAX-6 SIGRTMAX-7 SIGRTMAX-8 SIGRTMAX-9 \
    SIGRTMIN SIGRTMIN+1 SIGRTMIN+10 SIGRTMIN+11 SIGRTMIN+12 SIGRTMIN+13 SIGRTMIN+14 SIGRTMIN+15 SIGRTMIN+2 \
    SIGRTMIN+3 SIGRTMIN+4 SIGRTMIN+5 SIGRTMIN+6 SIGRTMIN+7 SIGRTMIN+8 SIGRTMIN+9 SIGSEGV SIGSTKFLT SIGSTOP \
    SIGSYS SIGTERM SIGTRAP SIGTSTP SIGTTIN SIGTTOU SIGURG SIGUSR1 SIGUSR2 SIGVTALRM SIGWINCH SIGXCPU SIGXFSZ";

/// Returns whether an init container is a sidecar, which keeps running alongside the app containers.
pub(crate) fn is_sidecar(container: &Value) -> bool {
    meta::text(container, &["restartPolicy"]) == "Always"
}

pub(super) fn validate(scope: &PodSpecScope<'_>, errors: &mut FieldErrors) {
    let spec = &scope.spec;
    for container in spec.field("containers").items() {
        validate_hooks_and_probes(&container, spec, errors);
        validate_restart_policy(&container, errors);
    }
    validate_init_containers(scope, errors);
    let deadline = spec.field("activeDeadlineSeconds");
    if deadline.int().is_some_and(|seconds| !(1..=MAX_DEADLINE_SECONDS).contains(&seconds)) {
        errors.push(deadline.invalid(format!("must be between 1 and {MAX_DEADLINE_SECONDS}, inclusive")));
    }
    for gate in spec.field("readinessGates").items() {
        gate.field("conditionType").check(names::qualified_name, errors);
    }
}

fn validate_init_containers(scope: &PodSpecScope<'_>, errors: &mut FieldErrors) {
    let spec = &scope.spec;
    let mut used_names = names_of(spec, "containers");
    for container in spec.field("initContainers").items() {
        validate_container(&container, scope, &mut used_names, errors);
        // Without a policy of its own, Kubernetes neither validates nor applies the rules of an init container.
        if container.field("restartPolicy").is_set() {
            validate_restart_policy(&container, errors);
        }
        // Init containers run one at a time, so they may use the same host port.
        validate_unique_host_ports(&container.field("ports"), &mut BTreeSet::new(), errors);
        if is_sidecar(container.value) {
            validate_hooks_and_probes(&container, spec, errors);
        } else {
            let forbidden = ["lifecycle"].into_iter().chain(PROBES).map(|field| container.field(field));
            errors.extend(forbidden.filter(FieldRef::is_set).map(|at| at.forbidden(ONLY_SIDECARS)));
        }
    }
}

/// Validates the lifecycle hooks, stop signal and probes of an app container or sidecar.
fn validate_hooks_and_probes(container: &FieldRef<'_>, spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let hooks = container.field("lifecycle");
    for hook in ["postStart", "preStop"].map(|hook| hooks.field(hook)) {
        if hook.is_set() {
            validate_handler(&hook, &["exec", "httpGet", "tcpSocket", "sleep"], spec, errors);
        }
    }
    let signal = hooks.field("stopSignal");
    if signal.is_set() && spec.fields(&["os", "name"]).is_empty() {
        errors.push(signal.forbidden("may not be set for containers with empty `spec.os.name`"));
    } else if signal.is_set() {
        signal.one_of(&SIGNALS.split_whitespace().collect::<Vec<_>>(), true, errors);
    }
    for field in PROBES {
        let at = container.field(field);
        if at.is_set() {
            validate_probe(&at, field, spec, errors);
        }
    }
}

fn validate_probe(probe: &FieldRef<'_>, field: &str, spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    validate_handler(probe, &["exec", "httpGet", "tcpSocket", "grpc"], spec, errors);
    for field in ["initialDelaySeconds", "timeoutSeconds", "periodSeconds", "successThreshold", "failureThreshold"] {
        probe.field(field).non_negative(errors);
    }
    let grace = probe.field("terminationGracePeriodSeconds");
    if grace.int().is_some_and(|seconds| seconds <= 0) {
        errors.push(grace.invalid("must be greater than 0"));
    }
    let threshold = probe.field("successThreshold");
    if field == "readinessProbe" {
        if grace.is_set() {
            errors.push(grace.invalid("must not be set for readinessProbes"));
        }
    } else if threshold.int().is_some_and(|times| times != 1) {
        errors.push(threshold.invalid("must be 1"));
    }
}

/// Validates that a probe or hook has exactly one valid handler.
fn validate_handler(at: &FieldRef<'_>, kinds: &[&str], spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut given = kinds.iter().map(|kind| (*kind, at.field(kind))).filter(|(_, action)| action.is_set());
    match given.next() {
        Some((kind, first)) => validate_action(kind, &first, spec, errors),
        None => errors.push(at.required("must specify a handler type")),
    }
    errors.extend(given.map(|(_, extra)| extra.forbidden("may not specify more than 1 handler type")));
}

fn validate_action(kind: &str, action: &FieldRef<'_>, spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    match kind {
        "exec" if action.field("command").is_empty() => errors.push(action.field("command").required("")),
        "httpGet" => validate_http_get(action, errors),
        "tcpSocket" | "grpc" => validate_port(&action.field("port"), errors),
        "sleep" => {
            let seconds = action.field("seconds").int().unwrap_or(0);
            let grace = spec.field("terminationGracePeriodSeconds").int();
            if let Some(grace) = grace.filter(|grace| !(0..=*grace).contains(&seconds)) {
                let why = format!("must be non-negative and less than terminationGracePeriodSeconds ({grace})");
                errors.push(action.invalid_value(seconds, why));
            }
        }
        _ => {}
    }
}

fn validate_http_get(get: &FieldRef<'_>, errors: &mut FieldErrors) {
    if get.field("path").is_empty() {
        errors.push(get.field("path").required(""));
    }
    validate_port(&get.field("port"), errors);
    get.field("scheme").supported(&["HTTP", "HTTPS"], errors);
    for header in get.field("httpHeaders").items() {
        let text = header.field("name").text();
        if text.is_empty() || !text.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-') {
            errors.push(get.field("httpHeaders").invalid_value(
                text,
                "a valid HTTP header must consist of alphanumeric characters or '-' (e.g. 'X-Header-Name', regex used for validation is '[-A-Za-z0-9]+')",
            ));
        }
    }
}

/// Validates a port that is given by number or by name.
fn validate_port(port: &FieldRef<'_>, errors: &mut FieldErrors) {
    match port.value {
        Value::String(_) => port.check(names::port_name, errors),
        Value::Number(_) => {
            errors.extend(names::port(port.int().unwrap_or(0)).into_iter().map(|why| port.invalid(why)))
        }
        _ => errors.push(port.invalid_value(0, "must be between 1 and 65535, inclusive")),
    }
}

/// Validates a container's `restartPolicy` and `restartPolicyRules`.
fn validate_restart_policy(container: &FieldRef<'_>, errors: &mut FieldErrors) {
    let policy = container.field("restartPolicy");
    let rules = container.field("restartPolicyRules");
    validate_optional_enum(&policy, &["Always", "Never", "OnFailure"], errors);
    if !rules.is_empty() && !policy.is_set() {
        errors.push(policy.required("must specify restartPolicy when restart rules are used"));
    }
    rules.max_items(MAX_RESTART_RULES, errors);
    for rule in rules.items() {
        rule.field("action").supported(&["Restart", "RestartAllContainers"], errors);
        let codes = rule.field("exitCodes");
        if codes.is_set() {
            codes.field("operator").supported(&["In", "NotIn"], errors);
            codes.field("values").max_items(MAX_EXIT_CODES, errors);
        } else {
            errors.push(codes.required("must be specified"));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Asserts the validation errors of a spec with one container, a 30 s grace period and the given fields.
    fn check(members: Value, expected: &[&str]) {
        let mut spec = json!({"terminationGracePeriodSeconds": 30, "containers": [{"name": "c"}]});
        crate::patch::merge(&mut spec, &members).expect("an object");
        for list in ["containers", "initContainers"] {
            for container in meta::list_mut(&mut spec, &[list]) {
                for (field, value) in
                    [("image", "i"), ("imagePullPolicy", "Always"), ("terminationMessagePolicy", "File")]
                {
                    meta::set_if_absent(container, &[field], value.into());
                }
            }
        }
        let mut errors = FieldErrors::default();
        validate(&PodSpecScope::validate(&FieldRef::root(&spec), None, &mut errors), &mut errors);
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(errors.len(), expected.len(), "{members}: {errors:#?}");
        for (error, expected) in errors.iter().zip(expected) {
            assert!(error.starts_with(expected), "{error}\nis not {expected}");
        }
    }

    fn with_main_container(members: Value) -> Value {
        let mut container = json!({"name": "c"});
        crate::patch::merge(&mut container, &members).expect("an object");
        json!({"os": {"name": "linux"}, "containers": [container]})
    }

    #[test]
    fn init_containers_and_sidecars() {
        let inits = |inits: Value| json!({"initContainers": inits});
        let probe = json!({"tcpSocket": {"port": "web"}});
        check(inits(json!([{"name": "a"}, {"name": "b", "restartPolicy": "OnFailure"}])), &[]);
        check(inits(json!([{"name": "a", "restartPolicy": "Always", "startupProbe": probe}])), &[]);
        check(
            inits(json!([{"name": "a"}, {"name": "c"}, {"name": "a"}])),
            &["initContainers[1].name: Duplicate value: \"c\"", "initContainers[2].name: Duplicate value: \"a\""],
        );
        let forbidden = "Forbidden: may not be set for init containers without restartPolicy=Always";
        check(
            inits(json!([{"name": "a", "startupProbe": probe, "lifecycle": {}}])),
            &[
                &format!("initContainers[0].lifecycle: {forbidden}"),
                &format!("initContainers[0].startupProbe: {forbidden}"),
            ],
        );
    }

    #[test]
    fn hooks_and_probes() {
        let hook = |hook: Value| with_main_container(json!({"lifecycle": {"preStop": hook}}));
        check(hook(json!({"sleep": {"seconds": 30}})), &[]);
        check(hook(json!({"tcpSocket": {"port": 1}})), &[]);
        check(
            hook(json!({"sleep": {"seconds": 31}})),
            &[
                "containers[0].lifecycle.preStop.sleep: Invalid value: 31: must be non-negative and less than terminationGracePeriodSeconds (30)",
            ],
        );
        check(hook(json!({})), &["containers[0].lifecycle.preStop: Required value: must specify a handler type"]);
        check(
            hook(json!({"exec": {"command": ["x"]}, "sleep": {"seconds": 1}})),
            &["containers[0].lifecycle.preStop.sleep: Forbidden: may not specify more than 1 handler type"],
        );
        check(with_main_container(json!({"lifecycle": {"stopSignal": "SIGRTMIN+3"}})), &[]);
        check(
            with_main_container(json!({"lifecycle": {"stopSignal": "TERM"}})),
            &["containers[0].lifecycle.stopSignal: Unsupported value: \"TERM\": supported values: \"SIGABRT\","],
        );
        check(
            json!({"containers": [{"name": "c", "lifecycle": {"stopSignal": "SIGUSR1"}}]}),
            &["containers[0].lifecycle.stopSignal: Forbidden: may not be set for containers with empty `spec.os.name`"],
        );
        let grpc = json!({"grpc": {"port": 5000}, "terminationGracePeriodSeconds": 5});
        check(with_main_container(json!({"livenessProbe": grpc, "startupProbe": grpc})), &[]);
        check(
            with_main_container(json!({"readinessProbe": grpc})),
            &[
                "containers[0].readinessProbe.terminationGracePeriodSeconds: Invalid value: 5: must not be set for readinessProbes",
            ],
        );
        check(
            with_main_container(json!({"startupProbe": {"grpc": {"port": 0}, "successThreshold": 2}})),
            &[
                "containers[0].startupProbe.grpc.port: Invalid value: 0: must be between 1 and 65535, inclusive",
                "containers[0].startupProbe.successThreshold: Invalid value: 2: must be 1",
            ],
        );
    }

    #[test]
    fn restarts_deadlines_and_gates() {
        let rule = json!({"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}});
        check(with_main_container(json!({"restartPolicy": "Never", "restartPolicyRules": [rule]})), &[]);
        check(
            with_main_container(json!({"restartPolicyRules": [rule]})),
            &["containers[0].restartPolicy: Required value: must specify restartPolicy when restart rules are used"],
        );
        check(
            with_main_container(json!({"restartPolicy": "Sometimes", "restartPolicyRules": [{"action": "Stop"}]})),
            &[
                "containers[0].restartPolicy: Unsupported value: \"Sometimes\"",
                "containers[0].restartPolicyRules[0].action: Unsupported value: \"Stop\"",
                "containers[0].restartPolicyRules[0].exitCodes: Required value: must be specified",
            ],
        );
        check(json!({"activeDeadlineSeconds": 1, "readinessGates": [{"conditionType": "example.com/up"}]}), &[]);
        check(
            json!({"activeDeadlineSeconds": 0, "readinessGates": [{"conditionType": "a b"}]}),
            &[
                "activeDeadlineSeconds: Invalid value: 0: must be between 1 and 2147483647, inclusive",
                "readinessGates[0].conditionType: Invalid value: \"a b\"",
            ],
        );
    }
}
