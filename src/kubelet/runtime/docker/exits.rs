//! Finds the exit of a removed container among the last 256 events, which Docker keeps in memory.

use std::collections::HashMap;
use std::time::Duration;

use bollard::Docker as Client;
use bollard::errors::Error;
use bollard::query_parameters::EventsOptions;
use futures::stream::StreamExt;
use jiff::Timestamp;

/// Timeout for reading past events. The response ends at once unless the clock is set back during the request.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the exit code and the time of the container's last `die` event.
pub async fn last(client: &Client, id: &str) -> Result<Option<(i32, Timestamp)>, Error> {
    let now = Timestamp::now();
    let filters = [("container", id), ("event", "die")].map(|(name, value)| (name.to_owned(), vec![value.to_owned()]));
    let options = EventsOptions {
        since: Some("1".to_owned()),
        until: Some(format!("{}.{:09}", now.as_second(), now.subsec_nanosecond())),
        filters: Some(HashMap::from(filters)),
    };
    let mut events = client.events(Some(options)).boxed();
    let mut exit = None;
    while let Ok(Some(event)) = tokio::time::timeout(TIMEOUT, events.next()).await {
        let event = event?;
        let attributes = event.actor.and_then(|actor| actor.attributes).unwrap_or_default();
        let code = attributes.get("exitCode").and_then(|code| code.parse::<i32>().ok());
        exit = code.zip(event.time_nano.and_then(|nanos| Timestamp::from_nanosecond(i128::from(nanos)).ok()));
    }
    Ok(exit)
}
