//! The state that handlers work with: [`ApiServer`], which all requests share, and the [`RequestContext`] of one
//! request.
//!
//! **Invariant:** this module imports no handler. `server` dispatches to the handlers, and they import this module.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use control::SeedGenerator;
use control::auth::authorizer::{self, AuthorizationAttributes, RequestAuthorizer, UserIdentity};
use control::context::SecretEncryptor;
use control::object::encryption;
use futures::future::BoxFuture;
use http::HeaderMap;
use objects::selector::FieldSelector;
use objects::{Kind, NonStorageApiVersion, ServedKindSet};
use parking_lot::Mutex;
use serde_json::Value;
use state::Record;

use crate::aggregation::documents::RemoteDocumentCache;
use crate::aggregation::limiter::RequestLimiter;
use crate::config::Config;
use crate::connection::ClientConnectionHandle;
use crate::console::limiter::SignInLimiter;
use crate::discovery::catalog::{Catalog, CatalogCache};
use crate::discovery::groups::remote_version_cache;
use crate::discovery::openapi::OpenApiDocuments;
use crate::filters::access::{Access, Freshness};
use crate::filters::audit::AuditContext;
use crate::filters::limits::InflightLimiter;
use crate::filters::rate_limit::{KeyedRateLimiter, NODE_EVENT_RATE, NODE_WRITE_RATE};
use crate::filters::request_metrics::RequestMetrics;
use crate::request::negotiate::{self, NegotiatedMediaType, ResponseEncoding};
use crate::request::query::{ListOptions, QueryParams};
use crate::request::route::ResourceRequestInfo;
use crate::response::encode::ResponseEncoder;
use crate::response::encodings::Encodings;
use crate::response::status::{Result, StatusError};
use crate::response::warnings::ApiWarningRecorder;
use crate::workers::{WorkerHandle, WorkerPool};

/// The state that all requests to one API server share.
pub struct ApiServer {
    /// The dependencies and settings that the API server was started with.
    pub config: Config,
    /// Encrypts Secrets at rest.
    pub encryptor: Option<Arc<dyn SecretEncryptor>>,
    catalogs: CatalogCache,
    /// The parts of the OpenAPI documents that have been requested.
    pub openapi: OpenApiDocuments,
    /// The resources of each aggregated API server, serialized for aggregated discovery.
    pub remote_discovery: RemoteDocumentCache<String>,
    /// Limits the requests of each user to each aggregated API server.
    pub proxied_requests: RequestLimiter,
    /// The encoded objects and watch events that all reads share.
    pub encodings: Encodings,
    /// Enforces the limits on concurrent requests.
    pub limiter: InflightLimiter,
    /// Limits the console's sign-in requests, which are anonymous.
    pub sign_in_limiter: SignInLimiter,
    /// Limits the rate of each node's writes other than Events, keyed by node name.
    pub node_writes: KeyedRateLimiter<String>,
    /// Limits the rate of each node's Event writes, keyed by node name.
    pub node_events: KeyedRateLimiter<String>,
    /// The threads that process large requests.
    pub workers: Arc<WorkerPool>,
    /// The counters and latency histograms of completed requests.
    pub request_metrics: RequestMetrics,
    seeds: SeedGenerator,
    /// Decides whether a user may make a request.
    pub authorizer: RequestAuthorizer,
    /// How recent the state is against which long-running requests are checked.
    pub freshness: Mutex<Freshness>,
}

/// The context of one authorized request for a stored kind, passed to the verb handlers.
pub struct RequestContext {
    /// The API server that handles the request.
    pub server: Arc<ApiServer>,
    /// The kinds that were served when the request arrived.
    pub kinds: Arc<ServedKindSet>,
    /// The requested kind: a built-in kind in its storage version, or a custom kind in the requested version.
    pub kind: Arc<Kind>,
    /// The requested API version of a built-in kind, or `None` if it is the version of `kind`.
    pub served_version: Option<&'static NonStorageApiVersion>,
    /// The verb, namespace, name and subresource of the request.
    pub resource: ResourceRequestInfo,
    /// The query parameters of the request.
    pub query: QueryParams,
    /// The HTTP headers of the request.
    pub headers: HeaderMap,
    /// The user that the request runs as, after impersonation.
    pub user: UserIdentity,
    /// The access with which a long-running request ends.
    pub access: Access,
    /// The request's audit event.
    pub audit: AuditContext,
    /// The warnings that are sent in the `Warning` headers of the response.
    pub warnings: ApiWarningRecorder,
    /// The request's handle on the worker pool for large requests.
    pub work: WorkerHandle,
    /// The client connection on which the request arrived.
    pub connection: ClientConnectionHandle,
    /// Whether a write has made a proposal or a linearizable read, so that its result cannot be stale.
    pub reached_leader: AtomicBool,
}

impl ApiServer {
    /// Creates an API server from its dependencies and settings.
    pub fn new(config: Config) -> Self {
        let encryptor = config.services.encryptor.clone();
        let limits = (config.limits)();
        Self {
            encryptor,
            catalogs: CatalogCache::default(),
            openapi: OpenApiDocuments::new(format!("{} {}", config.version, config.commit), config.aggregation.clone()),
            remote_discovery: remote_version_cache(),
            proxied_requests: RequestLimiter::default(),
            encodings: Encodings::new(limits.cache_bytes),
            limiter: InflightLimiter::new(&limits),
            sign_in_limiter: SignInLimiter::default(),
            workers: Arc::new(WorkerPool::per_core(limits.parsed_bytes)),
            node_writes: KeyedRateLimiter::new(NODE_WRITE_RATE),
            node_events: KeyedRateLimiter::new(NODE_EVENT_RATE),
            request_metrics: RequestMetrics::default(),
            seeds: SeedGenerator::new(config.seed),
            authorizer: RequestAuthorizer::default(),
            freshness: Mutex::default(),
            config,
        }
    }

    /// Returns the cluster settings that are in effect now.
    pub fn settings(&self) -> Arc<control::Settings> {
        self.config.settings.borrow().clone()
    }

    /// Returns the services that the write path calls.
    pub fn services(&self) -> &Arc<control::Services> {
        &self.config.services
    }

    /// Returns a context with the current time and a fresh random seed, for one admission or write attempt.
    pub fn context(&self) -> control::ReconcileContext {
        let Config { replica, now, .. } = &self.config;
        self.services().context(&replica.local_state(), now(), self.seeds.next_seed(), self.settings())
    }

    /// Returns the kinds, routes and discovery documents that are served in the current local state.
    pub fn catalog(&self) -> Arc<Catalog> {
        self.catalogs.get(self.services().kind_registry.kinds(&self.config.replica.local_state()))
    }

    /// Like [`Self::catalog`], but first catches up with the leader, so that the result includes every
    /// CustomResourceDefinition that was written before the call.
    ///
    /// # Errors
    /// 503 if this master has no leader, or the error of the linearizable read.
    pub async fn caught_up_catalog(&self) -> Result<Arc<Catalog>> {
        self.check_serving()?;
        self.config.replica.read().await?;
        Ok(self.catalog())
    }

    /// Checks that a user has a permission.
    ///
    /// # Errors
    /// 403 if the user lacks it, or 401 if the user is anonymous.
    pub fn check_permission(&self, user: &UserIdentity, attributes: &AuthorizationAttributes) -> Result<()> {
        let anonymous = user.is_in_group(authorizer::UNAUTHENTICATED_GROUP);
        self.authorizer
            .authorize(user, attributes, &self.config.replica.local_state())
            .map_err(|message| if anonymous { StatusError::unauthorized() } else { StatusError::denied(message) })
    }

    /// Checks that this master has confirmed a leader, so that its state is up to date.
    ///
    /// # Errors
    /// 503 if it has not, or if it sheds its clients.
    pub fn check_serving(&self) -> Result<()> {
        let leadership = self.config.replica.leadership();
        if !leadership.borrow().serving {
            return Err(StatusError::no_leader("this master has not confirmed a leader yet, or lost it"));
        }
        match self.config.health.shedding_reason() {
            Some(reason) => Err(StatusError::unavailable(format!("{reason}; another master is ready"))),
            None => Ok(()),
        }
    }
}

/// Returns the attributes by which `verb` on the requested resource is authorized.
pub fn authorization_attributes(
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
        self.authorize_verb("create")
    }

    /// Checks that the user also has another verb on the requested resource.
    ///
    /// # Errors
    /// 403 if the user lacks it.
    pub fn authorize_verb(&self, verb: &'static str) -> Result<()> {
        self.server.check_permission(&self.user, &authorization_attributes(&self.resource, &self.query, verb))
    }

    /// Returns a future that completes when an upgraded connection must end: when its access ends or the server shuts
    /// down.
    pub fn cancelled(&self) -> BoxFuture<'static, ()> {
        self.access.clone().ended_or(self.server.config.shutdown.clone())
    }

    /// Returns the requested custom resource, or `None` if the kind is built in.
    pub fn custom_resource(&self) -> Option<&Arc<objects::CustomResource>> {
        self.kinds.custom_resource(&self.kind.group, &self.kind.plural)
    }

    /// Returns the replicated store.
    pub fn replica(&self) -> &replica::Replica {
        &self.server.config.replica
    }

    /// Returns the storage key of the object that the request names.
    pub fn key(&self) -> state::Key {
        control::object::record::key(&self.kind, &self.resource.namespace, &self.resource.name)
    }

    /// Returns the encryptor for Secrets at rest, if one is configured.
    pub fn encryptor(&self) -> Option<&dyn SecretEncryptor> {
        self.server.encryptor.as_deref()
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

    /// Parses the list options of a list, watch or deletecollection request.
    ///
    /// # Errors
    /// 400 for a malformed parameter, 422 for an invalid combination.
    pub fn list_options(&self, watch: bool) -> Result<ListOptions> {
        ListOptions::from_query(&self.kind, self.served_version, &self.query, watch)
    }

    /// Selects the representation and encoding for a response with objects of the requested kind.
    ///
    /// # Errors
    /// 406 if the client accepts no supported media type.
    pub fn negotiate_response(&self) -> Result<NegotiatedMediaType> {
        let accepted = match self.kind.is_custom() && self.resource.subresource != "scale" {
            true => negotiate::negotiate_custom_response(&self.headers)?,
            false => negotiate::negotiate_response(&self.headers, true)?,
        };
        if matches!(self.resource.verb, "get" | "list") {
            negotiate::check_metadata_type(&self.headers, accepted, self.resource.verb == "list")?;
        }
        Ok(accepted)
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
