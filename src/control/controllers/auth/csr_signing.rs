//! Issues certificates for approved CertificateSigningRequests that name the cluster's own signer, and deletes old
//! requests. Counterpart of `pkg/controller/certificates`.

use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestStatus};
use objects::typed::{self, DecodeError, items};
use state::resource::CERTIFICATE_REQUESTS;
use state::{ChangeEvent, Key, State};

use crate::auth::csr;
use crate::controllers::keys_of;
use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};
use crate::object::record;
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// How long an issued, failed or denied request is kept, so that the requester can fetch the result.
const COMPLETED_TTL: Duration = Duration::from_secs(3600);
/// How long a request without any condition is kept.
const PENDING_TTL: Duration = Duration::from_secs(24 * 3600);

/// The controller that signs and cleans up CertificateSigningRequests.
pub const CONTROLLER: Controller = Controller {
    name: "certificatesigningrequest",
    watches: &[CERTIFICATE_REQUESTS],
    keys: |_, event: &ChangeEvent| vec![event.key.clone()],
    reconcile,
    resync: |state| keys_of(state, CERTIFICATE_REQUESTS),
};

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key).filter(|request| request.header.deletion_ms == 0) else { return Ok(plan) };
    let mut request = record::read::<CertificateSigningRequest>(current)?;
    let mut status = request.status.clone().unwrap_or_default();
    match remaining_ttl(&status, current.header.creation_ms, cx) {
        Some(Duration::ZERO) => {
            plan.delete(key, current, cx);
            return Ok(plan);
        }
        Some(left) => plan.requeue_after(left),
        None => {}
    }
    if conditions::is_true(&status.conditions, "Approved")
        && !conditions::is_true(&status.conditions, "Failed")
        && !is_issued(&status)
        && let Some(signer) = &cx.certificate_signer
        && let Some(pem) = csr::builtin_signer_request(&request.spec)
    {
        match csr::issue_certificate(&request.spec, pem, &**signer, cx.now) {
            Ok(certificate) => status.certificate = Some(ByteString(certificate.into())),
            Err(error) => {
                let message = &error.to_string();
                let failed = StatusConditionFields {
                    kind: "Failed",
                    status: ConditionStatus::True,
                    reason: "SignerValidationFailure",
                    message,
                };
                if let Some(failed) = conditions::set(&mut status.conditions, &failed, cx.now) {
                    failed.last_update_time = Some(typed::time(cx.now));
                }
            }
        }
        request.edit().status = Some(status);
        plan.update_status(key, current, &request.to_json(), cx);
    }
    Ok(plan)
}

fn is_issued(status: &CertificateSigningRequestStatus) -> bool {
    status.certificate.as_ref().is_some_and(|certificate| !certificate.0.is_empty())
}

/// Returns the time until a request that was created at `created_ms` expires, or `None` if it is approved and still
/// waits for its signer.
fn remaining_ttl(status: &CertificateSigningRequestStatus, created_ms: i64, cx: &ReconcileContext) -> Option<Duration> {
    let since = |kind: &str| typed::time_ms(&conditions::find(&status.conditions, kind)?.last_update_time);
    let issued_ms = if is_issued(status) { since("Approved") } else { None };
    let completed_ms = since("Denied").or_else(|| since("Failed")).or(issued_ms);
    let (since_ms, ttl) = match completed_ms {
        Some(since_ms) => (since_ms, COMPLETED_TTL),
        None if items(&status.conditions).is_empty() => (created_ms, PENDING_TTL),
        None => return None,
    };
    let since_ms = cx.clock_step.deadline_start_ms(since_ms);
    let age = Duration::from_millis(u64::try_from(cx.now_ms() - since_ms).unwrap_or(0));
    Some(ttl.saturating_sub(age))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde_json::json;

    use super::*;
    use crate::auth::csr::testing::{FakeCertificateSigner, signing_request};
    use crate::harness::ControllerTestHarness;
    use crate::object::json;

    fn decide(world: &mut ControllerTestHarness, key: &Key, kind: &str) {
        let mut request = world.object(key);
        let now = world.cx().time();
        request["status"]["conditions"] = json!([{ "type": kind, "status": "True", "lastUpdateTime": now }]);
        world.put(&request, key);
        world.settle_and_verify();
    }

    #[test]
    fn approved_requests_are_signed_and_old_requests_expire() {
        let mut world = ControllerTestHarness::new();
        world.services.certificate_signer = Some(Arc::new(FakeCertificateSigner));
        let mut ask = |request: &str, usages: &[&str]| {
            world.create(CERTIFICATE_REQUESTS, signing_request(&request.replace('/', "-"), request, usages))
        };
        let good = ask("jane/dev", &["client auth"]);
        let odd = ask("joe", &["server auth"]);
        let denied = ask("eve", &["client auth"]);
        let pending = ask("max", &["client auth"]);
        let mut others = signing_request("others", "kim", &["client auth"]);
        others["spec"]["signerName"] = "example.com/web".into();
        let others = world.create(CERTIFICATE_REQUESTS, others);
        world.settle_and_verify();
        assert!(world.object(&good)["status"]["certificate"].is_null(), "nobody approved it yet");

        for key in [&good, &odd, &others] {
            decide(&mut world, key, "Approved");
        }
        decide(&mut world, &denied, "Denied");
        let certificate = STANDARD.decode(json::text(&world.object(&good), "status.certificate")).expect("base64");
        assert_eq!(String::from_utf8_lossy(&certificate), "jane/dev for 0 s, (false, false)");
        let failed = world.object(&odd);
        let why = json::condition(&failed, "Failed").map(|failed| json::text(failed, "message"));
        assert_eq!(why, Some("invalid usage for client certificate: server auth"));
        assert!([&odd, &denied, &others].iter().all(|key| world.object(key)["status"]["certificate"].is_null()));

        let there = |world: &ControllerTestHarness| {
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
