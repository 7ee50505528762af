//! Parses the query parameters of list, watch and write requests.

use control::object::resource_of;
use http::{HeaderMap, Uri, header};
use objects::selector::{FieldSelector, LabelSelector};
use objects::{FieldError, FieldErrorType, FieldRef, Kind, NonStorageApiVersion};
use serde_json::Value;
use state::Revision;
use state::resource::PODS;

use crate::response::status::{Result, StatusError};

const MAX_FIELD_MANAGER_BYTES: usize = 128;
/// Matching one byte of a selector against a collection counts as this many bytes of input.
const SELECTOR_COST_FACTOR: usize = 64;

/// The query parameters of a request, in their original order.
#[derive(Clone, Debug, Default)]
pub struct QueryParams(Vec<(String, String)>);

impl QueryParams {
    /// Parses the query string of a URI.
    ///
    /// # Errors
    /// 400 if the query string is malformed.
    pub fn parse(uri: &Uri) -> Result<Self> {
        axum::extract::Query::<Vec<(String, String)>>::try_from_uri(uri)
            .map(|query| Self(query.0))
            .map_err(|error| StatusError::bad_request(format!("the query is malformed: {error}")))
    }

    /// Returns the first value of a parameter, or an empty string if it is absent.
    pub fn get(&self, key: &str) -> &str {
        self.find(key).unwrap_or("")
    }

    fn find(&self, key: &str) -> Option<&str> {
        self.0.iter().find(|(k, _)| k == key).map(|(_, value)| value.as_str())
    }

    /// Returns whether the query contains the parameter, with any value.
    pub fn has(&self, key: &str) -> bool {
        self.find(key).is_some()
    }

    /// Replaces all values of a parameter.
    pub fn set(&mut self, key: &str, value: String) {
        self.0.retain(|(k, _)| k != key);
        self.0.push((key.to_owned(), value));
    }

    /// Returns all values of a repeated parameter.
    pub fn all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(k, _)| k == key).map(|(_, value)| value.as_str())
    }

    /// Reads a boolean parameter as Kubernetes does: `1`, `true` and the name without a value all mean true.
    pub fn flag(&self, key: &str) -> bool {
        self.find(key).is_some_and(|value| !matches!(value, "false" | "0" | "False" | "FALSE" | "f" | "F"))
    }

    /// Parses a numeric parameter. Returns `None` if it is absent or empty.
    ///
    /// # Errors
    /// 400 if the value is not a valid number.
    pub fn number<T: std::str::FromStr>(&self, key: &str) -> Result<Option<T>> {
        match self.get(key) {
            "" => Ok(None),
            text => text
                .parse()
                .map(Some)
                .map_err(|_| StatusError::bad_request(format!("invalid value {text:?} of the parameter {key:?}"))),
        }
    }
}

/// The label and field selectors of a list, watch or deletecollection request.
#[derive(Clone, Debug)]
pub struct ListSelectors {
    /// The parsed `labelSelector` parameter.
    pub labels: LabelSelector,
    /// The parsed `fieldSelector` parameter, with the field names of the storage version.
    pub fields: FieldSelector,
    /// The terms of the `fieldSelector` parameter on the `selectableFields` of a custom resource. They depend on the
    /// version, so [`Self::matches`] ignores them, and they are matched after conversion.
    pub selectable_fields: FieldSelector,
    /// The cost of matching the selectors against a collection, as bytes of input for the worker pool.
    pub cost: usize,
}

impl ListSelectors {
    /// Parses the selectors for a kind. `view` is the requested version if it is not the storage version.
    ///
    /// # Errors
    /// 400 if a selector is malformed or names an unsupported field.
    pub fn from_query(kind: &Kind, view: Option<&NonStorageApiVersion>, query: &QueryParams) -> Result<Self> {
        let labels = LabelSelector::parse(query.get("labelSelector")).map_err(StatusError::bad_request)?;
        let mut fields = FieldSelector::parse(query.get("fieldSelector")).map_err(StatusError::bad_request)?;
        fields.terms.retain(|term| !term.field.is_empty() || !term.value.is_empty());
        let mut fields = match view {
            Some(view) => fields.map_field_names(|field| view.stored_field(field)),
            // `spec.host` is the old name of a pod's `spec.nodeName`.
            None if resource_of(kind) == PODS => {
                fields.map_field_names(|field| (if field == "spec.host" { "spec.nodeName" } else { field }).to_owned())
            }
            None => fields,
        };
        kind.check_field_selector(&fields).map_err(StatusError::bad_request)?;
        let cost = (query.get("labelSelector").len() + query.get("fieldSelector").len()) * SELECTOR_COST_FACTOR;
        let mut selectable_fields = FieldSelector::default();
        if kind.is_custom() {
            let terms = std::mem::take(&mut fields.terms).into_iter();
            (fields.terms, selectable_fields.terms) = terms.partition(|term| term.field.starts_with("metadata."));
        }
        Ok(Self { labels, fields, selectable_fields, cost })
    }

    /// Returns whether both selectors are empty and so match every object.
    pub fn is_empty(&self) -> bool {
        self.labels.is_empty() && self.fields.is_empty() && self.selectable_fields.is_empty()
    }

    /// Returns whether a record matches both the label selector and the field selector.
    pub fn matches(&self, record: &state::Record) -> bool {
        (self.labels.is_empty() || self.labels.matches_with(|label| record.header.labels.get(label)))
            && (self.fields.is_empty() || self.fields.matches_with(|field| record.header.fields.get(field)))
    }
}

/// The consistency that a read requests through `resourceVersion` and `resourceVersionMatch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadConsistency {
    /// No resourceVersion: a linearizable read of the most recent state.
    MostRecent,
    /// resourceVersion `0`: the local state, which may be stale.
    Any,
    /// Any state at this revision or a later one.
    NotOlderThan(Revision),
    /// The state at exactly this revision.
    Exact(Revision),
}

/// The query parameters of a list or watch request, as in Kubernetes' `ListOptions`.
#[derive(Clone, Debug)]
pub struct ListOptions {
    /// The label and field selectors that objects must match.
    pub selectors: ListSelectors,
    /// The requested consistency, from `resourceVersion` and `resourceVersionMatch`.
    pub consistency: ReadConsistency,
    /// Maximum number of objects in one page. Zero means no limit.
    pub limit: usize,
    /// The position at which a paginated list continues.
    pub continue_token: Option<ContinueToken>,
    /// Whether the watch may send BOOKMARK events (`allowWatchBookmarks`).
    pub bookmarks: bool,
    /// The `sendInitialEvents` parameter of a watch (WatchList), or `None` if the client did not set it.
    pub initial_events: Option<bool>,
    /// The time after which the server ends the watch, in seconds.
    pub timeout_seconds: Option<u64>,
}

impl ListOptions {
    /// Parses list options for a kind. `view` is the requested version if it is not the storage version.
    ///
    /// # Errors
    /// 400 for a malformed parameter, 422 for an invalid combination.
    pub fn from_query(
        kind: &Kind,
        view: Option<&NonStorageApiVersion>,
        query: &QueryParams,
        watch: bool,
    ) -> Result<Self> {
        let limit = query.number::<i64>("limit")?.unwrap_or(0);
        let initial_events = query.has("sendInitialEvents").then(|| query.flag("sendInitialEvents"));
        let errors = validate_list_options(query, watch, initial_events);
        if !errors.is_empty() {
            return Err(StatusError::invalid_options("ListOptions", &errors));
        }
        let token = match query.get("continue") {
            "" => None,
            text => Some(ContinueToken::decode(text)?),
        };
        // As in Kubernetes' watch cache, a list of any revision is not paginated.
        let is_unlimited = token.is_none() && query.get("resourceVersion") == "0";
        let limit = if is_unlimited { 0 } else { usize::try_from(limit).unwrap_or(0) };
        if token.is_some() && !matches!(query.get("resourceVersion"), "" | "0") {
            return Err(StatusError::bad_request("specifying resource version is not allowed when using continue"));
        }
        Ok(Self {
            selectors: ListSelectors::from_query(kind, view, query)?,
            consistency: parse_consistency(query, limit > 0 && !watch)?,
            limit,
            continue_token: token,
            bookmarks: query.flag("allowWatchBookmarks"),
            initial_events,
            timeout_seconds: query.number::<i64>("timeoutSeconds")?.and_then(|seconds| u64::try_from(seconds).ok()),
        })
    }
}

/// Returns an error for each invalid combination of list parameters.
fn validate_list_options(query: &QueryParams, watch: bool, initial_events: Option<bool>) -> Vec<FieldError> {
    const FIELD: &str = "resourceVersionMatch";
    let rule = query.get(FIELD);
    let revision = query.get("resourceVersion");
    let has_rule = !rule.is_empty();
    let has_initial = initial_events.is_some();
    let forbidden = |is_violated: bool, field: &str, reason: &str| {
        is_violated.then(|| FieldError::new(field, FieldErrorType::Forbidden, reason))
    };
    let unsupported = |supported: &[&str]| {
        (has_rule && !supported.contains(&rule)).then(|| unsupported_option(FIELD, &rule.into(), supported))
    };
    let with_continue = forbidden(
        has_rule && !query.get("continue").is_empty(),
        FIELD,
        "resourceVersionMatch is forbidden when continue is provided",
    );
    let errors = if watch {
        let needs_rule = "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan";
        let needs_initial = "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided";
        vec![
            forbidden(has_initial && rule != "NotOlderThan", FIELD, needs_rule),
            forbidden(has_rule && !has_initial, FIELD, needs_initial),
            unsupported(&["NotOlderThan"]),
            with_continue,
        ]
    } else {
        let needs_revision = "resourceVersionMatch is forbidden unless resourceVersion is provided";
        let exact_zero = "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"";
        vec![
            forbidden(has_rule && revision.is_empty(), FIELD, needs_revision),
            with_continue,
            unsupported(&["Exact", "NotOlderThan", ""]),
            forbidden(rule == "Exact" && revision == "0", FIELD, exact_zero),
            forbidden(has_initial, "sendInitialEvents", "sendInitialEvents is forbidden for list"),
        ]
    };
    errors.into_iter().flatten().collect()
}

/// Builds the error for an option whose value is not one of `supported`.
pub fn unsupported_option(name: &str, value: &Value, supported: &[&str]) -> FieldError {
    FieldRef::new(name, value).unsupported(supported)
}

fn parse_consistency(query: &QueryParams, paged: bool) -> Result<ReadConsistency> {
    let revision = match query.get("resourceVersion") {
        "" => return Ok(ReadConsistency::MostRecent),
        "0" => return Ok(ReadConsistency::Any),
        text => parse_revision(text)?,
    };
    Ok(match query.get("resourceVersionMatch") {
        "Exact" => ReadConsistency::Exact(revision),
        "" if paged => ReadConsistency::Exact(revision),
        _ => ReadConsistency::NotOlderThan(revision),
    })
}

/// Parses a resourceVersion into a revision.
///
/// # Errors
/// 400 if it is not a non-negative integer.
pub fn parse_revision(text: &str) -> Result<Revision> {
    text.parse().map_err(|_| StatusError::bad_request(format!("invalid resource version: {text:?}")))
}

/// The `continue` token of a paginated list: the revision of the first page and the last key that was returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContinueToken {
    /// The revision of the list's first page. Zero continues at the most recent revision instead.
    pub revision: Revision,
    /// The namespace of the last object returned.
    pub namespace: String,
    /// The name of the last object returned.
    pub name: String,
    /// The number of objects after the last one returned, if it is known. A client can forge it, so nothing but
    /// `remainingItemCount` may depend on it.
    pub remaining: Option<u32>,
}

impl ContinueToken {
    /// Encodes the continue token as URL-safe base64 of JSON.
    pub fn encode(&self) -> String {
        let mut json = serde_json::json!({"v": 1, "rv": self.revision, "ns": self.namespace, "name": self.name});
        if let Some(remaining) = self.remaining {
            json["remaining"] = remaining.into();
        }
        base64::Engine::encode(&base64::engine::general_purpose::URL_SAFE_NO_PAD, json.to_string())
    }

    /// Decodes the value of a `continue` parameter.
    ///
    /// # Errors
    /// 400 if the value is not in this server's token format.
    pub fn decode(text: &str) -> Result<Self> {
        let bad = || StatusError::bad_request("continue key is not valid: it was not issued by this server");
        let bytes =
            base64::Engine::decode(&base64::engine::general_purpose::URL_SAFE_NO_PAD, text).map_err(|_| bad())?;
        let value: Value = serde_json::from_slice(&bytes).map_err(|_| bad())?;
        if value["v"] != 1 {
            return Err(bad());
        }
        let text = |key: &str| value[key].as_str().map(str::to_owned).ok_or_else(bad);
        let revision = value["rv"].as_u64().ok_or_else(bad)?;
        let remaining = value["remaining"].as_u64().and_then(|count| u32::try_from(count).ok());
        Ok(Self { revision, namespace: text("ns")?, name: text("name")?, remaining })
    }
}

/// The `fieldValidation` parameter, which selects how a write treats unknown and duplicate fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldValidation {
    /// Drops unknown and duplicate fields silently.
    Ignore,
    /// Drops unknown and duplicate fields and returns a warning for each. This is the default.
    Warn,
    /// Rejects a request that has unknown or duplicate fields.
    Strict,
}

/// The query parameters of a create, update or patch request.
#[derive(Clone, Debug)]
pub struct WriteOptions {
    /// Whether the request is only checked and not persisted (`dryRun=All`).
    pub dry_run: bool,
    /// How unknown and duplicate fields are treated.
    pub field_validation: FieldValidation,
    /// The field manager that owns the written fields in `managedFields`.
    pub manager: String,
    /// Whether server-side apply takes ownership of conflicting fields from other managers.
    pub force: bool,
}

/// The verb of a write request, which determines the options that are valid for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteVerb {
    /// A POST that creates an object.
    Create,
    /// A PUT that replaces an object.
    Update,
    /// A JSON patch, merge patch or strategic merge patch.
    Patch,
    /// A server-side apply.
    Apply,
}

impl WriteVerb {
    /// Returns the name of the verb's options kind, for use in error messages.
    fn options_kind(self) -> &'static str {
        match self {
            WriteVerb::Create => "CreateOptions",
            WriteVerb::Update => "UpdateOptions",
            WriteVerb::Patch | WriteVerb::Apply => "PatchOptions",
        }
    }
}

impl WriteOptions {
    /// Parses the options of a write request. The field manager defaults to the client's user agent.
    ///
    /// # Errors
    /// 422 for invalid options.
    pub fn parse(query: &QueryParams, headers: &HeaderMap, verb: WriteVerb) -> Result<Self> {
        let manager = query.get("fieldManager");
        let mut errors = Vec::new();
        if verb == WriteVerb::Apply && manager.is_empty() {
            errors.push(FieldError::new("fieldManager", FieldErrorType::Required, "is required for apply patch"));
        }
        // Create and update have no `force` option and ignore the parameter.
        if verb == WriteVerb::Patch && query.has("force") {
            errors.push(FieldError::new(
                "force",
                FieldErrorType::Forbidden,
                "may not be specified for non-apply patch",
            ));
        }
        if manager.len() > MAX_FIELD_MANAGER_BYTES {
            let message = format!("may not be more than {MAX_FIELD_MANAGER_BYTES} bytes");
            errors.push(FieldError::new("fieldManager", FieldErrorType::TooLong, message));
        } else if let Some((position, c)) = manager.char_indices().find(|(_, c)| c.is_control()) {
            let message = format!("invalid character U+{:04X} (at position {position})", u32::from(c));
            errors.push(FieldError::new("fieldManager", FieldErrorType::Invalid, message).with_value(manager.into()));
        }
        let dry_run = parse_dry_run(query.all("dryRun")).map_err(|error| errors.push(error)).unwrap_or_default();
        let field_validation = match query.get("fieldValidation") {
            "" | "Warn" => FieldValidation::Warn,
            "Ignore" => FieldValidation::Ignore,
            "Strict" => FieldValidation::Strict,
            other => {
                errors.push(unsupported_option("fieldValidation", &other.into(), &["", "Ignore", "Strict", "Warn"]));
                FieldValidation::Warn
            }
        };
        if !errors.is_empty() {
            return Err(StatusError::invalid_options(verb.options_kind(), &errors));
        }
        let manager = if manager.is_empty() { default_field_manager(headers) } else { manager.to_owned() };
        Ok(Self { dry_run, field_validation, manager, force: query.flag("force") })
    }
}

/// Returns the default field manager, which is the program name in the User-Agent: `kubectl` for `kubectl/v1.33.0
/// (linux/amd64)`.
fn default_field_manager(headers: &HeaderMap) -> String {
    let agent = headers.get(header::USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default();
    let program = agent.split('/').next().unwrap_or_default();
    program.chars().take(MAX_FIELD_MANAGER_BYTES).collect()
}

/// Returns whether the `dryRun` values request a dry run.
///
/// # Errors
/// Fails for any value other than `All`.
pub fn parse_dry_run<'a>(values: impl Iterator<Item = &'a str>) -> Result<bool, FieldError> {
    let values: Vec<&str> = values.collect();
    if values.iter().all(|value| *value == "All") {
        Ok(!values.is_empty())
    } else {
        Err(unsupported_option("dryRun", &values.into(), &["All"]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continue_tokens_round_trip_and_invalid_ones_are_rejected() {
        let token = ContinueToken { revision: 7, namespace: "a".into(), name: "b".into(), remaining: Some(3) };
        assert_eq!(ContinueToken::decode(&token.encode()).ok(), Some(token));
        for text in ["x", "e30", "%%%"] {
            assert_eq!(ContinueToken::decode(text).map_err(|e| e.code), Err(400), "{text}");
        }
    }

    #[test]
    fn resource_version_parameters_select_the_consistency() {
        for (query, paged, want) in [
            ("", true, ReadConsistency::MostRecent),
            ("resourceVersion=0", true, ReadConsistency::Any),
            ("resourceVersion=5", false, ReadConsistency::NotOlderThan(5)),
            ("resourceVersion=5", true, ReadConsistency::Exact(5)),
            ("resourceVersion=5&resourceVersionMatch=Exact", false, ReadConsistency::Exact(5)),
            ("resourceVersion=5&resourceVersionMatch=NotOlderThan", true, ReadConsistency::NotOlderThan(5)),
        ] {
            let uri: Uri = format!("/x?{query}").parse().unwrap_or_default();
            let got = QueryParams::parse(&uri).and_then(|query| parse_consistency(&query, paged)).ok();
            assert_eq!(got, Some(want), "{query}");
        }
        for (query, watch, rejected) in [
            ("resourceVersionMatch=Exact", false, true),
            ("resourceVersion=0&resourceVersionMatch=Exact", false, true),
            ("resourceVersion=1&resourceVersionMatch=Sometimes", false, true),
            ("sendInitialEvents=true", false, true),
            ("sendInitialEvents=true", true, true),
            ("sendInitialEvents=true&resourceVersionMatch=NotOlderThan", true, false),
            ("resourceVersion=1&resourceVersionMatch=NotOlderThan", true, true),
        ] {
            let uri: Uri = format!("/x?{query}").parse().unwrap_or_default();
            let query_parsed = QueryParams::parse(&uri).unwrap_or_default();
            let initial = query_parsed.has("sendInitialEvents").then_some(true);
            assert_eq!(!validate_list_options(&query_parsed, watch, initial).is_empty(), rejected, "{query}");
        }
    }
}
