//! The life cycle of a request: routing, authentication, authorization and the verb, followed by metrics and the audit
//! event.

use std::borrow::Cow;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use control::SeedGenerator;
use control::auth::authorizer::{self, AuthorizationAttributes, RequestAuthorizer, UserIdentity};
use control::object::encryption::{self, SecretEncryptor};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{HeaderMap, Method, Request, StatusCode, header};
use objects::selector::FieldSelector;
use objects::{Kind, Kinds, ServedVersion};
use serde_json::Value;
use state::Record;
use tokio::time::Instant;

use crate::config::Config;
use crate::discovery::groups::DiscoveryDocuments;
use crate::discovery::openapi::OpenApiDocuments;
use crate::filters::audit::{AuditAnnotations, AuditContext, AuditRequestInfo, PendingAuditEvent};
use crate::filters::impersonation;
use crate::filters::limits::{InflightLimiter, hold_until_sent, user_limit_key};
use crate::filters::rate_limit::{KeyedRateLimiter, NODE_EVENT_RATE, NODE_WRITE_RATE};
use crate::filters::{audit, authn, request_metrics};
use crate::metrics_api::{traffic, usage};
use crate::request::negotiate::{self, ResponseEncoding};
use crate::request::query::QueryParams;
use crate::request::route::{RequestInfo, ResourceRequestInfo};
use crate::response::encode::ResponseEncoder;
use crate::response::status::{Result, StatusError};
use crate::response::warnings::WarningRecorder;
use crate::verbs::watch::WatchEventCache;
use crate::workers::{WorkerHandle, WorkerPool};
use crate::{health, reviews, verbs};

/// The state that all requests to one API server share.
pub struct ApiServer {
    /// The dependencies and settings that the API server was started with.
    pub config: Config,
    /// The registry of served kinds.
    pub kinds: &'static Kinds,
    /// The precomputed discovery documents.
    pub discovery: DiscoveryDocuments,
    /// The OpenAPI documents, generated on first use.
    pub openapi: OpenApiDocuments,
    /// Recently encoded watch events of large objects, shared by all watches.
    pub watch_event_cache: WatchEventCache,
    /// Enforces the limits on concurrent requests.
    pub limiter: InflightLimiter,
    /// Limits the rate of each node's writes other than Events, keyed by node name.
    pub node_writes: KeyedRateLimiter<String>,
    /// Limits the rate of each node's Event writes, keyed by node name.
    pub node_events: KeyedRateLimiter<String>,
    workers: Arc<WorkerPool>,
    request_metrics: request_metrics::RequestMetrics,
    seeds: SeedGenerator,
    /// Decides whether a user may make a request.
    pub authorizer: RequestAuthorizer,
}

/// The context of one authorized request for a stored kind, passed to the verb handlers.
pub struct RequestContext {
    /// The API server that handles the request.
    pub server: Arc<ApiServer>,
    /// The requested kind, in its storage version.
    pub kind: &'static Kind,
    /// The requested API version, or `None` if it is the storage version.
    pub served_version: Option<&'static ServedVersion>,
    /// The verb, namespace, name and subresource of the request.
    pub resource: ResourceRequestInfo,
    /// The query parameters of the request.
    pub query: QueryParams,
    /// The HTTP headers of the request.
    pub headers: HeaderMap,
    /// The user that the request runs as, after impersonation.
    pub user: UserIdentity,
    /// The expiry of the request's bearer token, at which a long-running request must end. `None` for a client
    /// certificate.
    pub token_expiry: Option<Instant>,
    /// The annotations for the request's audit event.
    pub audit_annotations: AuditAnnotations,
    /// The warnings that are sent in the `Warning` headers of the response.
    pub warnings: WarningRecorder,
    /// The request's handle on the worker pool for large requests.
    pub work: WorkerHandle,
    /// The client connection on which the request arrived.
    pub connection: crate::ClientConnectionHandle,
}

impl ApiServer {
    /// Creates an API server for the built-in kinds.
    pub fn new(config: Config) -> Self {
        let kinds = Kinds::builtin();
        Self {
            kinds,
            discovery: DiscoveryDocuments::new(kinds),
            openapi: OpenApiDocuments::new(kinds, &format!("{} {}", config.version, config.commit)),
            watch_event_cache: WatchEventCache::default(),
            limiter: InflightLimiter::new(&config.limits),
            workers: Arc::default(),
            node_writes: KeyedRateLimiter::new(NODE_WRITE_RATE),
            node_events: KeyedRateLimiter::new(NODE_EVENT_RATE),
            request_metrics: request_metrics::RequestMetrics::default(),
            seeds: SeedGenerator::new(config.seed),
            authorizer: RequestAuthorizer::default(),
            config,
        }
    }

    /// Returns a context with the current time and a fresh random seed, for one admission or write attempt.
    pub fn context(&self) -> control::ReconcileContext {
        control::ReconcileContext::new((self.config.now)(), self.seeds.next_seed(), self.config.settings.clone())
    }

    /// Handles one HTTP request, and records its metrics and audit event. Errors and panics become `Status` responses.
    pub async fn handle(self: Arc<Self>, request: Request<Body>) -> Response {
        let start = Instant::now();
        let method = request.method().clone();
        let path = request.uri().path().to_owned();
        let query = QueryParams::parse(request.uri());
        let watch = query.as_ref().is_ok_and(|query| query.flag("watch"));
        let route = RequestInfo::parse(&method, &path, watch);
        let labels =
            request_metrics::RequestMetricLabels::from_request(&route, &method, query.as_ref().ok(), request.headers());
        let mut audit_context = AuditContext::default();
        let warnings = WarningRecorder::default();
        // Non-resource requests (health, version, metrics, discovery) are not audited.
        let audited = match (&self.config.audit, &route) {
            (Some(audit), RequestInfo::Resource(resource)) => {
                let mut context = self.context();
                Some((audit.clone(), resource, AuditRequestInfo::new(&request, context.uid(), context.now)))
            }
            _ => None,
        };
        let result = match query {
            // A panic in one request must not close the connection, which other requests share.
            Ok(query) => {
                AssertUnwindSafe(self.authenticate_and_dispatch(&route, &query, &mut audit_context, &warnings, request))
                    .catch_unwind()
                    .await
                    .unwrap_or_else(|_| {
                        record_panic(&path);
                        Err(StatusError::internal("the request handler panicked; see the master's log"))
                    })
            }
            Err(error) => Err(error),
        };
        let mut response = result.unwrap_or_else(|mut error| {
            if error.leaderless {
                error.append_message(&self.config.health.no_leader_diagnosis());
            }
            error.into_response()
        });
        warnings.write(response.headers_mut());
        let is_anonymous =
            audit_context.user.name.is_empty() || audit_context.user.is_in_group(authorizer::UNAUTHENTICATED_GROUP);
        let labels = if is_anonymous { labels.without_resource() } else { labels };
        self.request_metrics.record(labels, response.status(), start.elapsed());
        log_request(&route, &audit_context.user.name, response.status(), start.elapsed());
        let Some((audit, resource, request_info)) = audited else { return response };
        let mut event = audit::build_event(&request_info, resource.verb, &audit_context, response.status());
        event["objectRef"] = audit::object_reference(resource);
        hold_until_sent(response, PendingAuditEvent { audit, now: self.config.now.clone(), event })
    }

    async fn authenticate_and_dispatch(
        self: &Arc<Self>,
        route: &RequestInfo,
        query: &QueryParams,
        audit_context: &mut AuditContext,
        warnings: &WarningRecorder,
        request: Request<Body>,
    ) -> Result<Response> {
        // The listener closes a connection when its certificate expires. A token's expiry applies to the request.
        let (user, token_expiry) = match authn::certificate_user(request.extensions().get::<UserIdentity>()) {
            Some(user) => (user.clone(), None),
            None => authn::authenticate_bearer(self, request.headers()).await?,
        };
        audit_context.user = user.clone();
        if let Some(authn::AuthenticationCallback(notify)) = request.extensions().get()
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
        let user = self.impersonate(user, request.headers())?;
        audit_context.impersonated_user = Some(user.clone()).filter(|user| *user != audit_context.user);
        self.authorize(route, query, &user, audit_context)?;
        let response = match route {
            RequestInfo::NonResource { path, .. } => {
                self.handle_non_resource(request.method(), path, query, request.headers())?
            }
            RequestInfo::Resource(resource) => {
                let recorders = (audit_context.annotations.clone(), warnings.clone());
                let work = WorkerHandle::new(self.workers.clone(), user_limit_key(&audit_context.user));
                let response =
                    pin!(self.handle_resource(resource, query, (user, token_expiry), recorders, work.clone(), request));
                work.drive(response).await?
            }
        };
        Ok(permits.hold_until_sent(response))
    }

    fn authorize(
        &self,
        route: &RequestInfo,
        query: &QueryParams,
        user: &UserIdentity,
        audit_context: &mut AuditContext,
    ) -> Result<()> {
        let attributes = match route {
            RequestInfo::NonResource { verb, path } => {
                AuthorizationAttributes { verb: verb.clone(), path: path.clone(), ..AuthorizationAttributes::default() }
            }
            RequestInfo::Resource(resource) => authorization_attributes(resource, query, resource.verb),
        };
        let decision = self.authorizer.decide(user, &attributes, &self.config.replica.local_state());
        audit_context.decision = Some((decision.allowed, decision.reason));
        if decision.allowed { Ok(()) } else { self.check_permission(user, &attributes) }
    }

    /// Authorizes any impersonation headers, and returns the user that the request runs as.
    fn impersonate(&self, user: UserIdentity, headers: &HeaderMap) -> Result<UserIdentity> {
        let requested = impersonation::parse_headers(headers)?;
        if requested.is_empty() {
            return Ok(user);
        }
        for check in requested.required_permissions().map_err(StatusError::bad_request)? {
            self.check_permission(&user, &check)?;
        }
        Ok(requested.user())
    }

    fn check_permission(&self, user: &UserIdentity, attributes: &AuthorizationAttributes) -> Result<()> {
        let anonymous = user.is_in_group(authorizer::UNAUTHENTICATED_GROUP);
        self.authorizer
            .authorize(user, attributes, &self.config.replica.local_state())
            .map_err(|message| if anonymous { StatusError::unauthorized() } else { StatusError::denied(message) })
    }

    fn handle_non_resource(
        &self,
        method: &Method,
        path: &str,
        query: &QueryParams,
        headers: &HeaderMap,
    ) -> Result<Response> {
        if let Some(response) = health::serve(self, path, query) {
            return Ok(response);
        }
        let served = match path.trim_end_matches('/') {
            "/api" | "/apis" | authn::OPENID_CONFIGURATION_PATH | authn::JWKS_PATH => true,
            path => path.starts_with("/apis/") || path.starts_with("/api/") || path.starts_with("/openapi/"),
        };
        if served && method != Method::GET && method != Method::HEAD {
            return Err(StatusError::method_not_allowed());
        }
        if let Some(response) = authn::serve_openid_discovery(self, path) {
            return response;
        }
        self.discovery
            .serve(path, headers)
            .or_else(|| self.openapi.serve(path, query, headers))
            .unwrap_or_else(|| Err(StatusError::no_such_path()))
    }

    async fn handle_resource(
        self: &Arc<Self>,
        resource: &ResourceRequestInfo,
        query: &QueryParams,
        (user, token_expiry): (UserIdentity, Option<Instant>),
        (audit_annotations, warnings): (AuditAnnotations, WarningRecorder),
        work: WorkerHandle,
        request: Request<Body>,
    ) -> Result<Response> {
        if resource.group == usage::GROUP {
            return verbs::serve_resource_metrics(self, resource, query, request.headers()).await;
        }
        if let Some(group) = traffic::GROUPS.iter().find(|group| group.name == resource.group) {
            return group.serve(self, resource, query, request.headers()).await;
        }
        let binding = resource.as_binding();
        let resource = binding.as_ref().unwrap_or(resource);
        let ResourceRequestInfo { group, version, resource: plural, .. } = resource;
        if let Some(review) = self.kinds.review(group, version, plural) {
            self.check_serving()?;
            return reviews::serve(self, review, resource, query, (&user, &warnings), &work, request).await;
        }
        let (kind, view) = self.kinds.by_version(group, version, plural).ok_or_else(StatusError::no_such_path)?;
        self.check_serving().inspect_err(|_| request_goaway(&request))?;
        let (mut parts, body) = request.into_parts();
        let headers = std::mem::take(&mut parts.headers);
        warnings.add(kind.deprecation());
        let (server, resource, query) = (self.clone(), resource.clone(), query.clone());
        let connection = parts.extensions.get::<crate::ClientConnectionHandle>().cloned().unwrap_or_default();
        let call = RequestContext {
            server,
            kind,
            served_version: view,
            resource,
            query,
            headers,
            user,
            token_expiry,
            audit_annotations,
            warnings,
            work,
            connection,
        };
        verbs::dispatch(call, parts, body).await
    }

    /// Checks that this master has confirmed a leader, so that its state is up to date.
    ///
    /// # Errors
    /// 503 if it has not.
    pub fn check_serving(&self) -> Result<()> {
        let leadership = self.config.replica.leadership();
        if leadership.borrow().serving {
            return Ok(());
        }
        Err(StatusError::no_leader("this master has not confirmed a leader yet, or lost it"))
    }
}

fn authorization_attributes(
    resource: &ResourceRequestInfo,
    query: &QueryParams,
    verb: &str,
) -> AuthorizationAttributes {
    AuthorizationAttributes {
        verb: verb.into(),
        group: resource.group.clone(),
        resource: resource.resource.clone(),
        subresource: resource.subresource.clone(),
        namespace: resource.namespace.clone(),
        name: resource.name.clone(),
        path: String::new(),
        fields: FieldSelector::parse(query.get("fieldSelector")).unwrap_or_default(),
    }
}

impl RequestContext {
    /// Checks that the user may create the object, for an update or apply whose object does not exist.
    ///
    /// # Errors
    /// 403 if the user lacks the `create` permission.
    pub fn authorize_create(&self) -> Result<()> {
        self.server.check_permission(&self.user, &authorization_attributes(&self.resource, &self.query, "create"))
    }

    /// Returns a future that completes when a long-running request must end: when its token expires or the server shuts
    /// down.
    pub fn cancelled(&self) -> BoxFuture<'static, ()> {
        let (shutdown, token_expiry) = (self.server.config.shutdown.clone(), self.token_expiry);
        Box::pin(async move {
            match token_expiry {
                Some(token_expiry) => drop(tokio::time::timeout_at(token_expiry, shutdown.cancelled()).await),
                None => shutdown.cancelled().await,
            }
        })
    }

    /// Returns the replicated store.
    pub fn replica(&self) -> &replica::Replica {
        &self.server.config.replica
    }

    /// Returns the storage key of the object that the request names.
    pub fn key(&self) -> state::Key {
        control::object::record::key(self.kind, &self.resource.namespace, &self.resource.name)
    }

    /// Returns the encryptor for Secrets at rest, if one is configured.
    pub fn encryptor(&self) -> Option<&dyn SecretEncryptor> {
        self.server.config.settings.encryptor.as_deref()
    }

    /// Decrypts a record if it is encrypted at rest, as Secrets are.
    ///
    /// # Errors
    /// 500 if decryption fails.
    pub fn decrypt<'a>(&self, record: &'a Record) -> Result<Cow<'a, Record>> {
        encryption::decrypt_record(record, self.encryptor()).map_err(StatusError::internal)
    }

    /// Converts a stored object to the requested API version.
    pub fn to_served_version(&self, mut object: Value) -> Value {
        if let Some(view) = self.served_version {
            view.convert_from_storage(&mut object);
        }
        object
    }

    /// Returns the encoder for a response that is not a stored object, and so has no Table or metadata representation.
    ///
    /// # Errors
    /// 406 if the client accepts no supported media type.
    pub fn plain_encoder(&self) -> Result<ResponseEncoder<'_>> {
        Ok(self.encoder(negotiate::negotiate_response(&self.headers, false)?.encoding))
    }

    /// Returns the response encoder for an encoding, honouring the `pretty` parameter.
    pub fn encoder(&self, encoding: ResponseEncoding) -> ResponseEncoder<'_> {
        let indented = encoding == ResponseEncoding::Json && self.query.flag("pretty");
        ResponseEncoder {
            headers: &self.headers,
            encoding: if indented { ResponseEncoding::PrettyJson } else { encoding },
        }
    }
}

/// Logs and counts a panic that was contained to one request. `request` is its path, or the part of it that failed.
pub fn record_panic(request: &str) {
    metrics::counter!("hactl_panics_total", "component" => "request").increment(1);
    tracing::error!(request, "a request panicked");
}

fn log_request(route: &RequestInfo, user: &str, status: StatusCode, elapsed: std::time::Duration) {
    let RequestInfo::Resource(r) = route else { return };
    let (code, ms) = (status.as_u16(), elapsed.as_millis() as u64);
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
    let connection = request.extensions().get::<crate::ClientConnectionHandle>();
    if let Some(connection) = connection.filter(|_| request.version() == http::Version::HTTP_2) {
        connection.goaway.cancel();
    }
}
