//! APIService: names the server of one API group and version, which is this API server or one behind a Service.
//!
//! **Invariant:** no Service can be named for a group that has built-in stored kinds or reviews.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use jiff::Timestamp;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use serde_json::{Value, json};

use crate::kinds::{BuiltinKind, HeaderFields, KindCodec, KindStrategy, TableColumn, UpdateTargetSubresource, table};
use crate::{FieldErrors, FieldRef, ServedKindSet, meta, names};

/// Keys of the header fields of an APIService. They are stored, so they never change.
pub mod api_service_fields {
    /// The Service of an aggregated API server, as `namespace/name`; absent if the API is served locally.
    pub const SERVICE: &str = "spec.service";
}

const MAX_GROUP_PRIORITY: i64 = 20_000;
const MAX_VERSION_PRIORITY: i64 = 1000;

static COLUMNS: &[TableColumn] = &[
    table::NAME,
    table::column("Service", "string", 0, "The reference to the service that hosts this API endpoint."),
    table::column("Available", "string", 0, "Whether this service is available."),
    table::AGE,
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    group: "apiregistration.k8s.io",
    kind: "APIService",
    plural: "apiservices",
    singular: "apiservice",
    categories: &["api-extensions"],
    namespaced: false,
    status: true,
    requires_resource_version: true,
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<APIService>(),
        validate_name: names::path_segment,
        default,
        validate,
        validate_update,
        create,
        fields,
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

/// Returns whether an API group has built-in stored kinds or reviews. Such a group is always served locally.
pub fn is_builtin_group(group: &str) -> bool {
    static GROUPS: LazyLock<BTreeSet<&str>> =
        LazyLock::new(|| builtin_group_versions().into_iter().map(|(group, _)| group).collect());
    GROUPS.contains(group)
}

/// Returns the API groups and versions of all built-in stored kinds and reviews.
pub fn builtin_group_versions() -> BTreeSet<(&'static str, &'static str)> {
    let kinds = ServedKindSet::builtin();
    let stored = kinds.all().map(|kind| (kind.group.as_str(), kind.version.as_str()));
    let converted = kinds.served_versions().map(|served| (served.group, served.version));
    stored.chain(converted).chain(kinds.reviews().map(|review| (review.group, review.version))).collect()
}

/// Returns the Service as `namespace/name`, or `None` if the API is served locally.
fn service(object: &Value) -> Option<String> {
    let service = meta::at(object, &["spec", "service"]).filter(|service| service.is_object())?;
    Some(format!("{}/{}", meta::text(service, &["namespace"]), meta::text(service, &["name"])))
}

fn default(object: &mut Value) {
    if service(object).is_some() {
        meta::set_if_absent(object, &["spec", "service", "port"], 443.into());
    }
}

fn create(object: &mut Value) {
    let mut available = json!({
        "type": "Available", "status": "True", "reason": "Local", "message": "Local APIServices are always available",
    });
    if let Some(created) = meta::at(object, &["metadata", "creationTimestamp"]) {
        available["lastTransitionTime"] = created.clone();
    }
    let status = if service(object).is_none() { json!({"conditions": [available]}) } else { json!({}) };
    meta::set(object, &["status"], status);
}

fn fields(object: &Value, fields: &mut HeaderFields) {
    fields.extend(service(object).map(|service| (api_service_fields::SERVICE.to_owned(), service)));
}

fn validate(new: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
    let spec = new.field("spec");
    let name = new.fields(&["metadata", "name"]);
    let group = spec.field("group");
    let version = spec.field("version");
    let required_name = format!("{}.{}", version.text(), group.text());
    if !name.is_empty() && name.text() != required_name {
        errors.push(name.invalid(format!("must be `spec.version+\".\"+spec.group`: {required_name:?}")));
    }
    if !group.is_empty() {
        errors.extend(names::subdomain(group.text()).into_iter().map(|message| group.invalid(message)));
    } else if version.text() != "v1" {
        errors.push(group.required("only v1 may have an empty group and it better be legacy kube"));
    }
    if !names::label(version.text()).is_empty() || !version.text().starts_with(|c: char| c.is_ascii_lowercase()) {
        errors.push(version.invalid_value(
            version.text(),
            "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an alphabetic \
             character, and end with an alphanumeric character (e.g. 'my-name',  or 'abc-123', regex used for \
             validation is '[a-z]([-a-z0-9]*[a-z0-9])?')",
        ));
    }
    for (field, max) in [("groupPriorityMinimum", MAX_GROUP_PRIORITY), ("versionPriority", MAX_VERSION_PRIORITY)] {
        let priority = spec.field(field).int().unwrap_or(0);
        if !(1..=max).contains(&priority) {
            errors.push(spec.field(field).invalid_value(priority, format!("must be positive and less than {max}")));
        }
    }
    validate_backend(&spec, errors);
}

fn validate_backend(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let [service, ca_bundle, insecure] = ["service", "caBundle", "insecureSkipTLSVerify"].map(|name| spec.field(name));
    if !service.value.is_object() {
        if !ca_bundle.is_empty() {
            let size = format!("{} bytes", ca_bundle.text().trim_end_matches('=').len() * 3 / 4);
            errors.push(ca_bundle.invalid_value(size, "local APIs may not have a caBundle"));
        }
        if insecure.bool() {
            errors.push(insecure.invalid("local APIs may not have insecureSkipTLSVerify"));
        }
        return;
    }
    if is_builtin_group(spec.field("group").text()) {
        errors.push(service.forbidden("a built-in API group cannot be served by an aggregated API server"));
    }
    for part in ["namespace", "name"].map(|name| service.field(name)).iter().filter(|part| part.is_empty()) {
        errors.push(part.required(""));
    }
    let port = service.field("port");
    let problems = port.int().map(names::port).unwrap_or_default();
    if !problems.is_empty() {
        errors.push(port.invalid(format!("port is not valid: {}", problems.join(", "))));
    }
    if insecure.bool() && !ca_bundle.is_empty() {
        errors.push(insecure.invalid("may not be true if caBundle is present"));
    }
}

fn validate_update(new: &FieldRef<'_>, _old: &FieldRef<'_>, target: UpdateTargetSubresource, errors: &mut FieldErrors) {
    if target == UpdateTargetSubresource::Status {
        for condition in new.fields(&["status", "conditions"]).items() {
            condition.field("status").one_of(&["True", "False", "Unknown"], true, errors);
        }
    }
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let conditions = meta::list(object, &["status", "conditions"]);
    let available = match conditions.iter().find(|condition| condition["type"] == "Available") {
        None => "Unknown".to_owned(),
        Some(condition) => match (meta::text(condition, &["status"]), meta::text(condition, &["reason"])) {
            (status @ "True", _) | (status, "") => status.to_owned(),
            (status, reason) => format!("{status} ({reason})"),
        },
    };
    let service = service(object).unwrap_or_else(|| "Local".to_owned());
    vec![table::name(object), service.into(), available.into(), table::age(object, now)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::builtin::API_SERVICE;

    #[test]
    fn an_api_service_is_validated() {
        let service = json!({"namespace": "n", "name": "s"});
        for (name, spec, field) in [
            ("v1.example.com", json!({}), ""),
            ("v1.example.com", json!({"service": service}), ""),
            ("v1.apps", json!({"group": "apps"}), ""),
            ("v1.", json!({"group": ""}), ""),
            ("other", json!({}), "metadata.name"),
            ("v1.apps", json!({"group": "apps", "service": service}), "spec.service"),
            ("v1.", json!({"group": "", "service": service}), "spec.service"),
            ("1.example.com", json!({"version": "1"}), "spec.version"),
            ("v1.example.com", json!({"versionPriority": 0}), "spec.versionPriority"),
            ("v1.example.com", json!({"caBundle": "AAAA"}), "spec.caBundle"),
            ("v1.example.com", json!({"service": {"namespace": "n"}}), "spec.service.name"),
            (
                "v1.example.com",
                json!({"service": service, "caBundle": "AAAA", "insecureSkipTLSVerify": true}),
                "spec.insecureSkipTLSVerify",
            ),
        ] {
            let base =
                json!({"group": "example.com", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1});
            let mut object = json!({"metadata": {"name": name}, "spec": base});
            crate::patch::merge(&mut object["spec"], &spec).expect("an object");
            API_SERVICE.default(&mut object);
            let fields: Vec<String> = API_SERVICE.validate(&object, None).into_iter().map(|e| e.field).collect();
            assert_eq!(fields.join(" "), field, "{object}");
        }
    }
}
