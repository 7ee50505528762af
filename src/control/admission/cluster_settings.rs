//! Validates the ConfigMap with the cluster's settings: every version of it is valid, and it can be neither removed nor
//! frozen. [`super::reserved_objects`] decides who may change it.

use std::net::{IpAddr, Ipv6Addr};

use k8s_openapi::api::core::v1::ConfigMap;
use objects::typed::TypedJson as _;
use objects::{FieldError, FieldErrorType, meta};
use serde_json::Value;
use settings::ClusterSettings;
use state::State;
use state::resource::{CONFIG_MAPS, NODES};

use super::node_restriction::{HOLLOW, WIREGUARD_KEY};
use super::{AdmissionError, AdmissionOperation, AdmissionRequest};
use crate::object::header::NodeHeader;
use crate::object::{json, record, resource_of};
use crate::{cluster_settings, network};

/// Returns whether the request is about the ConfigMap.
pub(super) fn matches(request: &AdmissionRequest<'_>) -> bool {
    resource_of(request.kind) == CONFIG_MAPS
        && meta::namespace(request.object) == settings::NAMESPACE
        && meta::name(request.object) == settings::NAME
}

/// Keeps the fixed settings that an update omits, as a Service keeps its cluster IP, and records who changes the data.
pub(super) fn complete(request: &mut AdmissionRequest<'_>, _: &State) -> Result<(), AdmissionError> {
    let Some(old) = request.old else { return Ok(()) };
    if !matches(request) {
        return Ok(());
    }
    for setting in settings::definitions().iter().filter(|setting| setting.is_immutable) {
        if json::entry(request.object, "data", setting.name).is_none()
            && let Some(fixed) = json::entry(old, "data", setting.name)
        {
            json::set_entry(request.object, "data", setting.name, fixed.into());
        }
    }

    let path = ["metadata", "annotations", cluster_settings::CHANGED_BY];
    if cluster_settings::texts(request.object) == cluster_settings::texts(old) {
        meta::copy(request.object, old, &path);
    } else {
        meta::set(request.object, &path, request.user.name.as_str().into());
    }
    Ok(())
}

pub(super) fn validate(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    if !matches(request) {
        return Ok(());
    }
    check_operation(request, state).map_err(|reason| AdmissionError::Forbidden(reason.to_owned()))?;
    if request.operation == AdmissionOperation::Delete {
        return Ok(());
    }

    let mut errors = forbidden_fields(&ConfigMap::from_json(request.object)?);
    if let Err(error) = check_data(request, state) {
        errors.push(FieldError::new(format!("data[{}]", error.name()), FieldErrorType::Invalid, error.to_string()));
    }
    if errors.is_empty() { Ok(()) } else { Err(AdmissionError::Invalid(errors)) }
}

fn check_operation(request: &AdmissionRequest<'_>, state: &State) -> Result<(), &'static str> {
    let stored = state.get(&cluster_settings::key());
    match request.operation {
        // An earlier object would take the place of the settings that `init` was given.
        AdmissionOperation::Create if stored.is_none() => {
            Err("the masters have not stored the cluster's settings yet; try again")
        }
        // The leader replaces an unreadable object once it is deleted.
        AdmissionOperation::Delete if stored.is_none_or(|stored| record::parse_or_skip(stored).is_some()) => {
            Err("the cluster's settings cannot be deleted; `hactl settings unset` restores a default")
        }
        _ => Ok(()),
    }
}

fn forbidden_fields(map: &ConfigMap) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut forbid = |field: &str, reason: &str| errors.push(FieldError::new(field, FieldErrorType::Forbidden, reason));
    if map.binary_data.as_ref().is_some_and(|entries| !entries.is_empty()) {
        forbid("binaryData", "settings belong in `data`");
    }
    if map.immutable == Some(true) {
        forbid("immutable", "the cluster's settings must stay writable");
    }
    errors
}

fn check_data(request: &AdmissionRequest<'_>, state: &State) -> Result<(), settings::Error> {
    let texts = cluster_settings::texts(request.object);
    let old_texts = request.old.map(cluster_settings::texts);
    if old_texts.as_ref() == Some(&texts) {
        return Ok(());
    }

    let new = cluster_settings::parse(&texts)?;
    let Some(old) = old_texts.as_ref().map(ClusterSettings::from_stored) else { return Ok(()) };
    new.check_change(&old)?;
    if new.pod_network == "wireguard" && old.pod_network != "wireguard" {
        check_wireguard(state)?;
    }
    let has_ipv6 = new.cluster_ranges().iter().any(|(_, range)| range.addr().is_ipv6());
    if new.pod_network == "routes" && old.pod_network != "routes" && has_ipv6 {
        check_ipv6_routes(state)?;
    }

    let old_ranges = old.cluster_ranges();
    for (name, range) in new.cluster_ranges().into_iter().filter(|range| !old_ranges.contains(range)) {
        if let Some(address) = machine_addresses(request, state).iter().find(|address| range.contains(*address)) {
            let rule = format!(
                "{range} contains a machine's address {address}: choose a range that your network does not use, \
                 because it cannot be changed later"
            );
            return Err(settings::Error::Constraint { name, rule });
        }
    }
    Ok(())
}

/// Checks that every node can follow a change to WireGuard. The pods of one that cannot would be cut off.
fn check_wireguard(state: &State) -> Result<(), settings::Error> {
    for (key, node) in state.list(NODES, None).filter(|(_, node)| !NodeHeader::new(node).has_taint(HOLLOW)) {
        let has_key =
            record::parse_or_skip(node).is_some_and(|node| !meta::annotation(&node, WIREGUARD_KEY).is_empty());
        let obstacle = if !has_key {
            "has no WireGuard: install the kernel module wireguard there, and restart hactl"
        } else if !NodeHeader::new(node).is_ready() {
            "is not Ready: repair or remove it first"
        } else {
            continue;
        };
        let rule = format!("cannot become wireguard while node {} {obstacle}", key.name);
        return Err(settings::Error::Constraint { name: "pod-network", rule });
    }
    Ok(())
}

/// Checks that every node has an IPv6 address, without which no direct route leads to its pods' IPv6 addresses.
fn check_ipv6_routes(state: &State) -> Result<(), settings::Error> {
    let has_ipv6 = |node: Value| network::internal_ips(&node).any(|address| address.parse::<Ipv6Addr>().is_ok());
    for (key, node) in state.list(NODES, None).filter(|(_, node)| !NodeHeader::new(node).has_taint(HOLLOW)) {
        if !record::parse_or_skip(node).is_some_and(has_ipv6) {
            let rule = format!(
                "cannot become routes in a dual-stack cluster while node {} has no IPv6 address: add one to its \
                 node-ip",
                key.name
            );
            return Err(settings::Error::Constraint { name: "pod-network", rule });
        }
    }
    Ok(())
}

fn machine_addresses(request: &AdmissionRequest<'_>, state: &State) -> Vec<IpAddr> {
    let mut addresses = Vec::from_iter(request.settings.masters.iter().map(|master| master.ip()));
    for node in state.list(NODES, None).filter_map(|(_, node)| record::parse_or_skip(node)) {
        addresses.extend(network::internal_ips(&node).filter_map(|address| address.parse::<IpAddr>().ok()));
    }
    addresses
}

#[cfg(test)]
mod tests {
    use objects::ServedKindSet;
    use serde_json::json;

    use super::*;
    use crate::Services;
    use crate::admission::AdmissionOperation::{Create, Delete, Update};
    use crate::auth::authorizer::UserIdentity;
    use crate::auth::rbac::testing::{apply, binding, put};

    /// Returns why a write is rejected, or an empty text.
    fn rejection(user: &str, operation: AdmissionOperation, mut object: Value) -> String {
        admit(user, operation, &mut object)
    }

    /// Like [`rejection`], and leaves the admitted object in `object`.
    fn admit(user: &str, operation: AdmissionOperation, object: &mut Value) -> String {
        let mut state = State::default();
        put(&mut state, "clusterrolebindings/a", binding("ClusterRole:cluster-admin", &["User:gitops"]));
        put(&mut state, "rolebindings/kube-system/b", binding("ClusterRole:cluster-admin", &["User:addon"]));
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1", "uid": "n1"}});
        let kind = ServedKindSet::builtin().by_resource("", "nodes").expect("a built-in kind");
        apply(&mut state, ::state::StoreTransactionOp::put(record::put(kind, &node).expect("complete")));
        let masters = vec!["[fd00:9::1]:6443".parse().expect("an address")];

        object["metadata"]["namespace"] = settings::NAMESPACE.into();
        object["metadata"]["name"] = settings::NAME.into();
        let old = json!({"data": {"cluster-cidr": "10.244.0.0/14"}});
        let mut request = AdmissionRequest {
            kind: ServedKindSet::builtin().by_resource("", "configmaps").expect("a built-in kind"),
            subresource: "",
            operation,
            object,
            old: (operation != Create).then_some(&old),
            user: &UserIdentity::authenticated(user, Vec::new()),
            now: Default::default(),
            seed: 0,
            settings: &crate::Settings { masters, ..Default::default() },
            services: &Services::default(),
        };
        complete(&mut request, &state).expect("it rejects nothing");
        crate::admission::validate(&request, &state).err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn only_a_cluster_administrator_updates_and_nobody_creates_or_deletes() {
        assert_eq!(rejection("gitops", Update, json!({"data": {"event-ttl": "5m"}})), "");
        assert!(rejection("addon", Update, json!({})).contains("only a cluster administrator"));
        assert!(rejection("gitops", Create, json!({})).contains("try again"));
        assert!(rejection("gitops", Delete, json!({})).contains("cannot be deleted"));
    }

    #[test]
    fn invalid_objects_are_rejected() {
        let dual = json!({
            "cluster-cidr": "10.244.0.0/14,fd00:9::/56",
            "service-cluster-ip-range": "10.96.0.0/16,fd00:2::/112",
        });
        let routes = crate::harness::with(dual.clone(), "pod-network", json!("routes"));
        for (object, expected) in [
            (json!({"data": {"event-ttl": "6"}}), "data[event-ttl]"),
            (json!({"data": {"cluster-cidr": "10.8.0.0/16"}}), "fixed it at 10.244.0.0/14"),
            (json!({"data": {"pod-network": "wireguard"}}), "node n1 has no WireGuard"),
            (json!({"data": {"authentication-config": "kind: Pod"}}), "data[authentication-config]"),
            (json!({"data": routes}), "node n1 has no IPv6 address"),
            (json!({"data": dual}), "a machine's address fd00:9::1"),
            (json!({"binaryData": {"event-ttl": "MWg="}}), "binaryData"),
            (json!({"immutable": true}), "immutable"),
        ] {
            let reason = rejection("gitops", Update, object);
            assert!(reason.contains(expected), "{expected}: {reason}");
        }
    }

    #[test]
    fn an_update_keeps_the_fixed_settings_and_cannot_forge_its_author() {
        for (data, author) in [(json!({"event-ttl": "5m"}), "gitops"), (json!({}), "")] {
            let mut object = json!({"data": data});
            object["metadata"]["annotations"][cluster_settings::CHANGED_BY] = "forged".into();
            assert_eq!(admit("gitops", Update, &mut object), "");
            assert_eq!(object["data"]["cluster-cidr"], "10.244.0.0/14");
            assert_eq!(meta::annotation(&object, cluster_settings::CHANGED_BY), author);
        }
    }
}
