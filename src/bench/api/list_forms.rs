//! Times LISTs in the forms that Go controllers and kubectl request: protobuf, metadata and Table.
//!
//! **Invariant:** earlier steps read the objects only as plain JSON, so the first LIST in each form is cold.

use std::time::Instant;

use anyhow::{Context, Result};
use hactl::cli::output::ProgressLine;
use http::Method;
use serde_json::json;

use super::ApiBenchRun;
use super::informer::median;
use super::requests::{READ_OBJECTS, discard_body};
use crate::http::ApiServerEndpoints;

/// The name and the `Accept` header of each form. None has a fallback, so a server that lacks the form rejects it.
const FORMS: [(&str, &str); 3] = [
    ("protobuf", "application/vnd.kubernetes.protobuf"),
    ("metadata", "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"),
    ("table", "application/json;as=Table;g=meta.k8s.io;v=v1"),
];
/// Number of LISTs after the first; their median is the warm result.
const WARM_RUNS: usize = 5;

/// The duration of a LIST in one form, cold or warm.
#[derive(Debug)]
pub struct ListTime {
    /// Name of the row in the result table.
    pub name: String,
    /// Key in the JSON results.
    pub key: String,
    pub seconds: f64,
}

impl ApiBenchRun<'_> {
    /// Lists up to `READ_OBJECTS` of the informer's objects in each form, one request at a time.
    pub(super) async fn list_forms(&mut self, servers: &ApiServerEndpoints) -> Result<()> {
        let progress = ProgressLine::start("listing as protobuf, metadata and Table");
        let path = format!("{}?limit={READ_OBJECTS}", self.path(&self.options.resource));
        let connection = servers.connect(0).await?;
        // Only the encoding is meant to be cold, not the connection or the token.
        discard_body(connection.request(Method::GET, &path, None).await?).await?;

        for (form, accept) in FORMS {
            let mut runs = Vec::new();
            for _ in 0..=WARM_RUNS {
                let start = Instant::now();
                let response = connection.request_as(accept, Method::GET, &path, None).await;
                discard_body(response.with_context(|| format!("cannot list as {form}"))?).await?;
                runs.push(start.elapsed().as_secs_f64());
            }

            let cold = runs.remove(0);
            let warm = median(runs).context("nothing was measured")?;
            for (cache, seconds) in [("cold", cold), ("warm", warm)] {
                let key = format!("{form}_lists_{cache}");
                self.json_results.insert(key.clone(), json!({"ops_per_s": seconds.recip()}));
                self.results.list_times.push(ListTime { name: format!("LIST, {form}, {cache}"), key, seconds });
            }
        }
        progress.done("listed");
        Ok(())
    }
}
