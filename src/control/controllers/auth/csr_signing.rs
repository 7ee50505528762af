//! Issues certificates for approved CertificateSigningRequests that name the cluster's own signer, and deletes old
//! requests. Counterpart of `pkg/controller/certificates`.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use state::{ChangeEvent, State};

use crate::auth::csr::{self, CSR_RESOURCE, GROUP};
use crate::controllers::keys_of;
use crate::object::json::ConditionSpec;
use crate::object::{emit, json, record};
use crate::{Controller, Plan, ReconcileContext};

/// How long an issued, failed or denied request is kept, so that the requester can fetch the result.
const COMPLETED_TTL: Duration = Duration::from_secs(3600);
/// How long a request without any condition is kept.
const PENDING_TTL: Duration = Duration::from_secs(24 * 3600);

/// The controller that signs and cleans up CertificateSigningRequests.
pub const CONTROLLER: Controller = Controller {
    name: "certificatesigningrequest",
    watches: &[(GROUP, CSR_RESOURCE)],
    keys: |_, event: &ChangeEvent| vec![event.key.clone()],
    reconcile,
    resync: |root| keys_of(root, GROUP, CSR_RESOURCE),
};

fn reconcile(state: &State, key: &state::Key, cx: &mut ReconcileContext) -> Plan {
    let mut plan = Plan::default();
    let Some(current) = state.get(key).filter(|request| request.header.deletion_ms == 0) else { return plan };
    let mut object = record::parse(current);
    match remaining_ttl(&object, cx) {
        Some(Duration::ZERO) => {
            plan.commands.extend(emit::delete(key, current, cx));
            return plan;
        }
        Some(left) => plan.requeue_after(left),
        None => {}
    }
    let needs_signing = json::condition_status(&object, "Approved") == "True"
        && json::condition_status(&object, "Failed") != "True"
        && !is_issued(&object);
    if let (true, Some(issuer), Some(request)) =
        (needs_signing, cx.settings.certificate_signer.clone(), csr::builtin_signer_request(&object))
    {
        match csr::issue_certificate(&object, &request, &*issuer, cx.now) {
            Ok(pem) => json::set(&mut object, "status.certificate", STANDARD.encode(pem).into()),
            Err(why) => {
                let failed =
                    ConditionSpec { kind: "Failed", status: "True", reason: "SignerValidationFailure", message: &why };
                json::set_condition(&mut object, &failed, "lastUpdateTime", &cx.time());
            }
        }
        plan.commands.extend(emit::update(key, current, &object));
    }
    plan
}

fn is_issued(request: &Value) -> bool {
    !json::text(request, "status.certificate").is_empty()
}

/// Returns the time until a request expires, or `None` if it is approved and still waits for its signer.
fn remaining_ttl(request: &Value, cx: &ReconcileContext) -> Option<Duration> {
    let since = |kind: &str| json::condition(request, kind).and_then(|one| json::time_ms(one, "lastUpdateTime"));
    let completed_ms =
        since("Denied").or_else(|| since("Failed")).or_else(|| since("Approved").filter(|_| is_issued(request)));
    let (since_ms, ttl) = match completed_ms {
        Some(since_ms) => (since_ms, COMPLETED_TTL),
        None if json::items(request, "status.conditions").is_empty() => {
            (json::time_ms(request, "metadata.creationTimestamp")?, PENDING_TTL)
        }
        None => return None,
    };
    let age = Duration::from_millis(u64::try_from(cx.now_ms() - since_ms).unwrap_or(0));
    Some(ttl.saturating_sub(age))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;
    use state::Key;

    use super::*;
    use crate::auth::csr::testing::{FakeCertificateSigner, signing_request};
    use crate::harness::ControlHarness;

    fn decide(world: &mut ControlHarness, key: &Key, kind: &str) {
        let mut request = world.object(key);
        let now = world.cx().time();
        request["status"]["conditions"] = json!([{ "type": kind, "status": "True", "lastUpdateTime": now }]);
        world.put(&request, key);
        world.settle_and_verify();
    }

    #[test]
    fn approved_requests_are_signed_and_old_requests_expire() {
        let mut world = ControlHarness::new();
        world.settings.certificate_signer = Some(Arc::new(FakeCertificateSigner));
        let mut ask = |request: &str, usages: &[&str]| {
            world.create(GROUP, CSR_RESOURCE, signing_request(&request.replace('/', "-"), request, usages))
        };
        let (good, odd) = (ask("jane/dev", &["client auth"]), ask("joe", &["server auth"]));
        let (denied, pending) = (ask("eve", &["client auth"]), ask("max", &["client auth"]));
        let mut others = signing_request("others", "kim", &["client auth"]);
        others["spec"]["signerName"] = "example.com/web".into();
        let others = world.create(GROUP, CSR_RESOURCE, others);
        world.settle_and_verify();
        assert!(!is_issued(&world.object(&good)), "nobody approved it yet");

        for key in [&good, &odd, &others] {
            decide(&mut world, key, "Approved");
        }
        decide(&mut world, &denied, "Denied");
        let certificate = STANDARD.decode(json::text(&world.object(&good), "status.certificate")).expect("base64");
        assert_eq!(String::from_utf8_lossy(&certificate), "jane/dev for 0 s, (false, false)");
        let failed = world.object(&odd);
        let why = json::condition(&failed, "Failed").map(|failed| json::text(failed, "message"));
        assert_eq!(why, Some("invalid usage for client certificate: server auth"));
        assert!([&odd, &denied, &others].iter().all(|key| !is_issued(&world.object(key))));

        let there = |world: &ControlHarness| {
            [&good, &odd, &denied, &pending, &others].map(|key| world.state.get(key).is_some())
        };
        world.advance(COMPLETED_TTL - Duration::from_secs(1));
        assert_eq!(there(&world), [true; 5]);
        world.advance(Duration::from_secs(1));
        assert_eq!(there(&world), [false, false, false, true, true]);
        world.now = world.now.checked_add(PENDING_TTL).expect("a time");
        world.become_leader();
        world.settle();
        assert_eq!(there(&world), [false, false, false, false, true], "its signer may take its time");
    }
}
