//! The custom and the external metrics API, with what the proxies count (`control::traffic`).
//!
//! ```text
//!   /apis/custom.metrics.k8s.io/v1beta2/namespaces/NAMESPACE/{pods,services}/{NAME,*}/METRIC
//!   /apis/external.metrics.k8s.io/v1beta1/namespaces/NAMESPACE/METRIC?labelSelector=service=NAME
//! ```

use std::collections::BTreeMap;

use axum::response::Response;
use control::traffic::{self, Flow, METRICS};
use http::{HeaderMap, StatusCode};
use objects::quantity::Quantity;
use objects::selector::LabelSelector;
use serde_json::{Value, json};

use crate::negotiate::Encoding;
use crate::query::Query;
use crate::respond::Answer;
use crate::route::Resource;
use crate::server::Server;
use crate::status::{Failure, Result};

#[derive(PartialEq, Eq)]
pub struct Group {
    pub name: &'static str,
    pub version: &'static str,
    kind: &'static str,
}

const CUSTOM: Group = Group { name: "custom.metrics.k8s.io", version: "v1beta2", kind: "MetricValueList" };
const EXTERNAL: Group = Group { name: "external.metrics.k8s.io", version: "v1beta1", kind: "ExternalMetricValueList" };
pub const GROUPS: [Group; 2] = [CUSTOM, EXTERNAL];
const DESCRIBED: [&str; 2] = ["pods", "services"];

impl Group {
    fn api_version(&self) -> String {
        format!("{}/{}", self.name, self.version)
    }

    pub fn resource_list(&self) -> Value {
        let names: Vec<String> = match *self == CUSTOM {
            true => DESCRIBED.iter().flat_map(|of| METRICS.map(|metric| format!("{of}/{metric}"))).collect(),
            false => METRICS.map(Into::into).into(),
        };
        let row =
            |name| json!({"name": name, "singularName": "", "namespaced": true, "kind": self.kind, "verbs": ["get"]});
        let resources = Vec::from_iter(names.iter().map(row));
        json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": self.api_version(), "resources": resources})
    }

    pub fn aggregated(&self) -> Value {
        let kind = json!({"group": self.name, "version": self.version, "kind": self.kind});
        let below = METRICS.map(|metric| json!({"subresource": metric, "responseKind": kind, "verbs": ["get"]}));
        let none = json!({"group": "", "version": "", "kind": ""});
        let row = |name, kind: &Value, verbs: &[&str], below: &[Value]| {
            json!({
                "resource": name, "responseKind": kind, "scope": "Namespaced", "singularResource": "", "verbs": verbs,
                "subresources": below,
            })
        };
        let resources = match *self == CUSTOM {
            true => json!(DESCRIBED.map(|of| row(of, &none, &[], &below))),
            false => json!(METRICS.map(|metric| row(metric, &kind, &["get"], &[]))),
        };
        let version = json!({"version": self.version, "resources": resources, "freshness": "Current"});
        json!({"metadata": {"name": self.name}, "versions": [version]})
    }

    pub async fn answer(
        &self,
        server: &Server,
        asked: &Resource,
        query: &Query,
        headers: &HeaderMap,
    ) -> Result<Response> {
        let selector = |name| LabelSelector::parse(query.get(name)).map_err(Failure::bad_request);
        let (of, name, metric, objects, services) = match *self == CUSTOM {
            true => (
                &*asked.resource,
                &*asked.name,
                &*asked.subresource,
                selector("labelSelector")?,
                selector("metricLabelSelector")?,
            ),
            false => ("services", "*", &*asked.resource, LabelSelector::everything(), selector("labelSelector")?),
        };
        if asked.version != self.version
            || asked.namespace.is_empty()
            || !DESCRIBED.contains(&of)
            || !METRICS.contains(&metric)
        {
            return Err(Failure::no_such_path());
        }
        if !matches!(asked.verb, "get" | "list") {
            return Err(Failure::method_not_allowed());
        }
        server.check_serving()?;
        let flows = server.config.usages.traffic(&asked.namespace).await;
        let mut by_name: BTreeMap<&str, Vec<&Flow>> = BTreeMap::new();
        for flow in flows.iter().flatten().filter(|flow| traffic::selects(&services, &flow.service)) {
            by_name.entry(if of == "pods" { &flow.pod } else { &flow.service }).or_default().push(flow);
        }
        let (root, now) = (server.config.replica.root(), server.context().time());
        let mut found = control::emit::selected(&root, ("", of), &asked.namespace, &objects);
        found.retain(|(key, _)| {
            flows.is_some()
                && (name == "*" || name == key.name)
                && (of == "pods" || traffic::selects(&services, &key.name))
        });
        if name != "*" && found.is_empty() {
            return Err(Failure::unknown_object(self.name, of, name));
        }
        let items = found.iter().map(|(key, _)| {
            let milli = traffic::measure(metric, by_name.remove(key.name.as_str()).unwrap_or_default());
            let value = Quantity::from_milli(milli.unwrap_or(0).into()).to_string();
            let kind = if of == "pods" { "Pod" } else { "Service" };
            let object = json!({"apiVersion": "v1", "kind": kind, "namespace": key.namespace, "name": key.name});
            match *self == CUSTOM {
                true => json!({"describedObject": object, "metric": {"name": metric}, "timestamp": now, "value": value}),
                false => json!({"metricName": metric, "metricLabels": {"service": key.name}, "timestamp": now, "value": value}),
            }
        });
        let list = json!({"kind": self.kind, "apiVersion": self.api_version(), "metadata": {}, "items": Vec::from_iter(items)});
        Answer { headers, encoding: Encoding::Json }.json(StatusCode::OK, list.to_string().into_bytes())
    }
}
