//! ServiceAccount tokens: builds the claims for a token request, and authenticates claims against the cluster state.
//!
//! ```text
//! request ─ issue ─▶ claims ─ (the caller signs and verifies) ─▶ claims ─ authenticate ─▶ user
//!             ▲ reads the ServiceAccount and the bound object             ▲ checks them on each request
//! ```
//!
//! Keys and signatures are up to the caller.
//!
//! **Invariant:** a token is valid only while its ServiceAccount and its bound object exist with the UIDs that they had
//! when it was issued.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeSpec, PodSpec};
use objects::typed::{self, items, text};
use objects::{FieldError, FieldErrorType};
use serde::{Deserialize, Serialize};
use state::resource::{CSI_DRIVERS, NODES, PODS, SECRETS, SERVICE_ACCOUNTS};
use state::{Key, Record, Resource, State};

use crate::auth::authorizer::{SERVICE_ACCOUNTS_GROUP, UserIdentity, service_account_username};
use crate::object::header::PodHeader;
use crate::object::{json, record};
use crate::storage;

/// The issuer (`iss`) of ServiceAccount tokens, which is the URL under which pods reach the API. It is also the default
/// audience.
pub const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";
/// The lifetime of a token whose request does not specify one, in seconds.
pub const DEFAULT_EXPIRATION_SECONDS: i64 = 3600;
const MIN_EXPIRATION_SECONDS: i64 = 600;
/// Maximum lifetime that a token request may ask for, in seconds.
pub const MAX_EXPIRATION_SECONDS: i64 = 1 << 32;
/// The lifetime that the automounted token of a pod asks for, in seconds. The unusual value marks it for the extension.
pub const AUTOMOUNT_EXPIRATION_SECONDS: i64 = 3607;
/// The lifetime that such a token gets, in seconds, because many programs read it only once. Upstream:
/// `--service-account-extend-token-expiration`.
const EXTENDED_EXPIRATION_SECONDS: i64 = 365 * 24 * 3600;
/// The allowed clock skew between masters, in seconds. A token also stays valid this long after the `deletionTimestamp`
/// of an object that it refers to.
const LEEWAY_SECONDS: i64 = 60;

const EXTRA_KEY_PREFIX: &str = "authentication.kubernetes.io/";

/// The JWT claims of a ServiceAccount token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenClaims {
    /// The audiences for which the token is valid.
    pub aud: Vec<String>,
    /// The expiry time, in seconds since the Unix epoch.
    pub exp: i64,
    /// The time of issue, in seconds since the Unix epoch.
    pub iat: i64,
    /// The issuer of the token, which is always [`ISSUER`].
    pub iss: String,
    /// The unique ID of the token.
    pub jti: String,
    /// The private `kubernetes.io` claims: the ServiceAccount and the bound object.
    #[serde(rename = "kubernetes.io")]
    pub names: KubernetesTokenClaims,
    /// The time before which the token is not valid, in seconds since the Unix epoch.
    pub nbf: i64,
    /// The user name of the ServiceAccount.
    pub sub: String,
}

/// The private `kubernetes.io` claims of a token, which name its ServiceAccount and its bound object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KubernetesTokenClaims {
    /// The namespace of the ServiceAccount.
    pub namespace: String,
    /// The ServiceAccount that the token authenticates as.
    pub serviceaccount: ObjectRef,
    /// The pod that the token is bound to, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<ObjectRef>,
    /// The Secret that the token is bound to, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<ObjectRef>,
    /// The Node that the token is bound to, or the node of the bound pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<ObjectRef>,
    /// The time at which an extended token would have expired, in seconds since the Unix epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warnafter: Option<i64>,
}

/// The name and UID of an object that a token's claims refer to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectRef {
    /// The name of the referenced object.
    pub name: String,
    /// The UID that the object had when the token was issued.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
}

/// The parameters of a request for a ServiceAccount token, as in a `TokenRequest`.
#[derive(Clone, Debug, Default)]
pub struct TokenRequestParams {
    /// The namespace of the ServiceAccount.
    pub namespace: String,
    /// The name of the ServiceAccount.
    pub service_account: String,
    /// The audiences of the token. Empty means this API server.
    pub audiences: Vec<String>,
    /// The requested lifetime of the token, in seconds.
    pub expiration_seconds: i64,
    /// The object that the token is bound to, if any.
    pub bound_object: Option<TokenBoundObject>,
}

/// The pod, Secret or Node that a token is bound to. Deleting the object invalidates the token.
#[derive(Clone, Debug, Default)]
pub struct TokenBoundObject {
    /// The API version of the bound object, which must be `v1`.
    pub api_version: String,
    /// The kind of the bound object: `Pod`, `Secret` or `Node`.
    pub kind: String,
    /// The name of the bound object.
    pub name: String,
    /// The expected UID of the bound object. Empty accepts the current object with that name.
    pub uid: String,
}

/// The reason why a request for a ServiceAccount token is rejected.
#[derive(Clone, Debug, PartialEq)]
pub enum TokenIssueError {
    /// The request failed validation, for example because of its lifetime.
    Invalid(Vec<FieldError>),
    /// The token cannot be bound to the requested object.
    BadRequest(String),
    /// The requesting node may not get this token.
    Forbidden(String),
    /// The ServiceAccount or the bound object does not exist.
    NotFound(Key),
    /// The bound object exists with a different UID.
    UidMismatch {
        /// The kind of the bound object.
        kind: String,
        /// The name of the bound object.
        name: String,
        /// The message that names both UIDs.
        reason: String,
    },
}

impl std::fmt::Display for TokenIssueError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            TokenIssueError::Invalid(errors) => f.write_str(&objects::aggregate(errors)),
            TokenIssueError::BadRequest(reason) | TokenIssueError::Forbidden(reason) => f.write_str(reason),
            TokenIssueError::NotFound(key) => write!(f, "{} {:?} not found", key.resource, key.name),
            TokenIssueError::UidMismatch { kind, name, reason } => write!(f, "{kind} {name:?}: {reason}"),
        }
    }
}

/// The reason why a bearer token is not valid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTokenError {
    /// The token is invalid in any cluster state, for example because it has expired.
    #[error("{0}")]
    Permanent(String),
    /// The token is invalid in the given state, but a newer state may contain what it refers to.
    #[error("{0}")]
    InCurrentState(String),
}

/// The result of authenticating a bearer token: its user, audiences and expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenAuthenticationResult {
    /// The user that the token authenticates as.
    pub user: UserIdentity,
    /// The requested audiences for which the token is valid.
    pub audiences: Vec<String>,
    /// The time until which the token is accepted, in seconds since the Unix epoch, unless an object that it refers to
    /// is deleted first.
    pub valid_until: i64,
    /// The seconds since the token's `warnafter` time, if that has passed. Its holder does not read renewed tokens.
    pub stale_seconds: Option<i64>,
}

/// Builds the claims of a new token that `requester` asks for. `id` becomes the token's `jti`.
///
/// A token for this API server alone that is bound to a pod lasts a year if it asks for
/// [`AUTOMOUNT_EXPIRATION_SECONDS`].
///
/// # Errors
/// Fails if the request is invalid, refers to a missing or replaced object, or is not allowed for the requesting node.
pub fn issue(
    request: &TokenRequestParams,
    requester: &UserIdentity,
    state: &State,
    now: Timestamp,
    id: String,
) -> Result<TokenClaims, TokenIssueError> {
    let TokenRequestParams { namespace, service_account: account, expiration_seconds: seconds, .. } = request;
    let key = SERVICE_ACCOUNTS.key(namespace.as_str(), account.as_str());
    let account_record = state.get(&key).ok_or(TokenIssueError::NotFound(key))?;
    check_expiration(*seconds)?;
    let mut names = KubernetesTokenClaims {
        namespace: namespace.clone(),
        serviceaccount: object_ref(account, account_record),
        pod: None,
        secret: None,
        node: None,
        warnafter: None,
    };
    if let Some(node) = requester.as_node() {
        check_node_request(node, request, state)?;
    }
    if let Some(bound) = &request.bound_object {
        bind(&mut names, bound, state)?;
    }

    let audiences = if request.audiences.is_empty() { vec![ISSUER.to_owned()] } else { request.audiences.clone() };
    let iat = now.as_second();
    let mut exp = iat.saturating_add(*seconds);
    // Other audiences may check only the signature, and so would not notice the deletion of the pod.
    let is_for_api = audiences.iter().all(|audience| audience == ISSUER);
    if *seconds == AUTOMOUNT_EXPIRATION_SECONDS && names.pod.is_some() && is_for_api {
        names.warnafter = Some(exp);
        exp = iat.saturating_add(EXTENDED_EXPIRATION_SECONDS);
    }

    Ok(TokenClaims {
        aud: audiences,
        exp,
        iat,
        iss: ISSUER.to_owned(),
        jti: id,
        sub: service_account_username(namespace, account),
        names,
        nbf: iat,
    })
}

fn object_ref(name: &str, record: &Record) -> ObjectRef {
    ObjectRef { name: name.to_owned(), uid: record.header.uid.clone() }
}

fn check_expiration(seconds: i64) -> Result<(), TokenIssueError> {
    let reason = match seconds {
        ..MIN_EXPIRATION_SECONDS => "may not specify a duration less than 10 minutes",
        MIN_EXPIRATION_SECONDS..=MAX_EXPIRATION_SECONDS => return Ok(()),
        _ => "may not specify a duration larger than 2^32 seconds",
    };
    let error = FieldError::new("spec.expirationSeconds", FieldErrorType::Invalid, reason);
    Err(TokenIssueError::Invalid(vec![error.with_value(seconds.into())]))
}

/// Checks the object that the token is bound to, and adds it to the claims.
fn bind(names: &mut KubernetesTokenClaims, bound: &TokenBoundObject, state: &State) -> Result<(), TokenIssueError> {
    let key = match (bound.api_version.as_str(), bound.kind.as_str()) {
        ("v1", "Pod") => PODS.key(names.namespace.as_str(), bound.name.as_str()),
        ("v1", "Secret") => SECRETS.key(names.namespace.as_str(), bound.name.as_str()),
        ("v1", "Node") => Key::node(bound.name.as_str()),
        (version, kind) => {
            return Err(TokenIssueError::BadRequest(format!(
                "cannot bind token to object of type {version}, Kind={kind}"
            )));
        }
    };
    let record = state.get(&key).ok_or(TokenIssueError::NotFound(key.clone()))?;
    if !bound.uid.is_empty() && bound.uid != record.header.uid {
        return Err(TokenIssueError::UidMismatch {
            kind: bound.kind.clone(),
            name: bound.name.clone(),
            reason: uid_mismatch_message(&bound.uid),
        });
    }
    let found = Some(object_ref(&bound.name, record));
    match key.resource.as_str() {
        "pods" => {
            let account = &names.serviceaccount.name;
            if pod_service_account(record) != account {
                return Err(TokenIssueError::BadRequest(format!(
                    "cannot bind token for serviceaccount {account:?} to pod running with different serviceaccount name."
                )));
            }
            names.pod = found;
            let node = record.header.node.as_str();
            names.node = (!node.is_empty()).then(|| {
                let uid = state.get(&Key::node(node)).map(|node| node.header.uid.clone()).unwrap_or_default();
                ObjectRef { name: node.to_owned(), uid }
            });
        }
        "secrets" => names.secret = found,
        _ => names.node = found,
    }
    Ok(())
}

fn uid_mismatch_message(uid: &str) -> String {
    format!(
        "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have been deleted and then recreated"
    )
}

/// Returns the name of the ServiceAccount that a pod runs as. It is empty for a mirror pod.
pub fn pod_service_account(pod: &Record) -> &str {
    let pod = PodHeader::new(pod);
    match pod.service_account_name() {
        // A mirror pod is created by its node, so it has no ServiceAccount.
        _ if pod.is_mirror() => "",
        "" => "default",
        name => name,
    }
}

/// Returns the audiences that the CSI drivers of a pod's inline volumes and claims request in their `tokenRequests`.
/// An unreadable claim, volume or driver grants none.
fn csi_audiences(state: &State, namespace: &str, pod: &Record, spec: &PodSpec) -> Vec<String> {
    let inline = items(&spec.volumes).iter().filter_map(|volume| Some(volume.csi.as_ref()?.driver.clone()));
    let claimed = PodHeader::new(pod).claim_names().filter_map(|name| driver_of_claim(state, namespace, name));
    let drivers: BTreeSet<String> = inline.chain(claimed).collect();

    let mut audiences = Vec::new();
    for driver in drivers.iter().filter_map(|name| state.get(&CSI_DRIVERS.key("", name))) {
        let Some(driver) = record::parse_or_skip(driver) else { continue };
        let requests = json::items(&driver, "spec.tokenRequests");
        audiences
            .extend(requests.iter().map(|request| audience_or_default(json::text(request, "audience")).to_owned()));
    }
    audiences
}

/// Returns the CSI driver of a claim's volume, provided that the volume is bound to that claim.
fn driver_of_claim(state: &State, namespace: &str, name: &str) -> Option<String> {
    let claim: PersistentVolumeClaim = record::decode_or_skip(state.get(&storage::claim_key(namespace, name))?)?;
    let volume = record::parse_or_skip(state.get(&storage::volume_key(storage::named_volume(&claim)))?)?;
    let spec: PersistentVolumeSpec = typed::spec(&volume).ok()?;
    if text(&spec.claim_ref?.uid) != text(&claim.metadata.uid) {
        return None;
    }
    Some(spec.csi?.driver)
}

/// Returns the audience that a volume or a CSI driver means. An empty one is the API server.
fn audience_or_default(audience: &str) -> &str {
    if audience.is_empty() { ISSUER } else { audience }
}

/// Returns the audience of each token in a pod's projected volumes.
fn projected_audiences(spec: &PodSpec) -> Vec<&str> {
    let projected = items(&spec.volumes).iter().filter_map(|volume| volume.projected.as_ref());
    let sources = projected.flat_map(|volume| items(&volume.sources));
    let tokens = sources.filter_map(|source| source.service_account_token.as_ref());
    tokens.map(|token| audience_or_default(text(&token.audience))).collect()
}

/// Checks that a node requests only a token that is bound to one of its own pods, with an audience from the pod's spec
/// or from the CSIDriver of one of its volumes. That includes the API server's audience, as in Kubernetes.
fn check_node_request(node: &str, request: &TokenRequestParams, state: &State) -> Result<(), TokenIssueError> {
    let forbidden = |reason: &str| Err(TokenIssueError::Forbidden(reason.to_owned()));
    let bound = match &request.bound_object {
        Some(bound) if bound.api_version == "v1" && bound.kind == "Pod" && !bound.name.is_empty() => bound,
        _ => return forbidden("node requested token not bound to a pod"),
    };
    if bound.uid.is_empty() {
        return forbidden("node requested token with a pod binding without a uid");
    }
    let key = PODS.key(request.namespace.as_str(), bound.name.as_str());
    let pod = state.get(&key).ok_or(TokenIssueError::NotFound(key))?;
    if pod.header.uid != bound.uid {
        return forbidden(&uid_mismatch_message(&bound.uid));
    }
    if pod.header.node != node {
        return forbidden("node requested token bound to a pod scheduled on a different node");
    }

    let spec = record::parse(pod).and_then(|pod| typed::spec::<PodSpec>(&pod));
    let spec = spec.map_err(|error| TokenIssueError::Forbidden(format!("the pod {error}")))?;
    let projected = projected_audiences(&spec);
    let default = [ISSUER.to_owned()];
    let requested = if request.audiences.is_empty() { &default[..] } else { &request.audiences[..] };
    let mut others = requested.iter().filter(|audience| !projected.contains(&audience.as_str())).peekable();
    if others.peek().is_none() {
        return Ok(());
    }

    let of_drivers = csi_audiences(state, &request.namespace, pod, &spec);
    match others.find(|audience| !of_drivers.contains(audience)) {
        Some(audience) => forbidden(&format!("audience {audience:?} not found in pod spec volume")),
        None => Ok(()),
    }
}

/// Authenticates the claims of a token whose signature is verified, for one of `audiences` (empty means this API
/// server).
///
/// # Errors
/// Fails if the token is expired, has the wrong issuer or audience, or refers to an object that no longer exists.
pub fn authenticate(
    claims: &TokenClaims,
    audiences: &[String],
    state: &State,
    now: Timestamp,
) -> Result<TokenAuthenticationResult, InvalidTokenError> {
    let invalid = |reason: &str| Err(InvalidTokenError::Permanent(reason.to_owned()));
    let now_s = now.as_second();
    if claims.iss != ISSUER {
        return invalid("the token has a different issuer");
    }
    let until = claims.exp.saturating_add(LEEWAY_SECONDS);
    if now_s > until {
        return invalid("service account token has expired");
    }
    if now_s < claims.nbf.saturating_sub(LEEWAY_SECONDS) {
        return invalid("service account token is not valid yet");
    }
    let api = [ISSUER.to_owned()];
    let requested = if audiences.is_empty() { &api[..] } else { audiences };
    let audiences: Vec<String> = requested.iter().filter(|audience| claims.aud.contains(audience)).cloned().collect();
    if audiences.is_empty() {
        let reason = format!("token audiences {:?} is invalid for the target audiences {requested:?}", claims.aud);
        return Err(InvalidTokenError::Permanent(reason));
    }
    let KubernetesTokenClaims { namespace, serviceaccount, pod, secret, node, warnafter } = &claims.names;
    if claims.sub != service_account_username(namespace, &serviceaccount.name) {
        return invalid("the token's subject does not match its ServiceAccount");
    }
    let require = |resource: Resource<'_>, name: &ObjectRef| check_exists(state, resource, namespace, name, now);
    require(SERVICE_ACCOUNTS, serviceaccount)?;
    if let Some(pod) = pod {
        require(PODS, pod)?;
    }
    if let Some(secret) = secret {
        require(SECRETS, secret)?;
    }
    // In a pod-bound token the node is only informational; the pod determines validity.
    if let (Some(node), None) = (node, pod) {
        check_exists(state, NODES, "", node, now)?;
    }

    let stale_seconds = warnafter.map(|time| now_s.saturating_sub(time)).filter(|seconds| *seconds > 0);
    Ok(TokenAuthenticationResult { user: user_from_claims(claims), audiences, valid_until: until, stale_seconds })
}

fn check_exists(
    state: &State,
    resource: Resource<'_>,
    namespace: &str,
    named: &ObjectRef,
    now: Timestamp,
) -> Result<(), InvalidTokenError> {
    let key = resource.key(namespace, named.name.as_str());
    let record = state.get(&key).filter(|record| {
        let over_ms = now.as_millisecond() - LEEWAY_SECONDS * 1000;
        record.header.uid == named.uid && (record.header.deletion_ms == 0 || record.header.deletion_ms >= over_ms)
    });
    if record.is_some() {
        return Ok(());
    }
    let name = if namespace.is_empty() { named.name.clone() } else { format!("{namespace}/{}", named.name) };
    Err(InvalidTokenError::InCurrentState(format!(
        "the token is bound to {} {name:?}, which has been deleted",
        resource.name
    )))
}

fn user_from_claims(claims: &TokenClaims) -> UserIdentity {
    let KubernetesTokenClaims { namespace, serviceaccount, pod, node, .. } = &claims.names;
    let groups = vec![SERVICE_ACCOUNTS_GROUP.to_owned(), format!("{SERVICE_ACCOUNTS_GROUP}:{namespace}")];
    let mut extra = BTreeMap::new();
    let mut add_extra = |key: &str, value: String| {
        if !value.is_empty() {
            extra.insert(format!("{EXTRA_KEY_PREFIX}{key}"), vec![value]);
        }
    };
    if !claims.jti.is_empty() {
        add_extra("credential-id", format!("JTI={}", claims.jti));
    }
    for (what, named) in [("pod", pod), ("node", node)] {
        if let Some(named) = named {
            add_extra(&format!("{what}-name"), named.name.clone());
            add_extra(&format!("{what}-uid"), named.uid.clone());
        }
    }
    let user = UserIdentity::authenticated(claims.sub.clone(), groups);
    UserIdentity { uid: serviceaccount.uid.clone(), extra, ..user }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::harness::ControllerTestHarness;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + second).expect("a time")
    }

    fn world() -> ControllerTestHarness {
        let mut world = ControllerTestHarness::with_nodes(2);
        let meta = |name: &str| json!({"name": name, "namespace": "default"});
        world.create(SERVICE_ACCOUNTS, json!({"metadata": meta("app")}));
        world.create(SERVICE_ACCOUNTS, json!({"metadata": meta("other")}));
        world.create(SECRETS, json!({"metadata": meta("s")}));
        for (name, account, node) in [("p", "app", "node-1"), ("q", "other", "node-1"), ("d", "", "node-2")] {
            let mut spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "i"}]});
            if !account.is_empty() {
                spec["serviceAccountName"] = account.into();
            }
            let vault = json!({"serviceAccountToken": {"path": "token", "audience": "vault"}});
            spec["volumes"] = json!([{"name": "v", "projected": {"sources": [vault]}}]);
            world.create(PODS, json!({"metadata": meta(name), "spec": spec}));
        }
        world
    }

    fn uid(world: &ControllerTestHarness, resource: &str, name: &str) -> String {
        let namespace = if resource == "nodes" { "" } else { "default" };
        world.state.get(&Key::new("", resource, namespace, name)).expect("there").header.uid.clone()
    }

    fn token_request(bound: Option<(&str, &str, &str)>) -> TokenRequestParams {
        let bound = bound.map(|(kind, name, uid)| TokenBoundObject {
            api_version: "v1".into(),
            kind: kind.into(),
            name: name.into(),
            uid: uid.into(),
        });
        TokenRequestParams {
            namespace: "default".into(),
            service_account: "app".into(),
            audiences: Vec::new(),
            expiration_seconds: DEFAULT_EXPIRATION_SECONDS,
            bound_object: bound,
        }
    }

    fn issued(world: &ControllerTestHarness, wanted: &TokenRequestParams) -> TokenClaims {
        issue(wanted, &UserIdentity::default(), &world.state, at(0), "id".into()).expect("issued")
    }

    #[test]
    fn issued_claims_authenticate_as_the_service_account() {
        let world = world();
        let claims = issued(&world, &token_request(Some(("Pod", "p", ""))));
        let text = serde_json::to_value(&claims).expect("JSON");
        assert_eq!(text["sub"], "system:serviceaccount:default:app");
        assert_eq!(text["aud"], json!([ISSUER]));
        assert_eq!(text["exp"], 1_800_003_600);
        assert_eq!(text["kubernetes.io"]["pod"], json!({"name": "p", "uid": uid(&world, "pods", "p")}));
        assert_eq!(text["kubernetes.io"]["node"], json!({"name": "node-1", "uid": uid(&world, "nodes", "node-1")}));
        let read: TokenClaims = serde_json::from_value(text).expect("claims");
        let holder = authenticate(&read, &[], &world.state, at(1)).expect("valid");
        assert_eq!(holder.user.name, "system:serviceaccount:default:app");
        assert_eq!(holder.user.uid, uid(&world, "serviceaccounts", "app"));
        let groups = ["system:serviceaccounts", "system:serviceaccounts:default", "system:authenticated"];
        assert_eq!(holder.user.groups, groups);
        assert_eq!(holder.user.extra["authentication.kubernetes.io/credential-id"], ["JTI=id"]);
        assert_eq!(holder.user.extra["authentication.kubernetes.io/pod-name"], ["p"]);
        assert_eq!(holder.user.extra["authentication.kubernetes.io/node-name"], ["node-1"]);
        assert_eq!(holder.audiences, [ISSUER]);
    }

    #[test]
    fn only_the_automounted_token_of_a_pod_lasts_a_year() {
        let mut world = world();
        let request = |bound: Option<(&str, &str, &str)>, audiences: &[&str], expiration_seconds: i64| {
            let audiences = audiences.iter().map(|audience| (*audience).to_owned()).collect();
            TokenRequestParams { audiences, expiration_seconds, ..token_request(bound) }
        };
        let pod = Some(("Pod", "p", ""));
        for (wanted, lifetime) in [
            (request(pod, &[], 3607), 31_536_000),
            (request(pod, &[ISSUER], 3607), 31_536_000),
            (request(pod, &[], 3600), 3600),
            (request(pod, &[ISSUER, "vault"], 3607), 3607),
            (request(Some(("Node", "node-1", "")), &[], 3607), 3607),
            (request(None, &[], 3607), 3607),
        ] {
            let claims = issued(&world, &wanted);
            assert_eq!(claims.exp - claims.iat, lifetime, "{wanted:?}");
            assert_eq!(claims.names.warnafter.is_some(), lifetime > 3607, "{wanted:?}");
        }

        let claims = issued(&world, &request(pod, &[], 3607));
        for (second, expected) in [(3607, None), (86_400, Some(82_793))] {
            let holder = authenticate(&claims, &[], &world.state, at(second)).expect("valid");
            assert_eq!(holder.stale_seconds, expected);
        }
        world.remove(&PODS.key("default", "p"));
        assert!(authenticate(&claims, &[], &world.state, at(1)).is_err(), "the pod is gone");
    }

    #[test]
    fn invalid_token_requests_are_rejected() {
        let world = world();
        let rejected = |wanted: &TokenRequestParams, requester: &UserIdentity| {
            issue(wanted, requester, &world.state, at(0), String::new()).map(drop).expect_err("refused")
        };
        let anyone = UserIdentity::default();
        let with = |seconds: i64| TokenRequestParams { expiration_seconds: seconds, ..token_request(None) };
        for (wanted, text) in [
            (with(599), "less than 10 minutes"),
            (with((1 << 32) + 1), "larger than 2^32 seconds"),
            (TokenRequestParams { service_account: "nobody".into(), ..token_request(None) }, "nobody"),
            (token_request(Some(("Pod", "gone", ""))), "gone"),
            (token_request(Some(("Pod", "q", ""))), "different serviceaccount name"),
            (token_request(Some(("Pod", "p", "old"))), "does not match the UID in record"),
            (token_request(Some(("Secret", "gone", ""))), "gone"),
            (token_request(Some(("Node", "gone", ""))), "gone"),
            (token_request(Some(("ConfigMap", "s", ""))), "cannot bind token to object of type v1, Kind=ConfigMap"),
        ] {
            let rejection = format!("{:?}", rejected(&wanted, &anyone));
            assert!(rejection.contains(text), "{rejection}");
        }
        let pod = uid(&world, "pods", "p");
        let own = UserIdentity::node("node-1");
        let other = UserIdentity::node("node-2");
        for (wanted, node, text) in [
            (token_request(None), &own, "not bound to a pod"),
            (token_request(Some(("Secret", "s", ""))), &own, "not bound to a pod"),
            (token_request(Some(("Pod", "p", ""))), &own, "without a uid"),
            (token_request(Some(("Pod", "p", "old"))), &own, "does not match the UID in record"),
            (token_request(Some(("Pod", "p", &pod))), &other, "on a different node"),
        ] {
            let rejection = rejected(&wanted, node);
            assert!(matches!(&rejection, TokenIssueError::Forbidden(reason) if reason.contains(text)), "{rejection:?}");
        }
        let its_own = |audience: &str| TokenRequestParams {
            audiences: vec![audience.into()],
            ..token_request(Some(("Pod", "p", &pod)))
        };
        let rejection = rejected(&its_own("bank"), &own);
        assert!(
            matches!(&rejection, TokenIssueError::Forbidden(reason) if reason.contains("not found in pod spec volume")),
            "{rejection:?}"
        );
        issue(&its_own("vault"), &own, &world.state, at(0), String::new()).expect("its own pod");
        for bound in [("Secret", "s"), ("Node", "node-2")] {
            issued(&world, &token_request(Some((bound.0, bound.1, ""))));
        }
        let default = TokenRequestParams { service_account: "default".into(), ..token_request(Some(("Pod", "d", ""))) };
        issued(&world, &default);
    }

    #[test]
    fn a_node_gets_only_the_audiences_that_its_pod_names() {
        let projected = |source| json!([{"name": "v", "projected": {"sources": [source]}}]);
        let token = |audience: &str| projected(json!({"serviceAccountToken": {"path": "t", "audience": audience}}));
        let requests: [&[&str]; 5] = [&[], &[ISSUER], &["vault"], &[""], &["vault", ISSUER]];
        for (volumes, expected) in [
            (json!([]), [false; 5]),
            (projected(json!({"configMap": {"name": "c"}})), [false; 5]),
            (token("vault"), [false, false, true, false, false]),
            (token(""), [true, true, false, false, false]),
            (token(ISSUER), [true, true, false, false, false]),
            (json!([{"name": "v", "csi": {"driver": "d"}}]), [true, true, false, false, false]),
        ] {
            let mut world = world();
            world
                .create(CSI_DRIVERS, json!({"metadata": {"name": "d"}, "spec": {"tokenRequests": [{"audience": ""}]}}));
            let spec = json!({"nodeName": "node-1", "serviceAccountName": "app", "automountServiceAccountToken": false,
                "containers": [{"name": "c", "image": "i"}], "volumes": volumes});
            world.create(PODS, json!({"metadata": {"name": "own", "namespace": "default"}, "spec": spec}));

            let bound = token_request(Some(("Pod", "own", &uid(&world, "pods", "own"))));
            let is_issued = requests.map(|audiences| {
                let audiences = audiences.iter().map(|audience| (*audience).to_owned()).collect();
                let request = TokenRequestParams { audiences, ..bound.clone() };
                issue(&request, &UserIdentity::node("node-1"), &world.state, at(0), String::new()).is_ok()
            });
            assert_eq!(is_issued, expected, "{volumes}");
        }
    }

    #[test]
    fn a_token_is_invalid_after_expiry_or_deletion_of_its_objects() {
        let check = |claims: &TokenClaims, audiences: &[&str], world: &ControllerTestHarness, second: i64| {
            let audiences: Vec<String> = audiences.iter().map(|audience| (*audience).to_owned()).collect();
            authenticate(claims, &audiences, &world.state, at(second)).map(|holder| holder.audiences)
        };
        let mut world = world();
        let plain = issued(&world, &token_request(None));
        let for_others =
            issued(&world, &TokenRequestParams { audiences: vec!["a".into(), "b".into()], ..token_request(None) });
        let [pod, secret, node] = [("Pod", "p"), ("Secret", "s"), ("Node", "node-2")]
            .map(|(kind, name)| issued(&world, &token_request(Some((kind, name, "")))));
        assert!(check(&plain, &[], &world, 3660).is_ok(), "clocks differ");
        assert!(check(&plain, &[], &world, -60).is_ok(), "clocks differ");
        for (claims, audiences, second) in
            [(&plain, &[][..], 3661), (&plain, &[], -61), (&for_others, &[], 0), (&for_others, &["c"], 0)]
        {
            assert!(
                matches!(check(claims, audiences, &world, second), Err(InvalidTokenError::Permanent(_))),
                "{claims:?} {second}"
            );
        }
        assert_eq!(check(&for_others, &["b", "c"], &world, 0), Ok(vec!["b".to_owned()]));
        let foreign = TokenClaims { iss: "https://other".into(), ..plain.clone() };
        assert!(matches!(check(&foreign, &[], &world, 0), Err(InvalidTokenError::Permanent(_))));
        let forged = TokenClaims { sub: "system:serviceaccount:kube-system:app".into(), ..plain.clone() };
        assert!(matches!(check(&forged, &[], &world, 0), Err(InvalidTokenError::Permanent(_))));
        for (claims, resource, name) in [(&pod, "pods", "p"), (&secret, "secrets", "s"), (&node, "nodes", "node-2")] {
            assert!(check(claims, &[], &world, 0).is_ok());
            let namespace = if resource == "nodes" { "" } else { "default" };
            world.remove(&Key::new("", resource, namespace, name));
            assert!(matches!(check(claims, &[], &world, 0), Err(InvalidTokenError::InCurrentState(_))), "{resource}");
        }
        world.remove(&SERVICE_ACCOUNTS.key("default", "app"));
        assert!(matches!(check(&plain, &[], &world, 0), Err(InvalidTokenError::InCurrentState(_))));
        let again = json!({"metadata": {"name": "app", "namespace": "default"}});
        world.create(SERVICE_ACCOUNTS, again);
        assert!(
            matches!(check(&plain, &[], &world, 0), Err(InvalidTokenError::InCurrentState(_))),
            "another one of that name"
        );
    }
}
