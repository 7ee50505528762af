//! `hactl describe`: prints one object's state, its problems, its owners, its dependents and its Events.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use serde_json::{Map, Value, json};

use super::get::{ACCEPT_TABLE, render};
use super::why::Explanation;
use crate::cli::output;
use crate::cli::workload::client::{ConfigFlags, json as request_json, label_selector, percent_encode, read, request};
use crate::cli::workload::discovery::{DiscoveredApiResources, DiscoveredResource};

/// The resources that are searched for dependents. Each comes after the resources that may own it.
const DEPENDENT_RESOURCES: [&str; 4] = ["replicasets.apps", "jobs.batch", "pods", "endpointslices.discovery.k8s.io"];

/// Show the details of an object
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Show a deployment with its pods and Events
  hactl describe deployment web")]
pub struct DescribeArgs {
    /// Objects to show: `deployment/web`, `pod web-1`
    #[arg(required = true, value_name = "RESOURCE NAME")]
    what: Vec<String>,
    #[command(flatten)]
    scope: ConfigFlags,
}

/// Builds the output of `hactl describe` for objects in one namespace.
struct ObjectDescriber<'a> {
    client: &'a kube::Client,
    catalog: &'a DiscoveredApiResources,
    namespace: &'a str,
}

impl DescribeArgs {
    /// Prints the description of each named object.
    pub async fn run(self) -> Result<()> {
        let client = self.scope.client().await?;
        let catalog = DiscoveredApiResources::load(&client).await?;
        let describer =
            ObjectDescriber { client: &client, catalog: &catalog, namespace: self.scope.namespace(&client) };
        let mut pages = Vec::new();
        for (resource, name) in catalog.resolve_objects(&self.what)? {
            let page = describer.page(resource, name).await;
            pages.push(page.with_context(|| format!("cannot describe {}", resource.display_name(name)))?);
        }
        print!("{}", pages.join("\n\n"));
        Ok(())
    }
}

impl ObjectDescriber<'_> {
    async fn page(&self, resource: &DiscoveredResource, name: &str) -> Result<String> {
        let path = resource.object_path(self.namespace, name);
        let object = read(self.client, &path).await?;
        let row = self.table(&path).await?;
        let mut page = format!("{}\n", resource.display_name(name));
        let mut fields = Vec::new();
        for (title, text) in [("Namespace", resource.namespaced.then(|| self.namespace.to_owned()))]
            .into_iter()
            .chain(cells(&row))
            .chain([("IPs", dual_stack_addresses(&object)), ("Deleted", deletion(&object))])
            .chain([("Labels", labels(&object["metadata"]["labels"])), ("Owned by", self.owners(&object).await?)])
        {
            if let Some(text) = text.filter(|text| !text.is_empty()) {
                fields.push(vec![format!("{title}:"), text]);
            }
        }
        page.push_str(&output::compact_table(&fields));
        let dependents = self.dependents(resource, &object).await?;
        let explanation = Explanation::fetch(self.client, resource, self.namespace, name).await?;
        let problems = explanation.filter(|one| !one.problems.is_empty()).map_or_else(String::new, |one| one.render());
        for (title, text) in [
            ("Problems", problems),
            ("Conditions", conditions(&object)),
            ("Below it", dependents),
            ("Events", self.events(&object).await?),
        ] {
            if !text.is_empty() {
                page.push_str(&format!("\n{title}:\n"));
                text.lines().for_each(|line| page.push_str(&format!("  {line}\n")));
            }
        }
        Ok(page)
    }

    async fn table(&self, path: &str) -> Result<Value> {
        request_json(self.client, request("GET", path, ACCEPT_TABLE, None)?).await
    }

    /// Returns the chain of an object's owners, starting with its direct controller.
    async fn owners(&self, object: &Value) -> Result<Option<String>> {
        let mut names = Vec::new();
        let mut owned = object.clone();
        // Limit the depth, so that an ownership cycle ends. No real chain is that long.
        for _ in 0..DEPENDENT_RESOURCES.len() {
            let references = owned["metadata"]["ownerReferences"].as_array().map_or(&[][..], Vec::as_slice);
            let Some(owner) = references.iter().find(|owner| owner["controller"] == true).or(references.first()) else {
                break;
            };
            let Ok(resource) = self.catalog.for_manifest(owner) else { break };
            let name = owner["name"].as_str().unwrap_or_default().to_owned();
            names.push(resource.display_name(&name));
            // It may be gone already.
            let Ok(next) = read(self.client, &resource.object_path(self.namespace, &name)).await else { break };
            owned = next;
        }
        Ok((!names.is_empty()).then(|| names.join(", of ")))
    }

    /// Returns tables of an object's direct and indirect dependents, or of the pods on a node.
    async fn dependents(&self, resource: &DiscoveredResource, object: &Value) -> Result<String> {
        if resource.plural == "nodes" {
            let name = object["metadata"]["name"].as_str().unwrap_or_default();
            let selector = percent_encode(&format!("spec.nodeName={name}"));
            let table = self.table(&format!("/api/v1/pods?fieldSelector={selector}")).await?;
            return Ok(render(&table, false, true, None));
        }
        let labels = object["spec"]["selector"]["matchLabels"].as_object();
        let selector = labels
            .map_or_else(String::new, |labels| format!("?labelSelector={}", percent_encode(&label_selector(labels))));
        let mut uids: BTreeSet<String> = object["metadata"]["uid"].as_str().map(str::to_owned).into_iter().collect();
        let mut text = Vec::new();
        for kind in DEPENDENT_RESOURCES {
            let Ok(resource) = self.catalog.find(kind) else { continue };
            let mut table =
                self.table(&format!("{}{selector}", resource.collection_path(Some(self.namespace)))).await?;
            let rows = table["rows"].as_array_mut().map(std::mem::take).unwrap_or_default();
            let rows: Vec<Value> = rows.into_iter().filter(|row| is_owned(row, &uids)).collect();
            uids.extend(rows.iter().filter_map(|row| row["object"]["metadata"]["uid"].as_str()).map(str::to_owned));
            table["rows"] = rows.into();
            text.push(render(&table, false, false, Some(&resource.display_name(""))));
        }
        text.retain(|table| !table.is_empty());
        Ok(text.join("\n"))
    }

    async fn events(&self, object: &Value) -> Result<String> {
        let Some(uid) = object["metadata"]["uid"].as_str() else { return Ok(String::new()) };
        let events = self.catalog.find("events")?;
        let selector = percent_encode(&format!("involvedObject.uid={uid}"));
        let collection = events.collection_path(object["metadata"]["namespace"].as_str());
        let mut table = self.table(&format!("{collection}?includeObject=Object&fieldSelector={selector}")).await?;
        if let Some(rows) = table["rows"].as_array_mut() {
            rows.sort_by_key(|row| last_seen(&row["object"]));
        }
        Ok(render(&table, false, false, None))
    }
}

fn is_owned(row: &Value, uids: &BTreeSet<String>) -> bool {
    let owners = row["object"]["metadata"]["ownerReferences"].as_array().map_or(&[][..], Vec::as_slice);
    owners.iter().any(|owner| owner["uid"].as_str().is_some_and(|uid| uids.contains(uid)))
}

/// Returns the column names and values of a single-row Table, without the name column.
fn cells(table: &Value) -> Vec<(&str, Option<String>)> {
    let columns = table["columnDefinitions"].as_array().map_or(&[][..], Vec::as_slice);
    let cells = columns.iter().enumerate().skip(1).map(|(at, column)| {
        let text = match &table["rows"][0]["cells"][at] {
            Value::Null => None,
            Value::String(text) => Some(text.clone()),
            other => Some(other.to_string()),
        };
        (column["name"].as_str().unwrap_or_default(), text.filter(|text| text != "<none>"))
    });
    cells.collect()
}

/// Returns the addresses of a pod, Service or Node that has more than the one in its Table.
fn dual_stack_addresses(object: &Value) -> Option<String> {
    let list = |pointer: &str| object.pointer(pointer).and_then(Value::as_array).into_iter().flatten();
    let of_pod = list("/status/podIPs").map(|entry| &entry["ip"]);
    let internal = list("/status/addresses").filter(|entry| entry["type"] == "InternalIP");
    let all = list("/spec/clusterIPs").chain(of_pod).chain(internal.map(|entry| &entry["address"]));
    let addresses: Vec<&str> = all.filter_map(Value::as_str).collect();
    (addresses.len() > 1).then(|| addresses.join(","))
}

fn labels(labels: &Value) -> Option<String> {
    let none = Map::new();
    Some(label_selector(labels.as_object().unwrap_or(&none)))
}

fn conditions(object: &Value) -> String {
    let conditions = object["status"]["conditions"].as_array().map_or(&[][..], Vec::as_slice);
    let cell = |condition: &Value, field: &str| condition[field].as_str().unwrap_or_default().to_owned();
    let row = |condition: &Value| {
        let cells = ["type", "status", "reason", "message"].map(|field| cell(condition, field));
        json!({"cells": cells})
    };
    let columns = ["Type", "Status", "Reason", "Message"].map(|name| json!({"name": name}));
    let rows: Vec<Value> = conditions.iter().map(row).collect();
    render(&json!({"columnDefinitions": columns, "rows": rows}), false, false, None)
}

/// Returns the time and the finalizers of an object that is being deleted.
fn deletion(object: &Value) -> Option<String> {
    let since = object["metadata"]["deletionTimestamp"].as_str()?;
    let holders = object["metadata"]["finalizers"].as_array().map_or(&[][..], Vec::as_slice);
    let holders: Vec<&str> = holders.iter().filter_map(Value::as_str).collect();
    Some(if holders.is_empty() { since.to_owned() } else { format!("{since}; held by {}", holders.join(", ")) })
}

/// Returns the time of an Event's last occurrence, from the first of its timestamp fields that is set.
fn last_seen(event: &Value) -> Option<jiff::Timestamp> {
    let fields = ["/series/lastObservedTime", "/lastTimestamp", "/eventTime", "/metadata/creationTimestamp"];
    fields.iter().find_map(|field| event.pointer(field)?.as_str()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deletion_names_its_finalizers() {
        let held = json!({"metadata": {"deletionTimestamp": "t", "finalizers": ["a", "b"]}});
        assert_eq!(deletion(&held).as_deref(), Some("t; held by a, b"));
        assert_eq!(deletion(&json!({"metadata": {"finalizers": ["a"]}})), None);
    }

    #[test]
    fn addresses_are_listed_if_there_are_two() {
        let addresses = ["10.0.0.2", "fd00::2"];
        let of_pod = addresses.map(|ip| json!({"ip": ip}));
        let of_node = addresses.map(|ip| json!({"type": "InternalIP", "address": ip}));
        for object in [
            json!({"spec": {"clusterIPs": addresses}}),
            json!({"status": {"podIPs": of_pod}}),
            json!({"status": {"addresses": of_node}}),
        ] {
            assert_eq!(dual_stack_addresses(&object).as_deref(), Some("10.0.0.2,fd00::2"));
        }
        assert_eq!(dual_stack_addresses(&json!({"spec": {"clusterIPs": ["10.0.0.2"]}})), None);
    }

    #[test]
    fn the_time_of_an_event() {
        let at = |event: Value| last_seen(&event).map(|time| time.to_string());
        let event = json!({"lastTimestamp": null, "eventTime": "2026-01-01T00:00:00.5Z", "metadata": {}});
        assert_eq!(at(event), Some("2026-01-01T00:00:00.5Z".to_owned()));
        assert_eq!(at(json!({})), None);
    }

    #[test]
    fn cells_become_lines() {
        let table = json!({
            "columnDefinitions": [{"name": "Name"}, {"name": "Ready"}, {"name": "IP"}, {"name": "Restarts"}],
            "rows": [{"cells": ["p", "1/1", "<none>", 3]}],
        });
        assert_eq!(
            cells(&table),
            [("Ready", Some("1/1".to_owned())), ("IP", None), ("Restarts", Some("3".to_owned()))]
        );
    }
}
