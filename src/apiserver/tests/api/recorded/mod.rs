//! Replays requests about built-in kinds, custom resources, webhooks and policies, and expects the responses that
//! Kubernetes 1.34 gave.
//!
//! `record.py` writes the responses into the case files. Each case runs on its own API server, in its own namespace.
//!
//! ```text
//! == name-of-the-case
//! VERB resource[/rest/of/the/path][?query] [see=/json/pointer,...] [YAML body, continued on indented lines]
//! > status code, and the reason of an error
//! > each compared part of the object, or each cause of an error; then each warning
//! ~ Why only the status code is compared.
//! ! Why hactl responds differently, as docs/reference/differences.md says. Nothing is compared.
//! ```
//!
//! The `resources.yaml` beside a case file defines the resources. The body of a POST, PUT or APPLY is merged into the
//! resource's object, unless it is a string, which is sent as it is. In a body, `REPEAT(3,ab)` stands for `ababab`.

use std::path::Path;
use std::sync::Arc;

use base64::Engine;
use control::backend::{BackendError, FakeWebhookClient};
use control::{Services, Settings};
use serde_json::{Map, Value, json};

use super::{TestApiResponse, TestApiServer};

const CASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/api/recorded");
/// Part of a warning that only hactl gives, as docs/reference/differences.md says.
const MISSING_CLASS: &str = "the Ingress is not served: IngressClass other does not exist";

/// One request of a case file, with the response that Kubernetes gave.
#[derive(Default)]
struct RecordedExchange {
    request: String,
    response: Vec<String>,
    /// The number of leading response lines that are compared. If `None`, all are.
    compared_lines: Option<usize>,
}

fn read(file: &str) -> String {
    std::fs::read_to_string(format!("{CASES}/{file}")).expect("a case file")
}

fn parse_exchanges(text: &str) -> Vec<RecordedExchange> {
    let mut exchanges: Vec<RecordedExchange> = Vec::new();
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if line.starts_with(char::is_uppercase) {
            exchanges.push(RecordedExchange::default());
        }
        let exchange = exchanges.last_mut().expect("a request comes first");
        match line.split_at(1) {
            (">", rest) => exchange.response.push(rest.trim().to_owned()),
            ("~", _) => exchange.compared_lines = Some(1),
            ("!", _) => exchange.compared_lines = Some(0),
            _ => exchange.request.push_str(line),
        }
    }
    exchanges
}

/// Replaces the variables and each `REPEAT`.
fn expand(text: &str, case: &str) -> String {
    let text = text
        .replace("$NAME", case)
        .replace("$WEBHOOK", "https://127.0.0.1:18443")
        .replace("$CA", "")
        .replace("$MUTATING_POLICY_VERSION", "admissionregistration.k8s.io/v1");
    let mut pieces = text.split("REPEAT(");
    let mut expanded = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (count, rest) = piece.split_once(',').expect("a count");
        let (repeated, rest) = rest.split_once(')').expect("a closing parenthesis");
        expanded.push_str(&repeated.repeat(count.parse().expect("a number")));
        expanded.push_str(rest);
    }
    expanded
}

/// Follows a JSON pointer in which `*` stands for every item of a list, and sorts the keys of the result.
fn select(value: &Value, pointer: &str) -> Value {
    let mut selected = match pointer.split_once("/*") {
        Some((list, rest)) => match value.pointer(list).and_then(Value::as_array) {
            Some(items) => items.iter().map(|item| select(item, rest)).collect(),
            None => Value::Null,
        },
        None => value.pointer(pointer).cloned().unwrap_or_default(),
    };
    selected.sort_all_objects();
    selected
}

/// Merges objects recursively. A null removes a key, except below a key that `target` does not have.
fn merge(target: &mut Value, patch: Map<String, Value>) {
    let target = target.as_object_mut().expect("an object");
    for (key, value) in patch {
        match (target.get_mut(&key), value) {
            (_, Value::Null) => drop(target.remove(&key)),
            (Some(inner @ Value::Object(_)), Value::Object(value)) => merge(inner, value),
            (_, value) => drop(target.insert(key, value)),
        }
    }
}

fn members(value: &Value) -> Map<String, Value> {
    value.as_object().cloned().unwrap_or_default()
}

/// An admission and conversion webhook that follows the script in the reviewed object's `spec.<last part of the URL>`.
///
/// `hang`, `http` and `raw` make the call fail. `patch` is returned as a JSON patch, `change` is merged into converted
/// objects, and `echo` returns parts of the request as warnings. Other keys are merged into the response.
fn scripted_webhook(url: &str, review: &Value) -> Result<Value, BackendError> {
    let request = &review["request"];
    let subjects = [&request["object"], &request["oldObject"], &request["objects"][0]];
    let subject = subjects.into_iter().find(|object| !object.is_null()).expect("an object");
    let mut script = members(&subject["spec"][url.rsplit('/').next().unwrap_or_default()]);
    if script.contains_key("hang") {
        return Err(BackendError::Timeout);
    }
    if let Some(Value::String(body)) = script.remove("raw") {
        return match script.get("http").and_then(Value::as_u64) {
            Some(code) => Err(BackendError::Status { code: code.try_into().expect("a status code"), body }),
            None => Ok(body.into()),
        };
    }
    let mut response = json!({"uid": request["uid"], "allowed": true});
    if let Some(mut objects) = request["objects"].as_array().cloned() {
        let changes = members(&script.remove("change").unwrap_or_default());
        for object in &mut objects {
            object["apiVersion"] = request["desiredAPIVersion"].clone();
            merge(object, changes.clone());
        }
        response["result"] = json!({"status": "Success"});
        response["convertedObjects"] = objects.into();
    }
    if let Some(Value::Array(pointers)) = script.remove("echo") {
        let pointers = pointers.iter().filter_map(Value::as_str);
        response["warnings"] = pointers.map(|pointer| format!("{pointer} {}", select(request, pointer))).collect();
    }
    if let Some(patch) = script.remove("patch") {
        response["patchType"] = "JSONPatch".into();
        response["patch"] = base64::engine::general_purpose::STANDARD.encode(patch.to_string()).into();
    }
    merge(&mut response, script);
    Ok(json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response}))
}

/// Removes the parts of a message that depend on Go or on the version of Kubernetes: the printed invalid value, and
/// the text of the CEL compiler.
fn abridge(message: &str) -> String {
    const VALUE: &str = "Invalid value: ";
    const COMPILER: &str = "compilation failed";
    let mut message = message.to_owned();
    if let Some((head, tail)) = message.split_once(VALUE) {
        // A number or a keyword does not end by itself, so each possible end is tried.
        let mut ends = tail.match_indices(": ").map(|(end, _)| end).chain([tail.len()]);
        if let Some(end) = ends.find(|end| serde_json::from_str::<Value>(&tail[..*end]).is_ok()) {
            message = format!("{head}{VALUE}{}", tail.get(end + 2..).unwrap_or_default());
        }
    }
    let line = message.lines().next().unwrap_or_default();
    line.split_inclusive(COMPILER).next().unwrap_or_default().trim_end().to_owned()
}

/// Returns the lines that stand for a response in a case file.
fn describe(response: &TestApiResponse, pointers: &[&str]) -> Vec<String> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let code = response.status.as_u16();
    let body = &response.body;
    let mut lines = Vec::new();
    if response.status.is_success() {
        lines.push(code.to_string());
        let parts = pointers.iter().map(|pointer| (pointer, select(body, pointer)));
        lines.extend(parts.filter(|(_, part)| !part.is_null()).map(|(pointer, part)| format!("{pointer} {part}")));
    } else {
        lines.push(format!("{code} {}", text(&body["reason"])).trim_end().to_owned());
        let causes = body["details"]["causes"].as_array().into_iter().flatten();
        let causes = causes.filter(|cause| !text(&cause["field"]).is_empty());
        lines.extend(causes.map(|cause| format!("{}: {}", text(&cause["field"]), abridge(&text(&cause["message"])))));
        lines[1..].sort();
        if lines.len() == 1 {
            lines.push(abridge(&text(&body["message"])));
        }
    }
    let first_warning = lines.len();
    let warnings = response.headers.get_all("warning").iter();
    lines.extend(warnings.map(|warning| format!("warning {}", String::from_utf8_lossy(warning.as_bytes()))));
    lines[first_warning..].sort();
    lines.retain(|line| !line.contains(MISSING_CLASS));
    lines
}

/// Sends one request of a case file and describes the response.
async fn send(api: &TestApiServer, resources: &Value, request: &str) -> Vec<String> {
    let (verb, rest) = request.split_once(' ').expect("a verb and a resource");
    let (target, mut rest) = rest.split_once(' ').unwrap_or((rest, ""));
    let (name, path) = target.split_at(target.find(['/', '?']).unwrap_or(target.len()));
    let resource = &resources[name];
    let mut pointers: Vec<&str> = resource["see"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    if let Some(listed) = rest.strip_prefix("see=") {
        let (listed, body) = listed.split_once(' ').unwrap_or((listed, ""));
        pointers = listed.split(',').filter(|pointer| !pointer.is_empty()).collect();
        rest = body;
    }
    let mut body: Value = if rest.is_empty() { Value::Null } else { serde_yaml::from_str(rest).expect("a YAML body") };
    if matches!(verb, "POST" | "PUT" | "APPLY") && !body.is_string() {
        let mut object = resource["object"].clone();
        let mut changes = members(&body);
        for (part, pointer) in members(&resource["parts"]) {
            if let Some(change) = changes.remove(&part) {
                merge(
                    pointer.as_str().and_then(|pointer| object.pointer_mut(pointer)).expect("a part"),
                    members(&change),
                );
            }
        }
        merge(&mut object, changes);
        body = object;
    }
    let (method, header) = match verb {
        "MERGE" => ("PATCH", ("content-type", "application/merge-patch+json")),
        "STRATEGIC" => ("PATCH", ("content-type", "application/strategic-merge-patch+json")),
        "JSONPATCH" => ("PATCH", ("content-type", "application/json-patch+json")),
        "APPLY" => ("PATCH", ("content-type", "application/apply-patch+yaml")),
        "YAML" => ("POST", ("content-type", "application/yaml")),
        "TABLE" => ("GET", ("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")),
        "METADATA" => ("GET", ("accept", "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io")),
        method => (method, ("content-type", "application/json")),
    };
    let path = format!("{}{path}", resource["path"].as_str().expect("a resource of resources.yaml"));
    let body = match body {
        Value::Null => Vec::new(),
        Value::String(text) => text.into_bytes(),
        json => json.to_string().into_bytes(),
    };
    describe(&api.send(method, &path, &[header], body).await, &pointers)
}

/// Replays all cases of a file, and reports every response that differs.
async fn replay(file: &str) {
    replay_with(file, &Settings::default()).await;
}

/// Like [`replay`], in a cluster with these settings.
async fn replay_with(file: &str, settings: &Settings) {
    let mut differences = Vec::new();
    let resources = read(&Path::new(file).with_file_name("resources.yaml").to_string_lossy());
    let resources = serde_yaml::from_str::<Value>(&resources).expect("YAML").to_string();
    for case in read(file).split("\n== ").skip(1) {
        let (name, text) = case.split_once('\n').expect("a name and requests");
        let resources: Value = serde_json::from_str(&expand(&resources, name)).expect("JSON");
        let webhooks = FakeWebhookClient::new(|url, review| Some(scripted_webhook(url, review)));
        let services = Services { webhook_client: Some(Arc::new(webhooks)), ..Services::default() };
        let limits = apiserver::ApiServerLimits::default();
        let api = TestApiServer::with_services(
            replica::memory::start(),
            limits,
            Arc::new(()),
            Arc::new(services),
            Arc::new(settings.clone()),
        );
        assert!(api.post("/api/v1/namespaces", json!({"metadata": {"name": name}})).await.status.is_success());
        api.post(&format!("/api/v1/namespaces/{name}/serviceaccounts"), json!({"metadata": {"name": "default"}})).await;
        for RecordedExchange { request, response: mut expected, compared_lines } in parse_exchanges(text) {
            let mut actual = send(&api, &resources, &expand(&request, name)).await;
            // Kubernetes validates some fields twice.
            expected.dedup();
            actual.dedup();
            let count = compared_lines.unwrap_or(usize::MAX);
            if actual.iter().take(count).ne(expected.iter().take(count)) {
                differences.push(format!("{name}: {request}\n- {}\n+ {}", expected.join("\n- "), actual.join("\n+ ")));
            }
        }
    }
    assert!(differences.is_empty(), "Kubernetes (-) and hactl (+) differ:\n\n{}\n", differences.join("\n\n"));
}

#[tokio::test]
async fn custom_resource_definitions_match_kubernetes() {
    replay("definitions.txt").await;
}

#[tokio::test]
async fn custom_objects_match_kubernetes() {
    replay("objects.txt").await;
}

#[tokio::test]
async fn validation_rules_match_kubernetes() {
    replay("rules.txt").await;
}

#[tokio::test]
async fn admission_webhooks_match_kubernetes() {
    replay("webhooks.txt").await;
}

#[tokio::test]
async fn admission_policies_match_kubernetes() {
    replay("policies.txt").await;
}

#[tokio::test]
async fn the_protocol_matches_kubernetes() {
    replay("builtin/protocol.txt").await;
}

#[tokio::test]
async fn pods_match_kubernetes() {
    replay("builtin/pods.txt").await;
}

#[tokio::test]
async fn workloads_match_kubernetes() {
    replay("builtin/workloads.txt").await;
}

#[tokio::test]
async fn other_builtin_kinds_match_kubernetes() {
    replay("builtin/kinds.txt").await;
}

#[tokio::test]
async fn ip_families_match_kubernetes_with_ipv4_only() {
    replay("builtin/single-stack.txt").await;
}

#[tokio::test]
async fn ip_families_match_kubernetes_with_dual_stack() {
    let service_cidr = "10.96.0.0/16,fd00:10:96::/112".parse().expect("ranges");
    replay_with("builtin/dual-stack.txt", &Settings { service_cidr, ..Settings::default() }).await;
}
