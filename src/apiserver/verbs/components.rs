//! GET and LIST of `componentstatuses`: under the names that Kubernetes' parts have, how well what does their work here is.

use std::sync::Arc;

use axum::response::Response;
use http::StatusCode;
use serde_json::json;
use state::Record;

use crate::config::Check;
use crate::negotiate;
use crate::query::ListOptions;
use crate::respond::Items;
use crate::server::Call;
use crate::shape::{ListMeta, Shape};
use crate::status::{Failure, Result};
use crate::write;

/// The check that somebody leads; the others are of the store.
const LEADER: &str = "leader";

pub async fn show(call: &Call) -> Result<Response> {
    let resource = &call.resource;
    if !resource.subresource.is_empty() {
        return Err(Failure::no_such_path());
    }
    let accepted = negotiate::accepted(&call.headers, true)?;
    let shape = Shape::new(call, accepted.form)?;
    let revision = call.replica().root().revision();
    let mut all = components(call, revision)?;
    match resource.verb {
        "list" => {
            let selectors = ListOptions::parse(call, false)?.selectors;
            all.retain(|component| selectors.matches(component));
            let meta = ListMeta { revision, ..ListMeta::default() };
            call.answer(accepted.encoding).list(call, shape, &meta, Items::Page(all.into_iter())).await
        }
        "get" => {
            let named =
                |component: &&Arc<Record>| component.header.fields.get("metadata.name") == Some(resource.name.as_str());
            let component = all.iter().find(named).ok_or_else(|| Failure::not_found(call.kind, &resource.name))?;
            let mut json = Vec::new();
            shape.write_object(component, revision, true, &mut json);
            call.answer(accepted.encoding).json(StatusCode::OK, json)
        }
        _ => Err(Failure::method_not_allowed()),
    }
}

fn components(call: &Call, revision: u64) -> Result<Vec<Arc<Record>>> {
    let checks = call.server.config.health.ready();
    let wrong = |of_leader: bool| {
        let failed = |check: &Check| (check.name == LEADER) == of_leader && check.result.is_err();
        checks.iter().find(|check| failed(check)).and_then(|check| check.result.as_ref().err())
    };
    let component = |(name, of_leader): (&str, bool)| -> Result<Arc<Record>> {
        let (status, message) = wrong(of_leader).map_or(("True", "ok"), |why| ("False", why.as_str()));
        let condition = json!({"type": "Healthy", "status": status, "message": message});
        let object = json!({"metadata": {"name": name}, "conditions": [condition]});
        Ok(Arc::new(write::stored(write::put(call.kind, &object)?, revision)))
    };
    // The leader schedules and runs the controllers; the store takes the place that etcd has there.
    [("controller-manager", true), ("etcd-0", false), ("scheduler", true)].into_iter().map(component).collect()
}
