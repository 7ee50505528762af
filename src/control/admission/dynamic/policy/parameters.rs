//! The parameters of admission policies: finds the objects that a binding refers to, and checks that the author of a
//! policy or binding may read them.
//!
//! **Invariant:** a policy can quote its parameters in messages, so nobody can refer to objects that they cannot read.

use std::collections::BTreeMap;
use std::sync::Arc;

use objects::cel::CelValue;
use objects::quarantine::Quarantined;
use objects::selector::LabelSelector;
use objects::typed::{DecodeError, text};
use objects::{FieldError, FieldErrorType, Kind, NonStorageApiVersion, ServedKindSet};
use serde_json::Value;
use state::resource::{MUTATING_POLICIES, MUTATING_POLICY_BINDINGS, VALIDATING_POLICIES, VALIDATING_POLICY_BINDINGS};
use state::{Key, Record, Resource, State};

use super::MAX_INVOCATIONS;
use super::compiled::CompiledPolicyBinding;
use crate::admission::dynamic::DynamicAdmissionRequest;
use crate::admission::dynamic::config::{self, BindingSpec, ParamKind, ParamRef, PolicySpec};
use crate::admission::{AdmissionError, AdmissionRequest};
use crate::auth::authorizer::{AuthorizationAttributes, RequestAuthorizer};
use crate::context::EncryptionError;
use crate::object::{encryption, quarantine, query, record, resource_of};
use crate::registry::conversion::{self, ConversionError};

/// Maximum total size of the distinct parameter objects that one phase of a write reads, in bytes.
const MAX_PARAMETER_BYTES: usize = 8 << 20;

/// The `paramKind` of a policy.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PolicyParameterKind {
    group: String,
    version: String,
    kind: String,
}

/// The resource that a `paramKind` names.
pub(crate) struct PolicyParameterResource<'a> {
    /// The kind of the parameters. For a custom resource, it has the named version.
    pub kind: &'a Arc<Kind>,
    /// The conversion to the named version of a built-in kind, unless that is the storage version.
    pub served_version: Option<&'static NonStorageApiVersion>,
}

/// The reason why the parameters of a binding cannot be provided.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PolicyParameterError {
    /// The `paramKind`, given as API version and kind, is not served.
    #[error("failed to find resource referenced by paramKind: '{0}, Kind={1}'")]
    UnknownKind(String, String),
    /// The binding's `matchResources` cannot be evaluated.
    #[error(transparent)]
    Matching(#[from] AdmissionError),
    /// A parameter object must not be parsed.
    #[error(transparent)]
    Quarantined(#[from] Quarantined),
    /// The record of a parameter object is damaged.
    #[error("a parameter {0}")]
    Damaged(#[from] DecodeError),
    /// Neither the binding nor the request has the namespace in which to look.
    #[error("cannot use namespaced paramRef in policy binding that matches cluster-scoped resources")]
    MissingNamespace,
    /// The binding names a namespace for a cluster-scoped kind.
    #[error("paramRef.namespace must not be provided for a cluster-scoped `paramKind`")]
    UnexpectedNamespace,
    /// No object matches, and the binding does not allow that.
    #[error("no params found for policy binding with `Deny` parameterNotFoundAction")]
    NotFound,
    /// The request would be evaluated with too many or too large parameters.
    #[error("a request is limited to {MAX_INVOCATIONS} evaluations and {MAX_PARAMETER_BYTES} bytes of params")]
    TooMany,
    /// A Secret cannot be decrypted.
    #[error(transparent)]
    Encrypted(#[from] EncryptionError),
    /// A custom object cannot be converted to the named version.
    #[error(transparent)]
    Conversion(#[from] ConversionError),
}

impl PolicyParameterError {
    /// Returns whether a parameter exists, but its record cannot be parsed.
    pub(super) fn is_unreadable(&self) -> bool {
        matches!(self, Self::Quarantined(_) | Self::Damaged(_) | Self::Encrypted(EncryptionError::Unreadable(_)))
    }

    /// Returns whether the cause is a limit that Kubernetes does not have, which a client can reach on purpose.
    pub(super) fn is_limit(&self) -> bool {
        matches!(self, Self::TooMany | Self::Conversion(ConversionError::Overloaded(_)))
    }
}

impl PolicyParameterKind {
    pub(super) fn new(param_kind: &ParamKind) -> Self {
        let api_version = text(&param_kind.api_version);
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        Self { group: group.into(), version: version.into(), kind: text(&param_kind.kind).into() }
    }

    /// Returns the `paramKind` of a policy, or `None` if it has no parameters or is malformed.
    pub(crate) fn of_policy(policy: &Value) -> Option<Self> {
        let spec: PolicySpec = config::spec(policy).ok()?;
        spec.param_kind.as_ref().map(Self::new)
    }

    /// Looks up the resource of the parameters.
    ///
    /// # Errors
    /// Fails if the kind is not served in this version.
    pub(crate) fn resolve<'a>(
        &self,
        kinds: &'a ServedKindSet,
    ) -> Result<PolicyParameterResource<'a>, PolicyParameterError> {
        let is_named = |served: &&NonStorageApiVersion| served.group == self.group && served.kind == self.kind;
        let plural = match kinds.by_kind(&self.group, &self.kind) {
            Some(kind) => Some(kind.plural.as_str()),
            None => kinds.served_versions().find(is_named).map(|served| served.plural),
        };
        plural
            .and_then(|plural| kinds.by_version(&self.group, &self.version, plural))
            .map(|(kind, served_version)| PolicyParameterResource { kind, served_version })
            .ok_or_else(|| {
                PolicyParameterError::UnknownKind(format!("{}/{}", self.group, self.version), self.kind.clone())
            })
    }
}

/// The `paramRef` of a binding.
#[derive(Debug)]
pub(super) struct PolicyParameterReference {
    name: String,
    /// The namespace of the parameters. If it is empty, it is that of the request.
    namespace: String,
    selector: Option<LabelSelector>,
    /// Whether `parameterNotFoundAction` is `Deny`.
    is_required: bool,
}

impl PolicyParameterReference {
    pub fn new(param_ref: ParamRef) -> Self {
        Self {
            name: param_ref.name.unwrap_or_default(),
            namespace: param_ref.namespace.unwrap_or_default(),
            selector: param_ref.selector.as_ref().map(LabelSelector::from_stored),
            is_required: text(&param_ref.parameter_not_found_action) == "Deny",
        }
    }

    /// Returns the stored parameters for a request in `request_namespace`, in the order of their names.
    fn find(
        &self,
        kind: &Kind,
        request_namespace: &str,
        state: &State,
    ) -> Result<Vec<(Key, Arc<Record>)>, PolicyParameterError> {
        let namespace = match (kind.namespaced, self.namespace.as_str(), request_namespace) {
            (false, "", _) => "",
            (false, _, _) => return Err(PolicyParameterError::UnexpectedNamespace),
            (true, "", "") => return Err(PolicyParameterError::MissingNamespace),
            (true, "", namespace) | (true, namespace, _) => namespace,
        };
        let mut found: Vec<(Key, Arc<Record>)> = match &self.selector {
            Some(selector) => {
                let selected = query::selected(state, resource_of(kind), namespace, selector).into_iter();
                selected.take(MAX_INVOCATIONS + 1).map(|(key, record)| (key.clone(), record.clone())).collect()
            }
            None => {
                let key = record::key(kind, namespace, &self.name);
                state.get(&key).map(|record| (key.clone(), record.clone())).into_iter().collect()
            }
        };
        found.sort_by(|(a, _), (b, _)| a.cmp(b));
        if found.is_empty() && self.is_required { Err(PolicyParameterError::NotFound) } else { Ok(found) }
    }
}

/// The value of `params` in one invocation.
pub(super) struct PolicyParameter {
    /// The name of the parameter object; empty if there is none.
    pub name: String,
    pub value: CelValue,
}

/// Reads the parameters for one phase of a write. Bindings that share a parameter parse it only once.
#[derive(Default)]
pub(super) struct PolicyParameterLoader {
    /// The parameters by storage key and API version.
    loaded: BTreeMap<(Key, String), CelValue>,
    bytes: usize,
}

impl PolicyParameterLoader {
    /// Returns one parameter for each invocation of a binding, but at most `limit`. The result is empty if the binding
    /// does not match the request, and a single null if the policy or the binding names no parameters.
    pub async fn parameters(
        &mut self,
        resource: Option<&PolicyParameterResource<'_>>,
        binding: &CompiledPolicyBinding,
        request: &DynamicAdmissionRequest<'_>,
        limit: usize,
    ) -> Result<Vec<PolicyParameter>, PolicyParameterError> {
        if binding.matcher.matches(request)?.is_none() {
            return Ok(Vec::new());
        }
        let Some((resource, reference)) = resource.zip(binding.param_ref.as_ref()) else {
            let none = PolicyParameter { name: String::new(), value: CelValue::null() };
            return if limit == 0 { Err(PolicyParameterError::TooMany) } else { Ok(vec![none]) };
        };
        let found = reference.find(resource.kind, &request.namespace, request.state)?;
        if found.len() > limit {
            return Err(PolicyParameterError::TooMany);
        }
        let version =
            resource.served_version.map_or_else(|| resource.kind.api_version(), NonStorageApiVersion::api_version);
        let missing: Vec<&(Key, Arc<Record>)> =
            found.iter().filter(|(key, _)| !self.loaded.contains_key(&(key.clone(), version.clone()))).collect();
        let bytes: usize = missing.iter().map(|(_, record)| record.body.len() + record.managed_fields.len()).sum();
        if self.bytes + bytes > MAX_PARAMETER_BYTES {
            return Err(PolicyParameterError::TooMany);
        }
        self.bytes += bytes;
        let objects = read(&missing, resource, request).await?;
        for ((key, _), object) in missing.into_iter().zip(&objects) {
            self.loaded.insert((key.clone(), version.clone()), CelValue::from_json(object));
        }
        let parameter = |(key, _): (Key, Arc<Record>)| {
            let name = key.name.clone();
            Some(PolicyParameter { name, value: self.loaded.get(&(key, version.clone()))?.clone() })
        };
        Ok(found.into_iter().filter_map(parameter).collect())
    }
}

/// Returns stored objects as a client would read them in the version of the `paramKind`.
async fn read(
    records: &[&(Key, Arc<Record>)],
    resource: &PolicyParameterResource<'_>,
    request: &DynamicAdmissionRequest<'_>,
) -> Result<Vec<Value>, PolicyParameterError> {
    let mut objects = Vec::with_capacity(records.len());
    for (key, stored) in records {
        quarantine::check(request.state, key)?;
        let mut object = record::parse(&*encryption::decrypt_record(stored, request.services.encryptor.as_deref())?)?;
        if let Some(served) = resource.served_version {
            served.convert_from_storage(&mut object);
        }
        objects.push(object);
    }
    let kind = resource.kind;
    if let Some(custom) = request.kinds.custom_resource(&kind.group, &kind.plural) {
        conversion::convert(
            request.services.webhook_client.as_deref(),
            &request.flow(),
            custom,
            &mut objects,
            &kind.version,
        )
        .await?;
        objects.iter_mut().for_each(|object| kind.coerce(object, true));
    }
    Ok(objects)
}

/// Checks that the user who sets the `paramKind` of a policy or the `paramRef` of a binding may read the objects that
/// it refers to. Writes of other kinds pass.
///
/// # Errors
/// Returns a `Forbidden` error for that field.
pub(crate) fn authorize_parameters(
    request: &AdmissionRequest<'_>,
    authorizer: &RequestAuthorizer,
    state: &State,
) -> Result<(), FieldError> {
    let required = match resource_of(request.kind) {
        VALIDATING_POLICIES | MUTATING_POLICIES => policy_permission(request, state),
        VALIDATING_POLICY_BINDINGS => binding_permission(request, VALIDATING_POLICIES, state),
        MUTATING_POLICY_BINDINGS => binding_permission(request, MUTATING_POLICIES, state),
        _ => return Ok(()),
    };
    let required = required.map_err(|error| FieldError::new("spec", FieldErrorType::Forbidden, error.to_string()))?;

    if let Some(required) = required
        && !authorizer.decide(request.user, &required.attributes, state).allowed
    {
        return Err(FieldError::new(required.field, FieldErrorType::Forbidden, required.refusal));
    }
    Ok(())
}

/// A permission that the author of a policy or binding needs.
struct RequiredPermission {
    attributes: AuthorizationAttributes,
    /// The path of the field that refers to the parameters.
    field: &'static str,
    /// The message for an author who lacks the permission.
    refusal: String,
}

/// Returns the API group and resource of a `paramKind` as attributes. What is not known must be allowed for `*`.
fn resource_attributes(kind: Option<&PolicyParameterKind>, kinds: &ServedKindSet) -> AuthorizationAttributes {
    let resource = kind.and_then(|kind| kind.resolve(kinds).ok());
    AuthorizationAttributes {
        group: kind.map_or("*", |kind| kind.group.as_str()).to_owned(),
        resource: resource.map_or("*", |resource| resource.kind.plural.as_str()).to_owned(),
        ..AuthorizationAttributes::default()
    }
}

/// Returns the permission that the author of a policy needs, or `None` if the write sets no new `paramKind`.
fn policy_permission(request: &AdmissionRequest<'_>, state: &State) -> Result<Option<RequiredPermission>, DecodeError> {
    let spec: PolicySpec = config::spec(request.object)?;
    let Some(param_kind) = &spec.param_kind else { return Ok(None) };
    if let Some(Ok(old)) = request.old.map(config::spec::<PolicySpec>)
        && old.param_kind == spec.param_kind
    {
        return Ok(None);
    }

    let kinds = request.services.kind_registry.kinds(state);
    let all = resource_attributes(Some(&PolicyParameterKind::new(param_kind)), &kinds);
    let refusal = format!(
        "user {} must have \"get\" permission on all objects of the referenced paramKind (kind={}, apiVersion={})",
        request.user.name,
        text(&param_kind.kind),
        text(&param_kind.api_version),
    );
    let attributes = AuthorizationAttributes { verb: "get".into(), name: "*".into(), namespace: "*".into(), ..all };
    Ok(Some(RequiredPermission { attributes, field: "spec.paramKind", refusal }))
}

/// Returns the permission that the author of a binding of one of `policies` needs, or `None` if the write gives the
/// policy no new `paramRef`.
fn binding_permission(
    request: &AdmissionRequest<'_>,
    policies: Resource<'_>,
    state: &State,
) -> Result<Option<RequiredPermission>, DecodeError> {
    let spec: BindingSpec = config::spec(request.object)?;
    let Some(param_ref) = &spec.param_ref else { return Ok(None) };
    if let Some(Ok(old)) = request.old.map(config::spec::<BindingSpec>)
        && old.param_ref == spec.param_ref
        && old.policy_name == spec.policy_name
    {
        return Ok(None);
    }

    let policy_name = text(&spec.policy_name);
    let policy: Option<Value> = state.get(&policies.key("", policy_name)).and_then(|policy| record::typed(policy));
    let kind = policy.as_ref().and_then(PolicyParameterKind::of_policy);
    let all = resource_attributes(kind.as_ref(), &request.services.kind_registry.kinds(state));

    let name = text(&param_ref.name);
    let verb = if name.is_empty() { "list" } else { "get" };
    let lack = format!("user {} does not have \"{verb}\" permission", request.user.name);
    let undetermined = |failed: String| {
        format!(
            "unable to {failed} to determine minimum required permissions and {lack} for all groups, versions and \
             resources"
        )
    };
    let refusal = if policy.is_none() {
        undetermined(format!("get policy {policy_name}"))
    } else if let Some(kind) = kind
        && all.resource == "*"
    {
        undetermined(format!("resolve paramKind {}", kind.kind))
    } else {
        format!("{lack} on the object referenced by paramRef")
    };

    let namespace = text(&param_ref.namespace);
    let attributes =
        AuthorizationAttributes { verb: verb.into(), name: name.into(), namespace: namespace.into(), ..all };
    Ok(Some(RequiredPermission { attributes, field: "spec.paramRef", refusal }))
}
