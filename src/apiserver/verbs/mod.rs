//! The verb handlers, generic over all kinds, and the dispatch by verb and subresource.

pub(crate) mod component_status;
pub(crate) mod consistency;
pub(crate) mod create;
pub(crate) mod custom_resources;
pub(crate) mod delete;
pub(crate) mod delete_collection;
mod delete_quarantined;
pub(crate) mod get;
pub(crate) mod list;
mod pager;
pub(crate) mod read;
pub(crate) mod subresources;
pub(crate) mod update;
pub(crate) mod watch;
pub(crate) mod write;

use axum::body::Body;
use axum::response::Response;
use control::object::quarantine;
use http::request::Parts;
use objects::kinds::builtin::COMPONENT_STATUS;
use objects::selector::{FieldSelector, FieldSelectorRequirement};

use crate::codec::go_duration;
use crate::context::RequestContext;
use crate::response::status::{Result, StatusError};

/// Calls the handler for a request's verb and subresource. The headers have been moved from `parts` into `call`.
///
/// # Errors
/// 404 for an unknown subresource or wrong scope, 405 for an unsupported verb, or the handler's error.
pub async fn dispatch(call: RequestContext, parts: Parts, body: Body) -> Result<Response> {
    let resource = &call.resource;
    if !call.kind.namespaced && !resource.namespace.is_empty() {
        return Err(StatusError::no_such_path());
    }
    let named = !resource.name.is_empty();
    let has_scope = !call.kind.namespaced || !resource.namespace.is_empty();
    if named && !has_scope {
        return Err(StatusError::no_such_path());
    }
    check_common_parameters(&call)?;
    if *call.kind == *COMPONENT_STATUS {
        return component_status::serve(&call).await;
    }
    custom_resources::prepare_schemas(&call).await;
    let check_quarantine = || quarantine::check(&call.replica().local_state(), &call.key());
    if !resource.subresource.is_empty() && check_quarantine().is_err() {
        // The object may have been replaced through another master.
        consistency::catch_up(&call).await?;
        check_quarantine().map_err(StatusError::internal)?;
    }
    let verb = resource.verb;
    match resource.subresource.as_str() {
        "" => match (verb, named) {
            ("list", false) => list::list(&call).await,
            ("watch", false) => watch::watch(call, parts).await,
            ("watch", true) => watch::watch(select_named_object(call)?, parts).await,
            ("get", true) => get::get(&call).await,
            ("create", false) if has_scope => create::create(&call, body).await,
            ("update" | "patch", true) => update::update_or_patch(&call, body).await,
            ("delete", true) => delete::delete(&call, body).await,
            ("deletecollection", false) if has_scope && call.kind.supports_delete_collection() => {
                delete_collection::delete(call, body).await
            }
            _ => Err(StatusError::method_not_allowed()),
        },
        "status" if call.kind.status => dispatch_subresource(&call, body).await,
        "scale" if call.kind.scale.is_some() => dispatch_subresource(&call, body).await,
        sub if call.kind.subresources.iter().any(|subresource| subresource.name == sub) => {
            match (call.kind.plural.as_str(), sub, verb) {
                ("pods", "log", "get") => subresources::log::log(&call, parts).await,
                ("pods", "exec" | "attach", "create") => subresources::streams::remote_command(&call, parts).await,
                ("pods", "portforward", "create") => subresources::streams::port_forward(&call, parts).await,
                ("nodes" | "pods" | "services", "proxy", _) => subresources::proxy::proxy(&call, parts, body).await,
                ("pods", "why", "get") => subresources::pods::explain_scheduling(&call).await,
                ("pods", "binding", "create") => subresources::pods::bind(&call, body).await,
                ("pods", "eviction", "create") => subresources::pods::evict(&call, body).await,
                ("serviceaccounts", "token", "create") => subresources::token::issue(&call, body).await,
                ("namespaces", "finalize", "update") => update::update_or_patch(&call, body).await,
                ("certificatesigningrequests", "approval", _) | ("pods", "ephemeralcontainers" | "resize", _) => {
                    dispatch_subresource(&call, body).await
                }
                _ => Err(StatusError::method_not_allowed()),
            }
        }
        _ if call.kind.is_custom() => Err(StatusError::not_found(&call.kind, &resource.name)),
        _ => Err(StatusError::no_such_path()),
    }
}

/// Checks the name in the URL and the parameters that every verb has.
fn check_common_parameters(call: &RequestContext) -> Result<()> {
    let name = &call.resource.name;
    let timeout = call.query.get("timeout");
    let message = if let Some(reason) = objects::names::path_segment(name).first() {
        format!("Name parameter invalid: {name:?}: {reason}")
    } else if !timeout.is_empty() && !go_duration::is_valid(timeout) && call.resource.subresource != "proxy" {
        format!("invalid timeout specified in the request URL - time: invalid duration {timeout:?}")
    } else if call.resource.verb == "get" && call.resource.subresource.is_empty() && call.query.flag("export") {
        "the export parameter, deprecated since v1.14, is no longer supported".to_owned()
    } else {
        return Ok(());
    };
    Err(StatusError::bad_request(message))
}

/// Turns a watch of a named object into a watch of its collection with a field selector.
fn select_named_object(mut call: RequestContext) -> Result<RequestContext> {
    const NAME: &str = objects::kinds::metadata_fields::NAME;
    let name = std::mem::take(&mut call.resource.name);
    let mut selector = FieldSelector::parse(call.query.get("fieldSelector")).map_err(StatusError::bad_request)?;
    if !selector.is_empty() && selector.exact_match(NAME) != Some(name.as_str()) {
        return Err(StatusError::bad_request("fieldSelector metadata.name doesn't match requested name"));
    }
    selector.terms.push(FieldSelectorRequirement { field: NAME.to_owned(), equal: true, value: name });
    call.query.set("fieldSelector", selector.to_string());
    Ok(call)
}

/// Serves a subresource that supports get, update and patch, such as `status` or `scale`.
async fn dispatch_subresource(call: &RequestContext, body: Body) -> Result<Response> {
    match call.resource.verb {
        "get" => get::get(call).await,
        "update" | "patch" => update::update_or_patch(call, body).await,
        _ => Err(StatusError::method_not_allowed()),
    }
}
