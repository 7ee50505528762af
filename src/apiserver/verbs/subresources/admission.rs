//! Passes the requests whose body is not a stored object to admission policies and webhooks: Bindings, Evictions,
//! TokenRequests, and the options of `exec`, `attach`, `portforward` and `proxy`.

use control::admission::AdmissionOperation;
use control::admission::dynamic::{
    AdmissionRequestOptions, AdmissionTarget, DynamicAdmissionRequest, DynamicAdmissionSubject,
};
use objects::meta;
use serde_json::{Value, json};

use crate::context::RequestContext;
use crate::response::status::{Result, StatusError};
use crate::verbs::write;

/// Admits the POST of `body` to a subresource of the object `name`. Mutating webhooks and policies change the body.
///
/// # Errors
/// Fails if a webhook or policy rejects the request.
pub async fn admit_create(call: &RequestContext, name: &str, body: &mut Value, dry_run: bool) -> Result<()> {
    let options = || AdmissionRequestOptions { dry_run, ..write::request_options(call) };
    let admitted = admit(call, (AdmissionOperation::Create, name), || (body.clone(), options())).await?;
    if let Some(admitted) = admitted {
        *body = admitted;
    }
    Ok(())
}

/// Admits a request that opens a stream. As in Kubernetes, the options that are shown are those of the query.
///
/// # Errors
/// Fails if a webhook or policy rejects the request or changes its options.
pub async fn admit_connect(call: &RequestContext) -> Result<()> {
    let describe =
        || (connect_options(call), AdmissionRequestOptions { dry_run: false, ..write::request_options(call) });
    let Some(mut admitted) = admit(call, (AdmissionOperation::Connect, &call.resource.name), describe).await? else {
        return Ok(());
    };
    meta::remove(&mut admitted, &["apiVersion"]);
    meta::remove(&mut admitted, &["kind"]);
    if admitted == connect_options(call) {
        return Ok(());
    }
    let reason = "admission changed the options of the connection, which is not supported";
    Err(StatusError::forbidden(&call.kind, &call.resource.name, reason))
}

/// Returns the admitted object, or `None` if no webhook or policy can match, in which case `describe` is not called.
async fn admit(
    call: &RequestContext,
    (operation, name): (AdmissionOperation, &str),
    describe: impl FnOnce() -> (Value, AdmissionRequestOptions),
) -> Result<Option<Value>> {
    let state = call.replica().local_state();
    let services = &**call.server.services();
    let target = AdmissionTarget { kind: &call.kind, subresource: &call.resource.subresource, operation };
    if !services.dynamic_admission.may_match(&target, &state) {
        return Ok(None);
    }
    let (object, options) = describe();
    let subject = DynamicAdmissionSubject {
        name: name.to_owned(),
        namespace: call.resource.namespace.clone(),
        object: Some(object),
        old_object: None,
    };
    let environment = (&*state, services, call.server.context().next_random());
    let mut request = Box::new(DynamicAdmissionRequest::new(target, subject, options, &call.user, environment));
    let admitted = call.work.run_on_pool(Box::pin(services.dynamic_admission.admit(&mut request))).await;
    let diagnostics = std::mem::take(&mut request.diagnostics);
    for (key, value) in &diagnostics.audit_annotations {
        call.audit.annotate(key, value);
    }
    call.warnings.add(diagnostics.warnings);
    admitted.map_err(|error| write::write_error(&call.kind, name, error.into()))?;
    Ok(request.object().cloned())
}

/// Builds the fields of a `PodExecOptions`, `PodAttachOptions`, `PodPortForwardOptions` or `*ProxyOptions`.
fn connect_options(call: &RequestContext) -> Value {
    let query = &call.query;
    let subresource = call.resource.subresource.as_str();
    let mut fields = Vec::new();
    match subresource {
        "proxy" => fields.push(("path", json!(call.resource.proxy_path))),
        "portforward" => {
            let ports = query.all("ports").flat_map(|ports| ports.split(','));
            // The handler rejects a port that is not a number.
            fields.push(("ports", ports.filter_map(|port| port.parse::<u16>().ok()).collect()));
        }
        _ => {
            fields.extend(["stdin", "stdout", "stderr", "tty"].map(|flag| (flag, json!(query.flag(flag)))));
            fields.push(("container", json!(query.get("container"))));
            fields.extend((subresource == "exec").then(|| ("command", query.all("command").collect::<Value>())));
        }
    }
    fields.into_iter().filter(|(_, value)| !meta::is_empty(value)).collect()
}
