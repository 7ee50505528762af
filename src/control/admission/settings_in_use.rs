//! Compares a change of the cluster's settings with what is in use: rejects one that would give an address two owners,
//! and warns of everything that stays as it was or stops working.

use std::net::{IpAddr, SocketAddr};

use ::settings::ClusterSettings;
use objects::{FieldError, FieldErrorType};
use serde_json::Value;
use state::State;
use state::resource::{CLAIMS, SERVICES, STORAGE_CLASSES};

use super::{AdmissionError, AdmissionRequest, pod_security, settings_retention};
use crate::failover::health::taints::added_toleration_seconds;
use crate::network::addresses::{self, Source};
use crate::network::{self, node_addresses};
use crate::object::header::ClaimHeader;
use crate::{ClusterNetworkSettings, Settings, cluster_settings, storage};

/// Returns the old and the new settings if the request changes them.
fn change(request: &AdmissionRequest<'_>) -> Option<(ClusterSettings, ClusterSettings)> {
    if !super::cluster_settings::matches(request) {
        return None;
    }

    let parse = |object: &Value| ClusterSettings::from_stored(&cluster_settings::texts(object));
    let old = parse(request.old?);
    let new = parse(&*request.object);
    (old != new).then_some((old, new))
}

pub(super) fn validate(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let Some((old, new)) = change(request) else { return Ok(()) };
    let quota = settings_retention::quota_conflict(state.memory_bytes(), state.quota(), &old, &new);
    let quota = quota.map(|message| ("store-quota", message));
    let old = Settings::default().with_cluster(&old);
    let new = Settings::default().with_cluster(&new);
    let Some((name, message)) =
        quota.or_else(|| conflict(state, &request.settings.masters, &old.network, &new.network))
    else {
        return Ok(());
    };
    let field = format!("data[{name}]");
    Err(AdmissionError::Invalid(vec![FieldError::new(field.as_str(), FieldErrorType::Forbidden, message)]))
}

/// Returns the name of a setting that gains an address with another owner, and the explanation.
fn conflict(
    state: &State,
    masters: &[SocketAddr],
    old: &ClusterNetworkSettings,
    new: &ClusterNetworkSettings,
) -> Option<(&'static str, String)> {
    let virtual_ip = if new.virtual_ip == old.virtual_ip { None } else { new.virtual_ip };
    let is_added = |address: IpAddr| {
        new.load_balancer_pool.overlaps(address.into()) && !old.load_balancer_pool.overlaps(address.into())
    };
    for used in addresses::in_use(state) {
        let address = used.address;
        if virtual_ip == Some(address) {
            return Some(("virtual-ip", format!("the address {used} is in use")));
        }
        if is_added(address) && used.source == Source::ExternalIps {
            return Some(("load-balancer-pool", format!("the external IP {used} is in use")));
        }
    }

    let nodes = node_addresses::owners(state);
    let mut machines = nodes.keys().copied().chain(masters.iter().map(SocketAddr::ip));
    if let Some(address) = machines.find(|address| is_added(*address)) {
        let message = format!("{address} is the address of a machine; without a pool, the nodes' addresses are used");
        return Some(("load-balancer-pool", message));
    }

    let address = virtual_ip?;
    Some(("virtual-ip", format!("{address} is the address of node {}", nodes.get(&address)?)))
}

pub(super) fn warnings(request: &AdmissionRequest<'_>, state: &State) -> Vec<String> {
    let Some((old, new)) = change(request) else { return Vec::new() };
    let defaults = Settings::default();
    let mut warnings = consequences(state, &defaults.with_cluster(&old), &defaults.with_cluster(&new));
    warnings.extend(settings_retention::warnings(&old, &new));
    warnings
}

fn consequences(state: &State, old: &Settings, new: &Settings) -> Vec<String> {
    let mut warnings = Vec::new();
    let allowed = addresses::in_use(state).filter(|used| used.is_allowed(&old.network));
    for notice in addresses::notices(allowed, &new.network) {
        warnings.push(format!("{}. {}", notice.message, notice.remedy));
    }

    if let Some(address) = old.network.virtual_ip
        && new.network.virtual_ip != Some(address)
    {
        warnings.push(format!(
            "virtual-ip: the API is no longer served on {address}. Update the kubeconfigs and DNS records that name it"
        ));
    }

    let has_sites = state.get(&SERVICES.key(network::SYSTEM_NAMESPACE, network::INGRESS_SERVICE)).is_some();
    if has_sites && old.network.builtin_ingress_ports && !new.network.builtin_ingress_ports {
        let message = "builtin-ingress-ports: the built-in Ingress and Gateways leave ports 80 and 443 of the nodes";
        warnings.push(message.to_owned());
    }

    let seconds = added_toleration_seconds(old);
    if seconds != added_toleration_seconds(new) {
        warnings.push(format!(
            "pod-eviction-timeout: existing pods tolerate a failed node for {seconds}s until they are created again"
        ));
    }

    warnings.extend(storage_class_warning(state, old, new));
    warnings.extend(pod_security::default_level_warnings(old.pod_security_enforce, new.pod_security_enforce, state));
    warnings
}

fn storage_class_warning(state: &State, old: &Settings, new: &Settings) -> Option<String> {
    if old.builtin_storage_class == new.builtin_storage_class {
        return None;
    }
    let (class, _) = storage::builtin_class(new);
    if new.builtin_storage_class {
        let has_class = state.list(STORAGE_CLASSES, None).next().is_some();
        return has_class
            .then(|| format!("builtin-storage-class: {class} is created only when no StorageClass exists"));
    }

    let mut claims = state.list(CLAIMS, None);
    let (key, _) = claims.find(|(_, claim)| ClaimHeader::new(claim).storage_class() == class)?;
    Some(format!(
        "builtin-storage-class: claims such as {}/{} use the class {class}. Their volumes keep working, but none is \
         provisioned or expanded until a class has that name",
        key.namespace, key.name
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use state::resource::{NAMESPACES, NODES, PODS};

    use super::*;
    use crate::harness::{ControllerTestHarness, named, node, pod, with};

    /// Returns the test cluster's settings with changes of the form `name=value name=value`.
    fn settings_with(changes: &str) -> Settings {
        let all = format!("load-balancer-pool=192.0.2.10-12 external-ips=192.0.2.20-21 virtual-ip=192.0.2.9 {changes}");
        let pairs = all.split_whitespace().filter_map(|pair| pair.split_once('='));
        let texts = pairs.map(|(name, text)| (name.to_owned(), text.to_owned())).collect();
        Settings::default().with_cluster(&ClusterSettings::parse(&texts).expect(changes))
    }

    fn world() -> ControllerTestHarness {
        let mut world = ControllerTestHarness::new();
        world.settings.network = settings_with("").network;
        let service = json!({"type": "LoadBalancer", "externalIPs": ["192.0.2.20"], "ports": [{"port": 80}]});
        world.create(SERVICES, named("web", service));
        let claim = json!({
            "storageClassName": "local-path",
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}},
        });
        world.create(CLAIMS, named("data", claim));
        world.settle();
        world
    }

    #[test]
    fn a_change_warns_only_of_what_is_in_use() {
        let world = world();
        let warn = |changes: &str| consequences(&world.state, &settings_with(""), &settings_with(changes));
        assert!(warn("load-balancer-pool=192.0.2.10 external-ips=192.0.2.20 pod-eviction-timeout=1m").is_empty());
        for (changes, expected) in [
            ("load-balancer-pool=192.0.2.11", "192.0.2.10 of Service default/web"),
            ("external-ips=192.0.2.21", "192.0.2.20 of Service default/web"),
            ("virtual-ip=192.0.2.8", "192.0.2.9"),
            ("builtin-storage-class=off", "default/data"),
            ("pod-eviction-timeout=10m", "300s"),
        ] {
            let warnings = warn(changes);
            assert!(warnings.len() == 1 && warnings[0].contains(expected), "{changes}: {warnings:?}");
        }
    }

    #[test]
    fn a_stricter_default_for_pod_security_names_the_namespaces_that_violate_it() {
        let mut world = ControllerTestHarness::new();
        let labels = json!({"pod-security.kubernetes.io/enforce": "privileged"});
        world.create(NAMESPACES, json!({"metadata": {"name": "agents", "labels": labels}}));
        for (namespace, name, has_host_pid) in
            [("agents", "a", true), ("default", "plain", false), ("kube-system", "a", true), ("kube-system", "b", true)]
        {
            let object = with(pod(name, json!({})), "spec.hostPID", has_host_pid.into());
            world.create(PODS, with(object, "metadata.namespace", namespace.into()));
        }

        for (old, new, expected) in [
            ("privileged", "baseline", &["kube-system/a"][..]),
            ("baseline", "restricted", &["default/plain", "kube-system/a"]),
            ("restricted", "baseline", &[]),
        ] {
            let [old, new] = [old, new].map(|level| settings_with(&format!("pod-security-enforce={level}")));
            let warnings = consequences(&world.state, &old, &new);
            assert_eq!(warnings.len(), expected.len(), "{warnings:?}");
            assert!(warnings.iter().zip(expected).all(|(warning, pod)| warning.contains(pod)), "{warnings:?}");
        }
    }

    #[test]
    fn no_address_gets_a_second_owner() {
        let mut world = world();
        let masters = [SocketAddr::from(([192, 0, 2, 30], 6443))];
        let key = world.create(NODES, node("public"));
        let external = json!([{"type": "ExternalIP", "address": "192.0.2.40"}]);
        world.put(&with(world.object(&key), "status.addresses", external), &key);
        for (changes, expected) in [
            ("load-balancer-pool=192.0.2.10-19 virtual-ip=192.0.2.21", None),
            ("load-balancer-pool=192.0.2.10-20", Some("load-balancer-pool")),
            ("load-balancer-pool=192.0.2.11 virtual-ip=192.0.2.10", Some("virtual-ip")),
            ("load-balancer-pool=192.0.2.30-31", Some("load-balancer-pool")),
            ("load-balancer-pool=192.0.2.39-41", Some("load-balancer-pool")),
            ("virtual-ip=192.0.2.20", Some("virtual-ip")),
        ] {
            let found = conflict(&world.state, &masters, &settings_with("").network, &settings_with(changes).network);
            assert_eq!(found.map(|(name, _)| name), expected, "{changes}");
        }
    }
}
