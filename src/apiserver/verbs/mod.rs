//! The verb handlers, generic over all kinds, and the dispatch by verb and subresource.

pub(crate) mod component_status;
pub(crate) mod create;
pub(crate) mod custom_resources;
pub(crate) mod delete;
pub(crate) mod delete_collection;
pub(crate) mod get;
pub(crate) mod list;
pub(crate) mod read;
pub(crate) mod subresources;
pub(crate) mod update;
pub(crate) mod watch;
pub(crate) mod write;

use axum::body::Body;
use axum::response::Response;
use http::request::Parts;
use objects::kinds::builtin::COMPONENT_STATUS;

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
    if *call.kind == *COMPONENT_STATUS {
        return component_status::serve(&call).await;
    }
    custom_resources::prepare_schemas(&call).await;
    let verb = resource.verb;
    match resource.subresource.as_str() {
        "" => match (verb, named) {
            ("list", false) => list::list(&call).await,
            ("watch", false) => watch::watch(call, parts).await,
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

/// Serves a subresource that supports get, update and patch, such as `status` or `scale`.
async fn dispatch_subresource(call: &RequestContext, body: Body) -> Result<Response> {
    match call.resource.verb {
        "get" => get::get(call).await,
        "update" | "patch" => update::update_or_patch(call, body).await,
        _ => Err(StatusError::method_not_allowed()),
    }
}
