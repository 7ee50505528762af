//! What only pods have: binding and eviction.

use axum::body::Body;
use axum::response::Response;
use http::StatusCode;
use objects::meta;
use serde_json::{Value, json};
use state::{Expect, Op, Refusal};

use super::delete::{self, DeleteOptions};
use crate::query::{self, Sent, WriteOptions};
use crate::reply::Reply;
use crate::server::Call;
use crate::status::{Failure, Result};
use crate::workers::record_bytes;
use crate::write::{self, ATTEMPTS_MAX};
use crate::{body, reviews};

/// POST `pods/<name>/binding`, or `bindings`: gives an unbound pod its node, for schedulers outside of hactl.
pub async fn bind(call: &Call, body: Body) -> Result<Response> {
    let reply = Reply::new(call)?;
    let options = WriteOptions::parse(&call.query, &call.headers, Sent::Create)?;
    let bytes = body::read(call, body).await?;
    let parsed = body::decode(&call.headers, &bytes)?;
    let kind = call.server.kinds.review("", "v1", "bindings").ok_or_else(Failure::no_such_path)?;
    let (binding, unknown) = reviews::decode(kind, parsed.value)?;
    let of = (kind.api_version(), kind.kind);
    call.warnings.add(body::judge(options.field_validation, (&of.0, of.1), &parsed.duplicates, &unknown)?);
    let name = match (call.resource.name.as_str(), meta::name(&binding)) {
        ("", name) | (name, "") => name,
        (asked, name) if asked == name => name,
        _ => return Err(Failure::bad_request("name in URL does not match name in Binding object")),
    };
    let target = meta::text(&binding, &["target", "kind"]);
    if meta::text(&binding, &["target", "name"]).is_empty() || !matches!(target, "" | "Node") {
        return Err(Failure::bad_request("a Binding must have a target of kind Node with a name"));
    }
    let key = control::record::key(call.kind, &call.resource.namespace, name);
    for attempt in 1.. {
        let root = write::root(call, true).await?;
        let record = root.get(&key).ok_or_else(|| Failure::not_found(call.kind, name))?;
        call.work.reserve(record_bytes(record)).await?;
        let cx = call.server.context();
        let pod = bound(&root, control::record::parse(record), &binding, &cx)
            .map_err(|why| Failure::conflict_on("pods/binding", name, &why))?;
        let put = write::put(call.kind, &pod)?;
        if options.dry_run {
            break;
        }
        let expects = vec![Expect::revision(key.clone(), record.revision)];
        match write::propose(call, &cx, expects, vec![Op::put(put)]).await?.refusal {
            None => break,
            Some(Refusal::Conflict(_)) if attempt < ATTEMPTS_MAX => {}
            Some(refusal) => return Err(write::refused(call, name, refusal)),
        }
    }
    created(&reply)
}

/// The pod on its node, or why it cannot be bound.
fn bound(root: &state::State, mut pod: Value, binding: &Value, cx: &control::Context) -> Result<Value, String> {
    let name = meta::name(&pod).to_owned();
    if !meta::list(&pod, &["spec", "schedulingGates"]).is_empty() {
        return Err(format!("pod {name} has non-empty .spec.schedulingGates"));
    }
    for (field, what) in [("uid", "UID"), ("resourceVersion", "ResourceVersion")] {
        let (wanted, present) = (meta::text(binding, &["metadata", field]), meta::text(&pod, &["metadata", field]));
        if !wanted.is_empty() && wanted != present {
            return Err(format!(
                "Precondition failed: {what} in precondition: {wanted}, {what} in object meta: {present}"
            ));
        }
    }
    if meta::is_deleting(&pod) {
        return Err(format!("pod {name} is being deleted, cannot be assigned to a host"));
    }
    let node = meta::text(&pod, &["spec", "nodeName"]);
    if !node.is_empty() {
        return Err(format!("pod {name} is already assigned to node {node:?}"));
    }
    control::storage::check_holders(root, &pod, meta::text(binding, &["target", "name"]))?;
    meta::set(&mut pod, &["spec", "nodeName"], binding["target"]["name"].clone());
    for (key, value) in meta::annotations(binding) {
        if objects::kinds::annotations::FIXED.contains(&key.as_str()) && value != meta::annotation(&pod, &key) {
            return Err(format!("a binding cannot change the annotation {key}"));
        }
        meta::set(&mut pod, &["metadata", "annotations", &key], value.into());
    }
    let mut conditions = meta::list(&pod, &["status", "conditions"]).to_vec();
    conditions.retain(|condition| condition["type"] != "PodScheduled");
    conditions.push(json!({"type": "PodScheduled", "status": "True", "lastTransitionTime": cx.time()}));
    meta::set(&mut pod, &["status", "conditions"], conditions.into());
    Ok(pod)
}

/// POST `pods/<name>/eviction`: a deletion that disruption budgets may refuse.
pub async fn evict(call: &Call, body: Body) -> Result<Response> {
    let reply = Reply::new(call)?;
    let bytes = body::read(call, body).await?;
    let eviction = body::decode(&call.headers, &bytes)?.value;
    let name = meta::name(&eviction);
    if !name.is_empty() && name != call.resource.name {
        return Err(Failure::bad_request("name in URL does not match name in Eviction object"));
    }
    let inner = meta::at(&eviction, &["deleteOptions"]).cloned().unwrap_or_else(|| json!({}));
    let mut options = DeleteOptions::parse(&call.query, Some(&inner))?;
    options.dry_run |= query::dry_run(call.query.all("dryRun"))?;
    options.evicts = true;
    delete::remove(call, &call.key(), &options).await?;
    created(&reply)
}

fn created(reply: &Reply<'_>) -> Result<Response> {
    let body = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
    reply.status(StatusCode::CREATED, &body)
}

/// `pods/why`, which is hactl's own: what each node has against the pod.
pub async fn why(call: &Call) -> Result<Response> {
    // Each reads the whole cluster into memory.
    static ONE_AT_A_TIME: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let turn = ONE_AT_A_TIME.lock().await;
    let (root, key) = (call.replica().read().await?, call.key());
    let pod = root.get(&key).cloned().ok_or_else(|| Failure::not_found(call.kind, &key.name))?;
    let said = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        serde_json::json!(control::scheduler::explain(&root, &key, &pod)).to_string()
    })
    .await;
    call.answer(crate::negotiate::Encoding::Json)
        .json(http::StatusCode::OK, said.map_err(|error| Failure::internal(error.to_string()))?.into_bytes())
}
