//! The life cycle of a request: routing, authentication, authorization and the verb, with metrics and the audit event.

use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use base::task;
use control::aggregation::RemoteApiService;
use control::auth::authorizer::{self, AuthorizationAttributes, UserIdentity};
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use objects::ServedKindSet;
use objects::kinds::metadata_fields;
use tokio::time::Instant;

use crate::aggregation::proxy;
use crate::connection::ClientConnectionHandle;
use crate::console::{self, ConsoleCredentials};
use crate::context::{ApiServer, RequestContext, authorization_attributes};
use crate::discovery::catalog::Catalog;
use crate::filters::access::{Access, Ending};
use crate::filters::audit::{AuditContext, AuditRequestInfo, PendingAuditEvent};
use crate::filters::limits::{hold_until_closed, is_probe, user_limit_key};
use crate::filters::request_metrics::RequestMetricLabels;
use crate::filters::revocation::Grant;
use crate::filters::{authn, impersonation};
use crate::metrics_api::local_api::VirtualGroup;
use crate::metrics_api::{resource_metrics, traffic_metrics};
use crate::request::query::QueryParams;
use crate::request::route::{CLUSTER_API_PREFIX, RequestInfo, ResourceRequestInfo};
use crate::response::status::{Result, StatusError};
use crate::response::warnings::ApiWarningRecorder;
use crate::workers::WorkerHandle;
use crate::{cluster_api, discovery, health, reviews, verbs};

/// An authorized request for a resource, before its API group and version are resolved.
struct AuthorizedRequest<'a> {
    resource: &'a ResourceRequestInfo,
    query: &'a QueryParams,
    user: UserIdentity,
    access: Access,
    audit: AuditContext,
    warnings: ApiWarningRecorder,
    work: WorkerHandle,
}

/// What is collected about a request while it is handled, also if it fails.
#[derive(Default)]
struct RequestRecord {
    /// The user of the certificate or token. The name is empty until authentication succeeds.
    user: UserIdentity,
    audit: AuditContext,
    warnings: ApiWarningRecorder,
}

impl ApiServer {
    /// Handles one HTTP request, and records its metrics and audit event. Errors and panics become `Status` responses.
    pub async fn handle(self: Arc<Self>, mut request: Request<Body>) -> Response {
        let start = Instant::now();
        self.limiter.resize(&(self.config.limits)());
        ConsoleCredentials::extract(&mut request);
        let is_from_browser = console::is_from_browser(&request);
        let method = request.method().clone();
        let _inflight = self.request_metrics.begin(&method);
        let path = request.uri().path().to_owned();
        let query = QueryParams::parse(request.uri());
        let watch = query.as_ref().is_ok_and(|query| query.flag("watch"));
        let route = RequestInfo::parse(&method, &path, watch);
        let catalog = self.catalog();
        let labels =
            RequestMetricLabels::from_request(&catalog.kinds, &route, &method, query.as_ref().ok(), request.headers());
        let is_long_running = query.as_ref().is_ok_and(|query| stream_ending(&route, query, false).is_some());
        let event = self.begin_audit_event(&route, &request);
        let audit = event.as_ref().map(|event| event.context().clone()).unwrap_or_default();
        let mut record = RequestRecord { audit, ..RequestRecord::default() };

        let result = match query {
            // A panic in one request must not close the connection, which other requests share.
            Ok(query) => {
                let response = pin!(self.authenticate_and_dispatch(&catalog, &route, &query, &mut record, request));
                task::catch_panic("request", &path, response).await.unwrap_or_else(|_| {
                    Err(StatusError::internal("the request handler panicked; see the master's log"))
                })
            }
            Err(error) => Err(error),
        };

        let RequestRecord { user, audit, warnings } = record;
        let mut is_open = false;
        let mut response = match result {
            Ok(response) => {
                is_open = is_long_running || response.status() == StatusCode::SWITCHING_PROTOCOLS;
                audit.set_status(response.status().as_u16());
                response
            }
            Err(mut error) => {
                if error.leaderless {
                    error.append_message(&self.config.health.no_leader_diagnosis());
                }
                audit.set_failure(error.code, &error.reason, &error.message);
                error.into_response()
            }
        };
        warnings.write(response.headers_mut());
        if is_from_browser && !console::is_console_path(&path) {
            console::restrict_api_response(response.headers_mut());
        }

        let is_anonymous = user.name.is_empty() || user.is_in_group(authorizer::UNAUTHENTICATED_GROUP);
        let labels = if is_anonymous { labels.without_resource() } else { labels };
        let elapsed = start.elapsed();
        self.request_metrics.record(labels, response.status(), elapsed);
        log_request(&route, &user.name, response.status(), elapsed);

        let Some(event) = event else { return response };
        if let Ok(id) = HeaderValue::from_str(event.id()) {
            response.headers_mut().insert("audit-id", id);
        }
        if is_open {
            event.start_response();
        }
        hold_until_closed(response, event)
    }

    /// Begins the audit event of a request. Health checks, the version and the console's own paths get none.
    fn begin_audit_event(&self, route: &RequestInfo, request: &Request<Body>) -> Option<PendingAuditEvent> {
        let backend = (self.config.audit)()?;
        if is_probe(route) || console::is_console_path(request.uri().path()) {
            return None;
        }

        let verb = match route {
            RequestInfo::Resource(resource) => resource.verb,
            RequestInfo::NonResource { verb, .. } => verb.as_str(),
        };
        let id = self.context().uid();
        let event = PendingAuditEvent::new(backend, self.config.now.clone(), id, &AuditRequestInfo::new(request), verb);
        if let RequestInfo::Resource(resource) = route {
            event.context().set_object(&[
                ("resource", resource.resource.as_str()),
                ("apiVersion", resource.version.as_str()),
                ("namespace", resource.namespace.as_str()),
                ("name", resource.name.as_str()),
                ("apiGroup", resource.group.as_str()),
                ("subresource", resource.subresource.as_str()),
            ]);
        }
        Some(event)
    }

    async fn authenticate_and_dispatch(
        self: &Arc<Self>,
        catalog: &Catalog,
        route: &RequestInfo,
        query: &QueryParams,
        record: &mut RequestRecord,
        request: Request<Body>,
    ) -> Result<Response> {
        if console::is_console_path(request.uri().path()) {
            return Ok(Box::pin(console::serve(self, request)).await);
        }
        let certificate_user = authn::certificate_user(request.extensions().get::<UserIdentity>());
        let (user, token) = match (request.extensions().get::<ConsoleCredentials>(), certificate_user) {
            // The console acts as the user who signed in, also in a browser that has a client certificate.
            (Some(session), _) => Box::pin(console::authenticate(self, session)).await?,
            (None, Some(user)) => (user.clone(), None),
            (None, None) => authn::authenticate_bearer(self, request.headers(), &record.audit).await?,
        };
        record.user = user.clone();
        record.audit.set_user(&user);
        console::check_browser_request(&request, route)?;
        if let Some(authn::TokenAuthenticatedCallback(notify)) = request.extensions().get()
            && !user.is_in_group(authorizer::UNAUTHENTICATED_GROUP)
        {
            notify(&user);
        }
        let is_upgrade = request.headers().contains_key(header::UPGRADE);
        let permits = self.limiter.acquire_request(route, query, &user, is_upgrade)?;
        if user.is_in_group(authorizer::UNAUTHENTICATED_GROUP) && matches!(route, RequestInfo::Resource(_)) {
            // Anonymous access to resources is always rejected, even if RBAC would allow it.
            return Err(StatusError::unauthorized());
        }
        let headers = request.headers();
        let impersonation = self.confirm_denial(route, || self.impersonate(&user, headers)).await?;
        let user = impersonation.as_ref().map_or(user, |(impersonated, _)| impersonated.clone());
        if impersonation.is_some() {
            record.audit.set_impersonated_user(&user);
        }
        let permission = self.confirm_denial(route, || self.authorize(route, query, &user, &record.audit)).await?;

        let mut remote_api = self.remote_api(route);
        let mut caught_up = None;
        if remote_api.is_none() && needs_catch_up(&catalog.kinds, route, query) {
            caught_up = Some(self.caught_up_catalog().await?);
            remote_api = self.remote_api(route);
        }
        let catalog = caught_up.as_deref().unwrap_or(catalog);

        let ending = stream_ending(route, query, remote_api.is_some());
        let mut access = Access::default();
        if ending.is_some() {
            let mut permissions = vec![permission];
            if let RequestInfo::NonResource { path, .. } = route {
                permissions.extend(cluster_api::list_permissions(path)?);
            }
            let needs_leader = matches!(route, RequestInfo::Resource(_));
            let grant = Grant { user: record.user.clone(), token, impersonation, permissions, needs_leader };
            access = grant.monitor(self.clone());
        }
        // A proxied upload can outlast its response.
        let request = request.map(|body| access.guard(body, Ending::Abort));

        let work = WorkerHandle::new(self.workers.clone(), user_limit_key(&record.user));
        let response = match route {
            RequestInfo::NonResource { path, .. } if path.starts_with(CLUSTER_API_PREFIX) => {
                let method = request.method().clone();
                Box::pin(cluster_api::serve(self, &method, path, query, &user, &work)).await?
            }
            RequestInfo::NonResource { path, .. } => {
                let method = request.method().clone();
                let handle = || self.handle_non_resource(&method, path, query);
                // The metrics grow with the cluster. A health check must never wait for a worker.
                let cost = if path.trim_matches('/') == "metrics" { usize::MAX } else { 0 };
                let own = work.run(cost, handle).await;
                match own {
                    Some(response) => response?,
                    None => Box::pin(discovery::handler::serve(self, &user, query, &work, request)).await?,
                }
            }
            RequestInfo::Resource(resource) => {
                let authorized = AuthorizedRequest {
                    resource,
                    query,
                    user,
                    access: access.clone(),
                    audit: record.audit.clone(),
                    warnings: record.warnings.clone(),
                    work: work.clone(),
                };
                let response = pin!(self.handle_resource(catalog, remote_api, authorized, request));
                access.run(pin!(work.drive(response))).await??
            }
        };
        let response = permits.hold_until_sent(response);
        Ok(match ending {
            Some(ending) => response.map(|body| access.guard(body, ending)),
            None => response,
        })
    }

    /// Runs a check of permissions. If it denies a write, it runs again after a linearizable read, because another
    /// master may have just acknowledged the permission.
    async fn confirm_denial<T>(&self, route: &RequestInfo, mut check: impl FnMut() -> Result<T>) -> Result<T> {
        match check() {
            Err(error) if error.code == 403 && route.is_write() => {}
            checked => return checked,
        }

        self.check_serving()?;
        self.config.replica.read().await?;
        check()
    }

    /// Returns the aggregated API server that serves the requested resource, if one does.
    fn remote_api(&self, route: &RequestInfo) -> Option<RemoteApiService> {
        let RequestInfo::Resource(ResourceRequestInfo { group, version, .. }) = route else { return None };
        if objects::kinds::is_builtin_group(group) {
            return None;
        }
        RemoteApiService::find(&self.config.replica.local_state(), group, version).filter(RemoteApiService::is_routed)
    }

    /// Authorizes a request, and returns the permission that it needs.
    fn authorize(
        &self,
        route: &RequestInfo,
        query: &QueryParams,
        user: &UserIdentity,
        audit: &AuditContext,
    ) -> Result<AuthorizationAttributes> {
        let attributes = match route {
            RequestInfo::NonResource { verb, path } => {
                AuthorizationAttributes { verb: verb.clone(), path: path.clone(), ..AuthorizationAttributes::default() }
            }
            RequestInfo::Resource(resource) => authorization_attributes(resource, query, resource.verb),
        };
        let decision = self.authorizer.decide(user, &attributes, &self.config.replica.local_state());
        audit.set_decision(decision.allowed, &decision.reason);
        if matches!(attributes.verb.as_str(), "list" | "watch")
            && attributes.name.is_empty()
            && let Some(name) = attributes.fields.exact_match(metadata_fields::NAME)
        {
            audit.set_object(&[("name", name)]);
        }
        if !decision.allowed && attributes.path != cluster_api::APPLICATIONS_PATH {
            self.check_permission(user, &attributes)?;
        }
        Ok(attributes)
    }

    /// Authorizes any impersonation headers, and returns the impersonated user with the permissions that this needs.
    fn impersonate(
        &self,
        user: &UserIdentity,
        headers: &HeaderMap,
    ) -> Result<Option<(UserIdentity, Vec<AuthorizationAttributes>)>> {
        let requested = impersonation::parse_headers(headers)?;
        if requested.is_empty() {
            return Ok(None);
        }
        let permissions = requested.required_permissions().map_err(StatusError::bad_request)?;
        for permission in &permissions {
            self.check_permission(user, permission)?;
        }
        Ok(Some((requested.user(), permissions)))
    }

    /// Serves health and OpenID paths and rejects unknown ones. Returns `None` for a request for discovery or OpenAPI.
    fn handle_non_resource(&self, method: &Method, path: &str, query: &QueryParams) -> Option<Result<Response>> {
        if path.trim_matches('/') == "version" && method != Method::GET && method != Method::HEAD {
            return Some(Err(StatusError::method_not_allowed()));
        }
        if let Some(response) = health::serve(self, path, query) {
            return Some(Ok(response));
        }
        let served = match path.trim_end_matches('/') {
            "" | "/api" | "/apis" | authn::OPENID_CONFIGURATION_PATH | authn::JWKS_PATH => true,
            path => path.starts_with("/apis/") || path.starts_with("/api/") || path.starts_with("/openapi/"),
        };
        if served && method != Method::GET && method != Method::HEAD {
            return Some(Err(StatusError::method_not_allowed()));
        }
        authn::serve_openid_discovery(self, path).or_else(|| (!served).then(|| Err(StatusError::no_such_path())))
    }

    async fn handle_resource(
        self: &Arc<Self>,
        catalog: &Catalog,
        remote_api: Option<RemoteApiService>,
        authorized: AuthorizedRequest<'_>,
        request: Request<Body>,
    ) -> Result<Response> {
        let resource = authorized.resource;
        let query = authorized.query;
        let group = resource.group.as_str();
        let version = resource.version.as_str();
        if let Some(api) = remote_api {
            return Box::pin(proxy::forward(self, &api, &authorized.user, authorized.access, request)).await;
        }
        if !resource.proxy_path.is_empty() && !objects::kinds::is_builtin_group(group) {
            return Err(StatusError::no_such_path());
        }
        let is_replaced = || {
            let installed = RemoteApiService::for_metrics_group(&self.config.replica.local_state(), group);
            installed.is_some_and(|api| api.is_available)
        };
        match VirtualGroup::find(group, version) {
            None => self.handle_stored(&catalog.kinds, authorized, request).await,
            Some(_) if is_replaced() => Err(StatusError::no_such_path()),
            Some(VirtualGroup::ResourceMetrics) => {
                Box::pin(resource_metrics::serve(self, resource, query, request.headers())).await
            }
            Some(VirtualGroup::Traffic(group)) => {
                Box::pin(traffic_metrics::serve(self, group, resource, query, request.headers())).await
            }
        }
    }

    /// Serves a request for a kind of the registry: a stored kind or a review.
    async fn handle_stored(
        self: &Arc<Self>,
        kinds: &Arc<ServedKindSet>,
        authorized: AuthorizedRequest<'_>,
        request: Request<Body>,
    ) -> Result<Response> {
        let AuthorizedRequest { resource, query, user, access, audit, warnings, work } = authorized;
        let binding = resource.as_binding();
        let resource = binding.as_ref().unwrap_or(resource);
        let ResourceRequestInfo { group, version, resource: plural, .. } = resource;
        if let Some(review) = kinds.review(group, version, plural) {
            self.check_serving()?;
            return Box::pin(reviews::serve(self, review, resource, query, (&user, &warnings), &work, request)).await;
        }
        let (kind, served_version) = kinds.by_version(group, version, plural).ok_or_else(StatusError::no_such_path)?;
        self.check_serving().inspect_err(|_| request_goaway(&request))?;
        let (mut parts, body) = request.into_parts();
        let headers = std::mem::take(&mut parts.headers);
        if let Some(warning) = kind.deprecation() {
            warnings.add([warning]);
            audit.annotate("k8s.io/deprecated", "true");
        }
        let server = self.clone();
        let resource = resource.clone();
        let query = query.clone();
        let connection = parts.extensions.get::<ClientConnectionHandle>().cloned().unwrap_or_default();
        let call = RequestContext {
            server,
            kinds: kinds.clone(),
            kind: kind.clone(),
            served_version,
            resource,
            query,
            headers,
            user,
            access,
            audit,
            warnings,
            work,
            connection,
            // This master has caught up before it routed the write of a custom object.
            reached_leader: kind.is_custom().into(),
        };
        // The futures of all verbs together are large, and each enclosing future would be copied with them inside.
        Box::pin(verbs::dispatch(call, parts, body)).await
    }
}

/// Returns how the response of a long-running request ends when its access does, or `None` for any other request. Every
/// request to an aggregated API server may be long-running.
fn stream_ending(route: &RequestInfo, query: &QueryParams, is_aggregated: bool) -> Option<Ending> {
    match route {
        RequestInfo::NonResource { path, .. } if path.starts_with(CLUSTER_API_PREFIX) => {
            query.flag("watch").then_some(Ending::Clean)
        }
        RequestInfo::NonResource { .. } => None,
        RequestInfo::Resource(resource) => match (resource.verb, resource.subresource.as_str()) {
            ("watch", _) => Some(Ending::Clean),
            (_, "log") if query.flag("follow") => Some(Ending::Clean),
            (_, "log" | "proxy") => Some(Ending::Abort),
            _ if is_aggregated || resource.opens_stream() => Some(Ending::Abort),
            _ => None,
        },
    }
}

/// Returns whether another master may have just acknowledged a definition or an APIService that changes the route.
fn needs_catch_up(kinds: &ServedKindSet, route: &RequestInfo, query: &QueryParams) -> bool {
    let RequestInfo::Resource(resource) = route else { return false };
    VirtualGroup::find(&resource.group, &resource.version).is_none()
        && verbs::custom_resources::needs_catch_up(kinds, resource, query)
}

fn log_request(route: &RequestInfo, user: &str, status: StatusCode, elapsed: std::time::Duration) {
    let RequestInfo::Resource(r) = route else { return };
    let code = status.as_u16();
    let ms = elapsed.as_millis() as u64;
    tracing::debug!(
        user,
        verb = r.verb,
        group = r.group,
        resource = r.path(),
        namespace = r.namespace,
        name = r.name,
        code,
        ms
    );
}

/// Asks the listener to close an HTTP/2 connection gracefully. Otherwise the client would retry on the same connection
/// and never reach another master.
fn request_goaway<B>(request: &http::Request<B>) {
    let connection = request.extensions().get::<ClientConnectionHandle>();
    if let Some(connection) = connection.filter(|_| request.version() == http::Version::HTTP_2) {
        connection.goaway.cancel();
    }
}
