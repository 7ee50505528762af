//! Lets only a cluster administrator write a [reserved object](crate::object::reserved). Kubernetes has no such rule.
//!
//! These objects decide who can sign in, what runs on new machines and where snapshots go, so the right to write
//! ConfigMaps or Secrets is not enough. An administrator can delegate one of them by name.

use objects::meta;
use state::{Key, State};

use super::{AdmissionError, AdmissionRequest, Services};
use crate::auth::authorizer::{AuthorizationAttributes, UserIdentity};
use crate::object::{record, reserved};

/// The permission to write reserved objects. It is checked at the cluster scope and for a resource that is not served,
/// so that of the usual roles only `cluster-admin` in a ClusterRoleBinding has it.
const VERB: &str = "manage";
const GROUP: &str = "hactl.io";
const RESOURCE: &str = "reservedobjects";

pub(super) fn validate(request: &AdmissionRequest<'_>, state: &State) -> Result<(), AdmissionError> {
    let key = record::key(request.kind, meta::namespace(request.object), meta::name(request.object));
    authorize_reserved(&key, request.user, request.services, state)
}

/// Checks that `user` may create, change or delete the object at `key`, if that is reserved.
///
/// # Errors
/// [`AdmissionError::Forbidden`] with the missing permission.
pub fn authorize_reserved(
    key: &Key,
    user: &UserIdentity,
    services: &Services,
    state: &State,
) -> Result<(), AdmissionError> {
    if !reserved::contains(key) {
        return Ok(());
    }

    let attributes = AuthorizationAttributes {
        verb: VERB.into(),
        group: GROUP.into(),
        resource: RESOURCE.into(),
        name: key.name.clone(),
        ..Default::default()
    };
    if services.dynamic_admission.authorizer.decide(user, &attributes, state).allowed {
        return Ok(());
    }
    Err(AdmissionError::Forbidden(format!(
        "only a cluster administrator can write this object, because its name is reserved in kube-system; to \
         delegate it, grant {VERB:?} on {RESOURCE}.{GROUP} with a ClusterRoleBinding"
    )))
}

/// Checks that a controller may create the object at `key`. A user can choose its name, as for a TLS Secret.
pub(super) fn check_controller_create(key: &Key) -> Result<(), AdmissionError> {
    if !reserved::contains(key) {
        return Ok(());
    }
    if *key == reserved::CLOUD_STATUS.key() || *key == reserved::EXTENSION_AUTHENTICATION.key() {
        return Ok(());
    }
    Err(AdmissionError::Forbidden("its name is reserved in kube-system".into()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use state::resource::{CONFIG_MAPS, SECRETS};

    use crate::harness::ControllerTestHarness;
    use crate::object::write;

    #[test]
    fn a_controller_creates_only_the_reserved_objects_that_hactl_publishes() {
        let mut world = ControllerTestHarness::new();
        for (resource, namespace, name, is_allowed) in [
            (SECRETS, "kube-system", "hactl-snapshot-s3", false),
            (SECRETS, "kube-system", "hactl-cloud-status", false),
            (CONFIG_MAPS, "kube-system", "hactl-cloud", false),
            (CONFIG_MAPS, "kube-system", "hactl-cloud-status", true),
            (SECRETS, "kube-system", "site", true),
            (SECRETS, "default", "hactl-snapshot-s3", true),
        ] {
            let kind = if resource == SECRETS { "Secret" } else { "ConfigMap" };
            let object = json!({"apiVersion": "v1", "kind": kind, "metadata": {"namespace": namespace, "name": name}});
            let intent = write::create(resource, object, &mut world.cx());
            assert_eq!(world.admit(intent).is_ok(), is_allowed, "{kind} {namespace}/{name}");
        }
    }
}
