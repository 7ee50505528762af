//! Applies restart policies and restart rules to exited containers.

use k8s_openapi::api::core::v1 as core;

use crate::runtime::{ContainerRole, RuntimeContainer};
use crate::spec::roles;

/// Returns whether the restart policy restarts this exited container.
pub fn restarts(pod: &core::Pod, ended: &RuntimeContainer, desired: &core::Container) -> bool {
    restarts_after(pod, desired, ended.effective_exit_code())
}

/// Returns whether a container that exited with `code` is restarted. Its own rules apply first, then its own policy,
/// then the pod's.
pub fn restarts_after(pod: &core::Pod, desired: &core::Container, code: i32) -> bool {
    match roles::role(pod, &desired.name) {
        // An init container is done after it has succeeded, and an ephemeral container runs only once.
        ContainerRole::Init if code == 0 => return false,
        ContainerRole::Ephemeral => return false,
        _ => {}
    }
    let own = desired.restart_policy.as_deref();
    if own.is_some() && desired.restart_policy_rules.iter().flatten().any(|rule| applies(rule, code)) {
        return true;
    }
    by_policy(own.unwrap_or_else(|| policy(pod)), code)
}

/// Returns whether the container is restarted after the kubelet has stopped it, for example because of a failed probe.
pub fn restarts_when_unhealthy(pod: &core::Pod, desired: &core::Container) -> bool {
    desired.restart_policy.as_deref().unwrap_or_else(|| policy(pod)) != "Never"
}

fn policy(pod: &core::Pod) -> &str {
    pod.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref()).unwrap_or("Always")
}

fn by_policy(policy: &str, code: i32) -> bool {
    match policy {
        "Never" => false,
        "OnFailure" => code != 0,
        _ => true,
    }
}

/// Returns whether a restart rule matches the exit code. Validation ensures that every rule's action is `Restart`.
fn applies(rule: &core::ContainerRestartRule, code: i32) -> bool {
    rule.exit_codes.as_ref().is_some_and(|codes| {
        let named = codes.values.iter().flatten().any(|value| *value == code);
        if codes.operator == "NotIn" { !named } else { named }
    })
}
