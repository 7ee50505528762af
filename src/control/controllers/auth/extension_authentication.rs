//! Publishes what aggregated API servers need to authenticate their clients: the ConfigMap
//! `extension-apiserver-authentication` in `kube-system`, the Role that allows reading it, and its binding to
//! kube-scheduler. Counterpart of `clusterauthenticationtrust`.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ConfigMap;
use objects::typed::{self, DecodeError, TypedJson as _};
use serde_json::json;
use state::resource::{CONFIG_MAPS, NAMESPACES, ROLE_BINDINGS, ROLES};
use state::{ChangeEvent, Key, State};

use crate::aggregation::{self, EXTRA_HEADER_PREFIX, FRONT_PROXY, GROUP_HEADER, UID_HEADER, USER_HEADER};
use crate::auth::rbac::GROUP;
use crate::auth::rbac::defaults::SCHEDULER_USER;
use crate::network::SYSTEM_NAMESPACE;
use crate::object::{record, reserved};
use crate::{Controller, ReconcileContext, ReconcilePlan};

const CONFIG_MAP: &str = reserved::EXTENSION_AUTHENTICATION.name();
const ROLE: &str = "extension-apiserver-authentication-reader";
const BINDING: &str = "system::extension-apiserver-authentication-reader";

/// The controller that maintains the ConfigMap `extension-apiserver-authentication` and its Role.
pub const CONTROLLER: Controller = Controller {
    name: "extension-apiserver-authentication",
    watches: &[NAMESPACES, CONFIG_MAPS, ROLES, ROLE_BINDINGS, FRONT_PROXY],
    keys,
    reconcile,
    resync: |_| vec![config_map_key()],
};

fn config_map_key() -> Key {
    reserved::EXTENSION_AUTHENTICATION.key()
}

fn keys(_state: &State, event: &ChangeEvent) -> Vec<Key> {
    let is_relevant = [CONFIG_MAP, ROLE, BINDING, SYSTEM_NAMESPACE].contains(&event.key.name.as_str());
    if is_relevant || event.key.resource == FRONT_PROXY.name { vec![config_map_key()] } else { Vec::new() }
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let has_namespace = state.get(&Key::namespace(SYSTEM_NAMESPACE)).is_some_and(|one| one.header.deletion_ms == 0);
    if !has_namespace {
        return Ok(plan);
    }
    // Servers exit if they start with an incomplete ConfigMap, so it appears only together with the CA.
    let Some(front_proxy_ca) = aggregation::front_proxy_ca(state) else { return Ok(plan) };

    let data = Some(config_map_data(&cx.settings.root_ca_pem, front_proxy_ca));
    if let Some(current) = state.get(key) {
        let mut map = record::read::<ConfigMap>(current)?;
        map.edit().data = data;
        if let Some(map) = map.changed() {
            plan.update(key, current, &map, cx);
        }
    } else {
        let map = ConfigMap { metadata: typed::named(SYSTEM_NAMESPACE, CONFIG_MAP), data, ..ConfigMap::default() };
        plan.create(CONFIG_MAPS, map.to_json(), cx);
    }

    if state.get(&ROLES.key(SYSTEM_NAMESPACE, ROLE)).is_none() {
        let role = json!({
            "apiVersion": format!("{GROUP}/v1"),
            "kind": "Role",
            "metadata": {
                "namespace": SYSTEM_NAMESPACE, "name": ROLE, "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"},
                "annotations": {"rbac.authorization.kubernetes.io/autoupdate": "true"},
            },
            "rules": [{
                "apiGroups": [""], "resources": ["configmaps"], "resourceNames": [CONFIG_MAP],
                "verbs": ["get", "list", "watch"],
            }],
        });
        plan.create(ROLES, role, cx);
    }
    if state.get(&ROLE_BINDINGS.key(SYSTEM_NAMESPACE, BINDING)).is_none() {
        let labels = json!({"kubernetes.io/bootstrapping": "rbac-defaults"});
        let binding = json!({
            "apiVersion": format!("{GROUP}/v1"),
            "kind": "RoleBinding",
            "metadata": {"namespace": SYSTEM_NAMESPACE, "name": BINDING, "labels": labels},
            "roleRef": {"apiGroup": GROUP, "kind": "Role", "name": ROLE},
            "subjects": [{"apiGroup": GROUP, "kind": "User", "name": SCHEDULER_USER}],
        });
        plan.create(ROLE_BINDINGS, binding, cx);
    }
    Ok(plan)
}

fn config_map_data(root_ca: &str, front_proxy_ca: String) -> BTreeMap<String, String> {
    let list = |entry: &str| json!([entry]).to_string();
    let entries = [
        ("client-ca-file", root_ca.to_owned()),
        ("requestheader-allowed-names", list(aggregation::FRONT_PROXY_CLIENT_NAME)),
        ("requestheader-client-ca-file", front_proxy_ca),
        ("requestheader-extra-headers-prefix", list(EXTRA_HEADER_PREFIX)),
        ("requestheader-group-headers", list(GROUP_HEADER)),
        ("requestheader-uid-headers", list(UID_HEADER)),
        ("requestheader-username-headers", list(USER_HEADER)),
    ];
    entries.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::ControllerTestHarness;

    #[test]
    fn the_config_map_follows_the_front_proxy_ca() {
        let mut world = ControllerTestHarness::new();
        assert!(world.state.get(&config_map_key()).is_none());
        for ca in ["first", "second"] {
            let object = json!({"metadata": {"name": "certificates", "uid": "a"}, "spec": {"ca_certificate": ca}});
            let put = record::put(&objects::kinds::builtin::CLUSTER_ROLE, &object).expect("an object");
            let put = state::PutObjectOp { key: aggregation::front_proxy_key(), ..put };
            let ops = vec![state::StoreTransactionOp::put(put)];
            assert_eq!(world.apply(&state::Command { ops, ..Default::default() }).rejection, None);
            world.settle();
            assert_eq!(world.object(&config_map_key())["data"]["requestheader-client-ca-file"], ca);
        }
        assert!(world.state.get(&ROLES.key(SYSTEM_NAMESPACE, ROLE)).is_some());
    }
}
