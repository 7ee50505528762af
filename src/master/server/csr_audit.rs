//! Writes an audit event when a CertificateSigningRequest gets a client certificate of the cluster. No request does
//! that, because the signer runs inside the leader. The event is in every master's log.

use std::sync::Arc;

use apiserver::filters::audit::{AuditRequestInfo, ISSUED_CREDENTIAL_ID, PendingAuditEvent};
use apiserver::{AuditBackend, Current};
use control::admission::controller_user;
use control::auth::csr;
use control::object::record;
use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use replica::Replica;
use replica::watch::WatchFilter;
use state::resource::CERTIFICATE_REQUESTS;
use state::{ChangeEvent, Record};

use super::listeners::CredentialId;

/// Records the certificates that are issued from now on. Those in a snapshot that this master installs are left out.
pub(crate) async fn run(replica: Replica, backends: Current<Option<Arc<dyn AuditBackend>>>) {
    loop {
        let mut changes = replica.watch(WatchFilter::resource(CERTIFICATE_REQUESTS), replica.local_state().revision());
        while let Ok(batch) = changes.next().await {
            let Some(backend) = backends() else { continue };
            for change in &batch.events {
                record_change(&backend, change);
            }
        }
    }
}

fn record_change(backend: &Arc<dyn AuditBackend>, change: &ChangeEvent) {
    let Some(CredentialId(credential)) = change.new.as_deref().and_then(issued_credential) else { return };
    if change.old.as_deref().and_then(issued_credential).is_some() {
        return;
    }

    let id = uuid::Uuid::new_v4().to_string();
    let request = AuditRequestInfo::default();
    let event = PendingAuditEvent::new(backend.clone(), Arc::new(Timestamp::now), id, &request, "update");
    let audit = event.context();
    audit.set_user(controller_user());
    audit.set_object(&[
        ("resource", change.key.resource.as_str()),
        ("name", change.key.name.as_str()),
        ("apiGroup", change.key.group.as_str()),
        ("apiVersion", "v1"),
        ("subresource", "status"),
    ]);
    audit.set_status(200);
    audit.annotate(ISSUED_CREDENTIAL_ID, &credential);
}

/// Returns the ID of the certificate in a request for the built-in signer.
fn issued_credential(stored: &Record) -> Option<CredentialId> {
    let request = record::decode_or_skip::<CertificateSigningRequest>(stored)?;
    csr::builtin_signer_request(&request.spec)?;
    let pem = request.status?.certificate?;
    CredentialId::of_pem(str::from_utf8(&pem.0).ok()?)
}
