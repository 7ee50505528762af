//! The path of one request: route, identity, authorization, verb; then metrics and the audit line.

use std::borrow::Cow;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use control::Seeds;
use control::authz::{self, Attributes, Authorizer, User};
use control::seal::{self, Sealer};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{HeaderMap, Method, Request, StatusCode, header};
use objects::selector::FieldSelector;
use objects::{Kind, Kinds, View};
use serde_json::Value;
use state::Record;
use tokio::time::Instant;

use crate::audit::{Arrived, Notes, Pending, Who};
use crate::config::Config;
use crate::discovery::Discovery;
use crate::impersonate;
use crate::limits::{Gates, share, until_sent};
use crate::negotiate::{self, Encoding};
use crate::openapi::OpenApi;
use crate::query::Query;
use crate::rate::{NODE_EVENT_RATE, NODE_WRITE_RATE, RateLimiter};
use crate::respond::Answer;
use crate::route::{Resource, Route};
use crate::status::{Failure, Result};
use crate::warnings::Warnings;
use crate::watch::SharedFrames;
use crate::workers::{Work, WorkerPool};
use crate::{audit, authn, health, measure, reviews, traffic, usage, verbs};

/// What all requests share.
pub struct Server {
    pub config: Config,
    pub kinds: &'static Kinds,
    pub discovery: Discovery,
    pub openapi: OpenApi,
    pub frames: SharedFrames,
    pub gates: Gates,
    /// By node name.
    pub node_writes: RateLimiter<String>,
    pub node_events: RateLimiter<String>,
    workers: Arc<WorkerPool>,
    measured: measure::Requests,
    seeds: Seeds,
    pub authorizer: Authorizer,
}

/// One authorized request on one kind.
pub struct Call {
    pub server: Arc<Server>,
    pub kind: &'static Kind,
    /// The version asked for, where it is not the stored one.
    pub view: Option<&'static View>,
    pub resource: Resource,
    pub query: Query,
    pub headers: HeaderMap,
    pub user: User,
    /// When nobody knows any more who asked: the end of a token.
    pub ends: Option<Instant>,
    /// For the audit log.
    pub notes: Notes,
    pub warnings: Warnings,
    pub work: Work,
    pub connection: crate::Connection,
}

impl Server {
    pub fn new(config: Config) -> Self {
        let kinds = Kinds::builtin();
        Self {
            kinds,
            discovery: Discovery::new(kinds),
            openapi: OpenApi::new(kinds, &format!("{} {}", config.version, config.commit)),
            frames: SharedFrames::default(),
            gates: Gates::new(&config.limits),
            workers: Arc::default(),
            node_writes: RateLimiter::new(NODE_WRITE_RATE),
            node_events: RateLimiter::new(NODE_EVENT_RATE),
            measured: measure::Requests::default(),
            seeds: Seeds::new(config.seed),
            authorizer: Authorizer::default(),
            config,
        }
    }

    /// The time and a fresh seed for one decision.
    pub fn context(&self) -> control::Context {
        control::Context::new((self.config.now)(), self.seeds.draw(), self.config.settings.clone())
    }

    pub async fn handle(self: Arc<Self>, request: Request<Body>) -> Response {
        let start = Instant::now();
        let method = request.method().clone();
        let path = request.uri().path().to_owned();
        let query = Query::parse(request.uri());
        let watch = query.as_ref().is_ok_and(|query| query.flag("watch"));
        let route = Route::parse(&method, &path, watch);
        let series = measure::Series::of(&route, &method, query.as_ref().ok(), request.headers());
        let mut who = Who::default();
        let warnings = Warnings::default();
        // Looks at health, version, metrics and what is served say nothing of anybody.
        let audited = match (&self.config.audit, &route) {
            (Some(audit), Route::Resource(resource)) => {
                let mut context = self.context();
                Some((audit.clone(), resource, Arrived::new(&request, context.uid(), context.now)))
            }
            _ => None,
        };
        let answer = match query {
            // A bug in one request must not take the connection with all its other requests along.
            Ok(query) => AssertUnwindSafe(self.answer(&route, &query, &mut who, &warnings, request))
                .catch_unwind()
                .await
                .unwrap_or_else(|_| {
                    record_panic(&path);
                    Err(Failure::internal("the request could not be carried out; the log says why"))
                }),
            Err(failure) => Err(failure),
        };
        let mut response = answer.unwrap_or_else(|mut failure| {
            if failure.leaderless {
                failure.add(&self.config.health.without_leader());
            }
            failure.into_response()
        });
        warnings.write(response.headers_mut());
        let is_anonymous = who.user.name.is_empty() || who.user.is_in(authz::UNAUTHENTICATED);
        let series = if is_anonymous { series.without_resource() } else { series };
        self.measured.record(series, response.status(), start.elapsed());
        note(&route, &who.user.name, response.status(), start.elapsed());
        let Some((audit, resource, arrived)) = audited else { return response };
        let mut event = audit::event(&arrived, resource.verb, &who, response.status());
        event["objectRef"] = audit::object(resource);
        until_sent(response, Pending { audit, now: self.config.now.clone(), event })
    }

    async fn answer(
        self: &Arc<Self>,
        route: &Route,
        query: &Query,
        who: &mut Who,
        warnings: &Warnings,
        request: Request<Body>,
    ) -> Result<Response> {
        // Connections end with the certificate that opened them; a token is one request's.
        let (user, ends) = match authn::of_certificate(request.extensions().get::<User>()) {
            Some(user) => (user.clone(), None),
            None => authn::of_token(self, request.headers()).await?,
        };
        who.user = user.clone();
        if let Some(authn::OnAuthenticated(notify)) = request.extensions().get()
            && !user.is_in(authz::UNAUTHENTICATED)
        {
            notify(&user);
        }
        let switches = request.headers().contains_key(header::UPGRADE);
        let seats = self.gates.enter(route, query, &user, switches)?;
        if user.is_in(authz::UNAUTHENTICATED) && matches!(route, Route::Resource(_)) {
            // Whatever roles say: nobody reads or writes objects without saying who he is.
            return Err(Failure::unauthorized());
        }
        let user = self.act_as(user, request.headers())?;
        who.acts_as = Some(user.clone()).filter(|user| *user != who.user);
        self.authorize(route, query, &user, who)?;
        let response = match route {
            Route::Path { path, .. } => self.path(request.method(), path, query, request.headers())?,
            Route::Resource(resource) => {
                let beside = (who.notes.clone(), warnings.clone());
                let work = Work::new(self.workers.clone(), share(&who.user));
                let response = pin!(self.resource(resource, query, (user, ends), beside, work.clone(), request));
                work.drive(response).await?
            }
        };
        Ok(seats.until_sent(response))
    }

    fn authorize(&self, route: &Route, query: &Query, user: &User, who: &mut Who) -> Result<()> {
        let attributes = match route {
            Route::Path { verb, path } => {
                Attributes { verb: verb.clone(), path: path.clone(), ..Attributes::default() }
            }
            Route::Resource(resource) => attributes(resource, query, resource.verb),
        };
        let decision = self.authorizer.decide(user, &attributes, &self.config.replica.root());
        who.decision = Some((decision.allowed, decision.reason));
        if decision.allowed { Ok(()) } else { self.permit(user, &attributes) }
    }

    /// Who the request is made as from here on.
    fn act_as(&self, user: User, headers: &HeaderMap) -> Result<User> {
        let requested = impersonate::requested(headers)?;
        if requested.is_empty() {
            return Ok(user);
        }
        for check in requested.checks().map_err(Failure::bad_request)? {
            self.permit(&user, &check)?;
        }
        Ok(requested.user())
    }

    fn permit(&self, user: &User, attributes: &Attributes) -> Result<()> {
        let anonymous = user.is_in(authz::UNAUTHENTICATED);
        self.authorizer
            .authorize(user, attributes, &self.config.replica.root())
            .map_err(|message| if anonymous { Failure::unauthorized() } else { Failure::denied(message) })
    }

    fn path(&self, method: &Method, path: &str, query: &Query, headers: &HeaderMap) -> Result<Response> {
        if let Some(response) = health::answer(self, path, query) {
            return Ok(response);
        }
        let served = match path.trim_end_matches('/') {
            "/api" | "/apis" | authn::CONFIGURATION | authn::KEY_SET => true,
            path => path.starts_with("/apis/") || path.starts_with("/api/") || path.starts_with("/openapi/"),
        };
        if served && method != Method::GET && method != Method::HEAD {
            return Err(Failure::method_not_allowed());
        }
        if let Some(response) = authn::discovery(self, path) {
            return response;
        }
        self.discovery
            .answer(path, headers)
            .or_else(|| self.openapi.answer(path, query, headers))
            .unwrap_or_else(|| Err(Failure::no_such_path()))
    }

    async fn resource(
        self: &Arc<Self>,
        resource: &Resource,
        query: &Query,
        (user, ends): (User, Option<Instant>),
        (notes, warnings): (Notes, Warnings),
        work: Work,
        request: Request<Body>,
    ) -> Result<Response> {
        if resource.group == usage::GROUP {
            return verbs::usage(self, resource, query, request.headers()).await;
        }
        if let Some(group) = traffic::GROUPS.iter().find(|group| group.name == resource.group) {
            return group.answer(self, resource, query, request.headers()).await;
        }
        let binding = resource.as_binding();
        let resource = binding.as_ref().unwrap_or(resource);
        let Resource { group, version, resource: plural, .. } = resource;
        if let Some(review) = self.kinds.review(group, version, plural) {
            self.check_serving()?;
            return reviews::answer(self, review, resource, query, (&user, &warnings), &work, request).await;
        }
        let (kind, view) = self.kinds.by_version(group, version, plural).ok_or_else(Failure::no_such_path)?;
        self.check_serving().inspect_err(|_| dismiss(&request))?;
        let (mut parts, body) = request.into_parts();
        let headers = std::mem::take(&mut parts.headers);
        warnings.add(kind.deprecation());
        let (server, resource, query) = (self.clone(), resource.clone(), query.clone());
        let connection = parts.extensions.get::<crate::Connection>().cloned().unwrap_or_default();
        let call = Call { server, kind, view, resource, query, headers, user, ends, notes, warnings, work, connection };
        verbs::dispatch(call, parts, body).await
    }

    /// Whether this master knows what was committed.
    pub fn check_serving(&self) -> Result<()> {
        let leadership = self.config.replica.leadership();
        if leadership.borrow().serving {
            return Ok(());
        }
        Err(Failure::without_leader("this master has not confirmed a leader yet, or lost it"))
    }
}

fn attributes(resource: &Resource, query: &Query, verb: &str) -> Attributes {
    Attributes {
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

impl Call {
    /// Whether the user may make the object that an update finds absent.
    ///
    /// # Errors
    /// When not.
    pub fn may_create(&self) -> Result<()> {
        self.server.permit(&self.user, &attributes(&self.resource, &self.query, "create"))
    }

    /// Returns when what goes on beyond an answer must end: with whoever asked, or with this server.
    pub fn over(&self) -> BoxFuture<'static, ()> {
        let (shutdown, ends) = (self.server.config.shutdown.clone(), self.ends);
        Box::pin(async move {
            match ends {
                Some(ends) => drop(tokio::time::timeout_at(ends, shutdown.cancelled()).await),
                None => shutdown.cancelled().await,
            }
        })
    }

    pub fn replica(&self) -> &replica::Replica {
        &self.server.config.replica
    }

    /// The key of the named object.
    pub fn key(&self) -> state::Key {
        control::record::key(self.kind, &self.resource.namespace, &self.resource.name)
    }

    pub fn sealer(&self) -> Option<&dyn Sealer> {
        self.server.config.settings.sealer.as_deref()
    }

    /// A record as it is served: Secrets lie sealed in the store.
    pub fn opened<'a>(&self, record: &'a Record) -> Result<Cow<'a, Record>> {
        seal::open(record, self.sealer()).map_err(Failure::internal)
    }

    /// A stored object in the version asked for.
    pub fn shown(&self, mut object: Value) -> Value {
        if let Some(view) = self.view {
            view.show(&mut object);
        }
        object
    }

    /// An answer whose body is no object of the store: it has one form.
    pub fn plain(&self) -> Result<Answer<'_>> {
        Ok(self.answer(negotiate::accepted(&self.headers, false)?.encoding))
    }

    pub fn answer(&self, encoding: Encoding) -> Answer<'_> {
        let indented = encoding == Encoding::Json && self.query.flag("pretty");
        Answer { headers: &self.headers, encoding: if indented { Encoding::Indented } else { encoding } }
    }
}

/// Logs and counts a panic that was contained to one request. `request` is its path, or the part of it that failed.
pub fn record_panic(request: &str) {
    metrics::counter!("hactl_panics_total", "component" => "request").increment(1);
    tracing::error!(request, "a request panicked");
}

fn note(route: &Route, user: &str, status: StatusCode, elapsed: std::time::Duration) {
    let Route::Resource(r) = route else { return };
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

/// A client of HTTP/2 tries everything again on the one connection that it has, and so would never find another master.
fn dismiss<B>(request: &http::Request<B>) {
    let connection = request.extensions().get::<crate::Connection>();
    if let Some(connection) = connection.filter(|_| request.version() == http::Version::HTTP_2) {
        connection.dismissed.cancel();
    }
}
