//! `hactl events`: lists Events, oldest first.

use anyhow::{Context, Result, bail};
use futures::{AsyncBufReadExt, TryStreamExt};
use serde_json::Value;

use super::get::{ACCEPT_TABLE, table_rows};
use crate::cli::output::{StreamingTable, note};
use crate::cli::workload::client::{ConfigFlags, json, percent_encode, request, user_error};
use crate::cli::workload::discovery::DiscoveredApiResources;
use crate::cli::workload::retry::with_retries;

/// List Events, oldest first
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # List the warnings of all namespaces
  hactl events -A --types Warning

  # Watch the Events of one pod
  hactl events --for pod/web-0 --watch")]
pub struct EventsArgs {
    /// List across all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Show only the Events of this object: `pod/web-1`
    #[arg(long = "for", value_name = "RESOURCE/NAME")]
    about: Option<String>,
    /// Show only Events of these types
    #[arg(long, value_name = "TYPES", value_delimiter = ',', ignore_case = true, value_parser = ["Normal", "Warning"])]
    types: Vec<String>,
    /// Do not print column headers
    #[arg(long)]
    no_headers: bool,
    /// Keep watching for new Events
    #[arg(short, long)]
    watch: bool,
    #[command(flatten)]
    scope: ConfigFlags,
}

impl EventsArgs {
    /// Prints the matching Events, and with `--watch` also those that follow.
    pub async fn run(self) -> Result<()> {
        let client = self.scope.client().await?;
        let namespace = self.scope.namespace(&client).to_owned();
        let collection = match self.all_namespaces {
            true => "/api/v1/events".to_owned(),
            false => format!("/api/v1/namespaces/{namespace}/events"),
        };
        let fields = match &self.about {
            Some(about) => {
                let words = [about.clone()];
                let catalog = DiscoveredApiResources::load(&client).await?;
                let (resource, name) = catalog.resolve_object(&words)?;
                let selector = format!("involvedObject.kind={},involvedObject.name={name}", resource.kind);
                format!("&fieldSelector={}", percent_encode(&selector))
            }
            None => String::new(),
        };
        let path = format!("{collection}?includeObject=Object{fields}");
        let mut table = json(&client, request("GET", &path, ACCEPT_TABLE, None)?).await?;
        self.filter_and_sort(&mut table);
        let mut printed = StreamingTable::default();
        let text = printed.format(&table_rows(&table, false, self.all_namespaces, None, !self.no_headers));
        match (text.is_empty(), self.all_namespaces) {
            (false, _) => print!("{text}"),
            (true, _) if self.watch => {}
            (true, true) => note("No events found."),
            (true, false) => note(format!("No events found in {namespace} namespace.")),
        }
        if self.watch {
            let revision = table["metadata"]["resourceVersion"].as_str().unwrap_or("0");
            self.follow(&client, &path, revision, printed).await?;
        }
        Ok(())
    }

    /// Filters a Table of Events by `--types` and sorts it, oldest first.
    fn filter_and_sort(&self, table: &mut Value) {
        let Some(rows) = table["rows"].as_array_mut() else { return };
        rows.retain(|row| {
            let kind = row["object"]["type"].as_str().unwrap_or_default();
            self.types.is_empty() || self.types.iter().any(|wanted| wanted.eq_ignore_ascii_case(kind))
        });
        rows.sort_by_key(|row| last_seen(&row["object"]));
    }

    async fn follow(
        &self,
        client: &kube::Client,
        path: &str,
        revision: &str,
        mut printed: StreamingTable,
    ) -> Result<()> {
        let path = format!("{path}&watch=true&resourceVersion={revision}");
        let request = request("GET", &path, ACCEPT_TABLE, None)?;
        let stream = with_retries(async || client.request_stream(request.clone()).await).await?.map_err(user_error)?;
        let mut lines = stream.lines();
        while let Some(line) = lines.try_next().await.context("the watch broke; run the command again")? {
            let mut event: Value = serde_json::from_str(&line)?;
            let table = &mut event["object"];
            match table["kind"].as_str() {
                Some("Table") => self.filter_and_sort(table),
                _ => bail!("{}", table["message"].as_str().unwrap_or("the watch ended")),
            }
            if event["type"] != "DELETED" {
                let header = printed.is_empty() && !self.no_headers;
                print!("{}", printed.format(&table_rows(&event["object"], false, self.all_namespaces, None, header)));
            }
        }
        Ok(())
    }
}

/// Returns the time of an Event's last occurrence, from the first of its timestamp fields that is set.
pub fn last_seen(event: &Value) -> Option<jiff::Timestamp> {
    let fields = ["/series/lastObservedTime", "/lastTimestamp", "/eventTime", "/metadata/creationTimestamp"];
    fields.iter().find_map(|field| event.pointer(field)?.as_str()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_time_of_an_event() {
        let at = |event: Value| last_seen(&event).map(|time| time.to_string());
        let event = json!({"lastTimestamp": null, "eventTime": "2026-01-01T00:00:00.5Z", "metadata": {}});
        assert_eq!(at(event), Some("2026-01-01T00:00:00.5Z".to_owned()));
        assert_eq!(at(json!({})), None);
    }
}
