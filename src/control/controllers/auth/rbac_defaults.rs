//! Writes the default RBAC roles and bindings when a leader term begins, and never in between. A default that an
//! administrator removes thus stays removed until the next leader, as it does in Kubernetes until a restart.
//!
//! One intent writes all of them, so no state has only some. Until then, the RBAC index behaves as if they existed.

use objects::typed::DecodeError;
use state::resource::CLUSTER_ROLES;
use state::{ChangeEvent, Key, Resource, State};

use crate::auth::rbac::defaults;
use crate::object::write;
use crate::{Controller, ReconcileContext, ReconcilePlan, WriteBatch};

/// The controller that restores the default RBAC roles and bindings.
pub const CONTROLLER: Controller = Controller {
    name: "rbac-defaults",
    watches: &[CLUSTER_ROLES],
    keys: |_, _: &ChangeEvent| Vec::new(),
    reconcile,
    resync: |_| vec![CLUSTER_ROLES.key("", "")],
};

fn reconcile(state: &State, _key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let intents = defaults::missing(state).into_iter().map(|(key, object)| match state.get(&key) {
        Some(current) => write::update(&key, current, &object, cx),
        None => Some(write::create(Resource::of(&key), object, cx)),
    });
    let all = intents.fold(WriteBatch::default(), WriteBatch::and);

    let mut plan = ReconcilePlan::default();
    if !all.is_empty() {
        plan.writes.push(all);
    }
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use state::resource::CLUSTER_ROLE_BINDINGS;

    use super::*;
    use crate::auth::authorizer::{RequestAuthorizer, UserIdentity};
    use crate::auth::rbac::testing::{binding, parse_attributes, put};
    use crate::harness::ControllerTestHarness;

    #[test]
    fn defaults_are_restored_only_by_a_new_leader() {
        let mut world = ControllerTestHarness::new();
        assert!(defaults::missing(&world.state).is_empty());
        let public = CLUSTER_ROLE_BINDINGS.key("", "system:public-info-viewer");
        let authorizer = RequestAuthorizer::default();
        let healthy = |state: &State| {
            authorizer.decide(&UserIdentity::anonymous(), &parse_attributes("get", ":/healthz"), state).allowed
        };
        assert!(healthy(&world.state));
        world.remove(&public);
        world.settle();
        assert!(!healthy(&world.state), "taken away for as long as the leader stays");
        world.become_leader();
        world.settle_and_verify();
        assert!(healthy(&world.state));
    }

    #[test]
    fn admin_edit_and_view_roles_have_the_expected_permissions() {
        let mut world = ControllerTestHarness::new();
        for role in ["admin", "edit", "view"] {
            let to = format!("User:{role}");
            put(
                &mut world.state,
                &format!("rolebindings/default/{role}"),
                binding(&format!("ClusterRole:{role}"), &[&to]),
            );
        }
        let authorizer = RequestAuthorizer::default();
        // The third column is the least privileged role that is allowed.
        for (verb, what, least) in [
            ("list", "|pods||default|", "view"),
            ("get", "|pods|log|default|x", "view"),
            ("get", "apps|deployments|scale|default|x", "view"),
            ("get", "|namespaces|||default", "view"),
            ("get", "|secrets||default|x", "edit"),
            ("create", "|pods|exec|default|x", "edit"),
            ("patch", "apps|deployments||default|x", "edit"),
            ("impersonate", "|serviceaccounts||default|x", "edit"),
            ("create", "rbac.authorization.k8s.io|rolebindings||default|", "admin"),
            ("create", "authorization.k8s.io|localsubjectaccessreviews||default|", "admin"),
            ("update", "|resourcequotas||default|x", ""),
            ("list", "|pods||kube-system|", ""),
            ("get", "|nodes|||x", ""),
            // The namespace makes the RoleBindings apply, so that the roles' rules decide.
            ("create", "apiextensions.k8s.io|customresourcedefinitions||default|", ""),
            ("create", "apiregistration.k8s.io|apiservices||default|", ""),
            ("create", "admissionregistration.k8s.io|mutatingwebhookconfigurations||default|", ""),
            ("create", "admissionregistration.k8s.io|validatingadmissionpolicies||default|", ""),
        ] {
            let may = |role: &&str| {
                authorizer.decide(
                    &UserIdentity::authenticated(*role, vec![]),
                    &parse_attributes(verb, what),
                    &world.state,
                )
            };
            let allowed: Vec<&str> = ["view", "edit", "admin"].into_iter().filter(|role| may(role).allowed).collect();
            assert_eq!(allowed.first().copied().unwrap_or(""), least, "{verb} {what}");
            let after = ["view", "edit", "admin"].into_iter().skip_while(|role| *role != least);
            assert_eq!(allowed, after.collect::<Vec<_>>(), "{verb} {what}");
        }
    }
}
