//! `hactl get`: requests a Table from the server and prints it.

use anyhow::{Result, bail};
use serde_json::Value;

use crate::cli::output::{self, StreamingTable, note, print_error};
use crate::cli::workload::client::{ConfigFlags, is_code, percent_encode, request, try_request, user_error};
use crate::cli::workload::discovery::{DiscoveredApiResources, DiscoveredResource};
use crate::cli::workload::retry::with_retries;

/// `Accept` header that requests a Table, with plain JSON as the fallback.
pub const ACCEPT_TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

/// Show objects as tables
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # List the pods of all namespaces, with their nodes
  hactl get pods -A -o wide

  # Print a deployment as YAML
  hactl get deployment web -o yaml

  # Watch the pods with a label
  hactl get pods -l app=web --watch")]
pub struct GetArgs {
    /// Objects to show: `pods`, `deploy web`, `pods/web-1`, `nodes,pods`, `all`
    #[arg(required = true, value_name = "RESOURCE [NAME]")]
    what: Vec<String>,
    /// List across all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Only objects with these labels
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    selector: Option<String>,
    /// `wide` shows more columns; `json`, `yaml` and `name` print objects instead
    #[arg(short, long, value_parser = ["wide", "json", "yaml", "name"])]
    output: Option<String>,
    /// Keep watching for changes
    #[arg(short, long)]
    watch: bool,
    #[command(flatten)]
    scope: ConfigFlags,
}

impl GetArgs {
    /// Prints the requested objects, and with `--watch` also their changes.
    pub async fn run(self) -> Result<()> {
        let client = self.scope.client().await?;
        let catalog = DiscoveredApiResources::load(&client).await?;
        let targets = targets(&catalog, &self.what)?;
        if self.watch && targets.len() != 1 {
            bail!("--watch follows one resource; name one");
        }
        let objects = self.output.as_deref().filter(|format| *format != "wide");
        let mut documents = Vec::new();
        let mut failed = Vec::new();
        let mut tables: Vec<(&DiscoveredResource, Value)> = Vec::new();
        for (resource, name) in &targets {
            let path = self.path(&client, resource, name.as_deref());
            let accept = if objects.is_some() { "application/json" } else { ACCEPT_TABLE };
            let response = match try_request(&client, request("GET", &path, accept, None)?).await {
                Ok(Ok(response)) => response,
                Err(error) => {
                    failed.push(error);
                    continue;
                }
                // As in kubectl, a failure for one of several objects does not stop the others.
                Ok(Err(error)) => {
                    failed.push(self.explain_failure(&client, error, resource, name.is_some()).await?);
                    continue;
                }
            };
            if self.watch {
                return self.follow(&client, resource, &path, accept, &response).await;
            }
            match tables.last_mut() {
                _ if objects.is_some() => documents.push(response),
                Some((last, table)) if std::ptr::eq(*last, *resource) => append(table, response),
                _ => tables.push((resource, response)),
            }
        }
        match objects {
            Some(format) if !documents.is_empty() => print_objects(format, documents, targets.len() > 1)?,
            None if !self.print_tables(&tables, &targets) && failed.is_empty() => {
                self.print_none_found(&client, &targets).await?;
            }
            _ => {}
        }
        let Some(last) = failed.pop() else { return Ok(()) };
        for error in failed {
            print_error(&error);
        }
        Err(last)
    }

    /// Converts the error for an object or a resource into a user-facing one, with a hint if the namespace does not
    /// exist.
    async fn explain_failure(
        &self,
        client: &kube::Client,
        error: kube::Error,
        resource: &DiscoveredResource,
        named: bool,
    ) -> Result<anyhow::Error> {
        let hint = match is_code(&error, 404) && resource.namespaced && named {
            true => self.missing_namespace(client).await?,
            false => None,
        };
        let error = user_error(error);
        Ok(match hint {
            Some(hint) => anyhow::anyhow!("{}; {hint}", base::error::chain(error.as_ref())),
            None => error,
        })
    }

    /// Prints the non-empty tables, and returns `false` if there are none. With several kinds, each name is prefixed
    /// with its kind.
    fn print_tables(
        &self,
        tables: &[(&DiscoveredResource, Value)],
        targets: &[(&DiscoveredResource, Option<String>)],
    ) -> bool {
        let kinds = targets.windows(2).any(|two| !std::ptr::eq(two[0].0, two[1].0));
        let filled = |table: &Value| table["rows"].as_array().is_some_and(|rows| !rows.is_empty());
        let texts = tables.iter().filter(|(_, table)| filled(table)).map(|(resource, table)| {
            let prefix = kinds.then(|| resource.display_name(""));
            output::table(&self.rows(table, resource, prefix.as_deref(), true))
        });
        let texts: Vec<String> = texts.collect();
        print!("{}", texts.join("\n"));
        !texts.is_empty()
    }

    async fn print_none_found(
        &self,
        client: &kube::Client,
        targets: &[(&DiscoveredResource, Option<String>)],
    ) -> Result<()> {
        let scoped = !self.all_namespaces && targets.iter().all(|(resource, _)| resource.namespaced);
        if !scoped {
            note("No resources found.");
            return Ok(());
        }
        note(format!("No resources found in {} namespace.", self.scope.namespace(client)));
        if let Some(hint) = self.missing_namespace(client).await? {
            note(hint);
        }
        Ok(())
    }

    /// Returns a hint if the requested namespace does not exist.
    async fn missing_namespace(&self, client: &kube::Client) -> Result<Option<String>> {
        let namespace = self.scope.namespace(client);
        let path = format!("/api/v1/namespaces/{namespace}");
        let response = try_request(client, request("GET", &path, "application/json", None)?).await?;
        let missing = matches!(&response, Err(error) if is_code(error, 404));
        Ok(missing.then(|| format!("there is no namespace {namespace}; `hactl get namespaces` lists them")))
    }

    fn path(&self, client: &kube::Client, resource: &DiscoveredResource, name: Option<&str>) -> String {
        let namespace = self.scope.namespace(client);
        match name {
            Some(name) => resource.object_path(namespace, name),
            None => {
                let mut path = resource.collection_path((!self.all_namespaces).then_some(namespace));
                if let Some(selector) = &self.selector {
                    path.push_str(&format!("?labelSelector={}", percent_encode(selector)));
                }
                path
            }
        }
    }

    fn rows(&self, table: &Value, resource: &DiscoveredResource, prefix: Option<&str>, header: bool) -> TableRows {
        let wide = self.output.as_deref() == Some("wide");
        table_rows(table, wide, self.all_namespaces && resource.namespaced, prefix, header)
    }

    /// Prints the first response of `--watch`, or the object of an event. As in kubectl, JSON and YAML output is a
    /// stream of single objects.
    fn print_watched(&self, response: &Value, resource: &DiscoveredResource, table: &mut StreamingTable) -> Result<()> {
        let Some(format) = self.output.as_deref().filter(|format| *format != "wide") else {
            print!("{}", table.format(&self.rows(response, resource, None, table.is_empty())));
            return Ok(());
        };
        for object in single_objects(response) {
            if format == "yaml" {
                println!("---");
            }
            print_objects(format, vec![object], false)?;
        }
        Ok(())
    }

    /// Prints the response `first` and the changes after it, until the watch fails.
    async fn follow(
        &self,
        client: &kube::Client,
        resource: &DiscoveredResource,
        path: &str,
        accept: &str,
        first: &Value,
    ) -> Result<()> {
        use futures::{AsyncBufReadExt, TryStreamExt};
        let (path, name) = match path.rsplit_once('/') {
            Some((collection, name)) if collection.ends_with(&resource.plural) => (collection, Some(name)),
            _ => (path, None),
        };
        let mut table = StreamingTable::default();
        self.print_watched(first, resource, &mut table)?;
        let mut revision = first["metadata"]["resourceVersion"].as_str().unwrap_or("0").to_owned();
        loop {
            let joint = if path.contains('?') { '&' } else { '?' };
            let mut path = format!("{path}{joint}watch=true&allowWatchBookmarks=true&resourceVersion={revision}");
            if let Some(name) = name {
                path.push_str(&format!("&fieldSelector=metadata.name%3D{name}"));
            }
            let request = request("GET", &path, accept, None)?;
            let stream =
                with_retries(async || client.request_stream(request.clone()).await).await?.map_err(user_error)?;
            let mut lines = stream.lines();
            while let Some(line) = lines.try_next().await? {
                let event: Value = serde_json::from_str(&line)?;
                let object = &event["object"];
                match event["type"].as_str() {
                    Some("ERROR") => bail!("{}", object["message"].as_str().unwrap_or("the watch ended")),
                    Some("BOOKMARK") => {}
                    _ => self.print_watched(object, resource, &mut table)?,
                }
                if let Some(newer) = object["rows"][0]["object"]["metadata"]["resourceVersion"]
                    .as_str()
                    .or_else(|| object["metadata"]["resourceVersion"].as_str())
                {
                    revision = newer.to_owned();
                }
            }
        }
    }
}

/// Resolves the arguments (`a,b`, `a/name` or `a name name`) to pairs of resource and optional object name.
fn targets<'a>(
    catalog: &'a DiscoveredApiResources,
    what: &[String],
) -> Result<Vec<(&'a DiscoveredResource, Option<String>)>> {
    let mut found = Vec::new();
    if what.iter().any(|word| word.contains('/')) {
        for word in what {
            let Some((resource, name)) = word.split_once('/') else {
                bail!("`{word}`: either all words are RESOURCE/NAME or only the first is a resource");
            };
            found.push((catalog.find(resource)?, Some(name.to_owned())));
        }
        return Ok(found);
    }
    let (first, names) = what.split_first().expect("clap demands one word");
    for word in first.split(',') {
        for resource in catalog.find_with_categories(word)? {
            if names.is_empty() {
                found.push((resource, None));
            }
            found.extend(names.iter().map(|name| (resource, Some(name.clone()))));
        }
    }
    Ok(found)
}

/// Returns the items of a list, each with its `apiVersion` and `kind`, or else the object itself.
fn single_objects(response: &Value) -> Vec<Value> {
    let kind = response["kind"].as_str().and_then(|kind| kind.strip_suffix("List"));
    let Some((kind, items)) = kind.zip(response["items"].as_array()) else { return vec![response.clone()] };
    let with_type = |item: &Value| {
        let mut object = serde_json::Map::new();
        object.insert("apiVersion".to_owned(), response["apiVersion"].clone());
        object.insert("kind".to_owned(), kind.into());
        object.extend(item.as_object().cloned().unwrap_or_default());
        Value::Object(object)
    };
    items.iter().map(with_type).collect()
}

/// Appends the rows of another Table of the same kind.
fn append(table: &mut Value, mut more: Value) {
    if let (Some(rows), Some(more)) = (table["rows"].as_array_mut(), more["rows"].as_array_mut()) {
        rows.append(more);
    }
}

/// Returns the only response, or with `several` one List of all objects. As in kubectl, `managedFields` are omitted.
fn printed_document(mut documents: Vec<Value>, several: bool) -> Value {
    let mut whole = if several {
        let items = Vec::from_iter(documents.iter().flat_map(single_objects));
        serde_json::json!({ "apiVersion": "v1", "kind": "List", "items": items })
    } else {
        documents.remove(0)
    };
    omit_managed_fields(&mut whole);
    if let Some(items) = whole.get_mut("items").and_then(Value::as_array_mut) {
        items.iter_mut().for_each(omit_managed_fields);
    }
    whole
}

fn omit_managed_fields(object: &mut Value) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.retain(|field, _| field != "managedFields");
    }
}

/// Prints objects as `json`, `yaml` or `name`. If `several` is set, JSON and YAML output wraps them in a List.
pub fn print_objects(format: &str, documents: Vec<Value>, several: bool) -> Result<()> {
    if format == "name" {
        for document in &documents {
            let one = std::slice::from_ref(document);
            let items = document["items"].as_array().map_or(one, Vec::as_slice);
            for item in items {
                let kind = item["kind"].as_str().or_else(|| document["kind"].as_str()?.strip_suffix("List"));
                let api_version = item["apiVersion"].as_str().or(document["apiVersion"].as_str());
                let group = api_version.and_then(|version| version.split_once('/'));
                println!(
                    "{}{}/{}",
                    kind.unwrap_or("object").to_lowercase(),
                    group.map(|(group, _)| format!(".{group}")).unwrap_or_default(),
                    item["metadata"]["name"].as_str().unwrap_or("?")
                );
            }
        }
        return Ok(());
    }
    let whole = printed_document(documents, several);
    if format == "yaml" {
        print!("{}", String::from_utf8(apiserver::codec::yaml::from_json(&serde_json::to_vec(&whole)?)?)?);
    } else {
        println!("{}", serde_json::to_string_pretty(&whole)?);
    }
    Ok(())
}

/// Formats a Table as text, with columns padded to their widest cell and three spaces apart.
pub fn render(table: &Value, wide: bool, namespaces: bool, prefix: Option<&str>) -> String {
    output::table(&table_rows(table, wide, namespaces, prefix, true))
}

/// The text of a table's cells, row by row.
type TableRows = Vec<Vec<String>>;

/// Returns the cells of a Table. A Table without rows has no header either.
fn table_rows(table: &Value, wide: bool, namespaces: bool, prefix: Option<&str>, header: bool) -> TableRows {
    let none = Vec::new();
    let columns = table["columnDefinitions"].as_array().unwrap_or(&none);
    let shown: Vec<usize> =
        (0..columns.len()).filter(|at| wide || columns[*at]["priority"].as_i64().unwrap_or(0) == 0).collect();
    let mut lines: Vec<Vec<String>> = Vec::new();
    if header && !columns.is_empty() {
        let names = shown.iter().map(|at| columns[*at]["name"].as_str().unwrap_or("").to_uppercase());
        lines.push(namespaces.then(|| "NAMESPACE".to_owned()).into_iter().chain(names).collect());
    }
    for row in table["rows"].as_array().unwrap_or(&none) {
        let mut line = Vec::new();
        if namespaces {
            line.push(row["object"]["metadata"]["namespace"].as_str().unwrap_or("").to_owned());
        }
        for at in &shown {
            let text = match &row["cells"][*at] {
                Value::String(text) => text.clone(),
                Value::Null => String::new(),
                other => other.to_string(),
            };
            let text = if *at == 0 { format!("{}{text}", prefix.unwrap_or("")) } else { text };
            line.push(text);
        }
        lines.push(line);
    }
    if lines.len() == usize::from(header && !columns.is_empty()) { Vec::new() } else { lines }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watched_list_is_printed_as_single_objects() {
        let pod = serde_json::json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}});
        let list = serde_json::json!({"apiVersion": "v1", "kind": "PodList", "items": [{"metadata": {"name": "a"}}]});
        assert_eq!(single_objects(&list), std::slice::from_ref(&pod));
        assert_eq!(single_objects(&pod), std::slice::from_ref(&pod));
    }

    #[test]
    fn several_lists_are_printed_as_one_without_managed_fields() {
        let stored = serde_json::json!({"metadata": {"name": "a", "managedFields": []}});
        let list = serde_json::json!({"apiVersion": "v1", "kind": "PodList", "items": [stored]});
        let pod = serde_json::json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}});
        assert_eq!(printed_document(vec![list; 2], true)["items"], serde_json::json!([pod, pod]));
        assert_eq!(printed_document(vec![stored], false)["metadata"], pod["metadata"]);
    }

    #[test]
    fn a_table_is_printed_with_the_servers_columns() {
        let table = serde_json::json!({
            "columnDefinitions": [{"name": "Name"}, {"name": "Ready"}, {"name": "IP", "priority": 1}],
            "rows": [
                {"cells": ["web-1", "1/1", "10.244.0.2"], "object": {"metadata": {"namespace": "default"}}},
                {"cells": ["w", 0, null], "object": {"metadata": {"namespace": "default"}}},
            ],
        });
        let cases = [
            (false, false, None, "NAME    READY\nweb-1   1/1\nw       0\n"),
            (true, false, None, "NAME    READY   IP\nweb-1   1/1     10.244.0.2\nw       0\n"),
            (
                false,
                true,
                Some("pod/"),
                "NAMESPACE   NAME        READY\ndefault     pod/web-1   1/1\ndefault     pod/w       0\n",
            ),
        ];
        for (wide, namespaces, prefix, expected) in cases {
            assert_eq!(render(&table, wide, namespaces, prefix), expected);
        }
        assert_eq!(render(&serde_json::json!({"columnDefinitions": [{"name": "Name"}]}), false, false, None), "");
    }
}
