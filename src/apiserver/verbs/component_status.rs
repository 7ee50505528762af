//! Serves `componentstatuses`: reports this master's readiness checks under the names of Kubernetes' control plane
//! components.

use std::sync::Arc;

use axum::response::Response;
use control::object::header::ObjectHeader;
use http::StatusCode;
use serde_json::json;
use state::Record;

use crate::config::HealthCheckResult;
use crate::context::RequestContext;
use crate::response::list::ItemSource;
use crate::response::render::{ListResponseMeta, ObjectJsonRenderer};
use crate::response::status::{Result, StatusError};
use crate::verbs::write;

/// The name of the readiness check for leadership. All other checks concern the store.
const LEADER_CHECK: &str = "leader";

/// Serves a get or list of `componentstatuses`.
///
/// # Errors
/// 404 for an unknown component, 405 for any other verb.
pub async fn serve(call: &RequestContext) -> Result<Response> {
    let resource = &call.resource;
    if !resource.subresource.is_empty() {
        return Err(StatusError::no_such_path());
    }
    let accepted = call.negotiate_response()?;
    let renderer = ObjectJsonRenderer::new(call, accepted.representation)?;
    let revision = call.replica().local_state().revision();
    let mut all = components(call, revision)?;
    match resource.verb {
        "list" => {
            let selectors = call.list_options(false)?.selectors;
            all.retain(|component| selectors.matches(component));
            let meta = ListResponseMeta { revision, ..ListResponseMeta::default() };
            call.encoder(accepted.encoding).list(call, renderer, &meta, ItemSource::Page(all.into_iter())).await
        }
        "get" => {
            let named = |component: &&Arc<Record>| ObjectHeader::new(component).name() == resource.name;
            let component = all.iter().find(named).ok_or_else(|| StatusError::not_found(&call.kind, &resource.name))?;
            let mut json = Vec::new();
            renderer.write_object(component, revision, None, true, &mut json);
            call.encoder(accepted.encoding).json(StatusCode::OK, json)
        }
        _ => Err(StatusError::method_not_allowed()),
    }
}

fn components(call: &RequestContext, revision: u64) -> Result<Vec<Arc<Record>>> {
    let checks = call.server.config.health.readiness();
    let first_failure = |runs_on_leader: bool| {
        let failed =
            |check: &HealthCheckResult| (check.name == LEADER_CHECK) == runs_on_leader && check.failure.is_some();
        checks.iter().find(|check| failed(check)).and_then(|check| check.failure.as_ref())
    };
    let component = |(name, runs_on_leader): (&str, bool)| -> Result<Arc<Record>> {
        let (status, message) =
            first_failure(runs_on_leader).map_or(("True", "ok"), |reason| ("False", reason.as_str()));
        let condition = json!({"type": "Healthy", "status": status, "message": message});
        let object = json!({"metadata": {"name": name}, "conditions": [condition]});
        Ok(Arc::new(control::object::record::from_put(write::encode_put(&call.kind, &object)?, revision)))
    };
    // The leader runs the scheduler and the controllers, and the store takes the role of etcd.
    [("controller-manager", true), ("etcd-0", false), ("scheduler", true)].into_iter().map(component).collect()
}
