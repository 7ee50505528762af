//! The writers and visitors that run during a cell.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::run::clients::ApiClient;
use crate::run::stability::probes::request_ingress;
use crate::run::trials::cluster::{self, Cluster, NODE_PORT, OBSERVER};

const INTERVAL: Duration = Duration::from_millis(100);
const WRITE_BYTES: usize = 4096;
/// A visitor gives up after this time.
const VISIT_TIMEOUT: Duration = Duration::from_secs(3);
/// Visitors have recovered when every request that began in such a period has succeeded.
const QUIET_PERIOD: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Record {
    acknowledged: BTreeSet<String>,
    /// For each writer, the times of its acknowledgements.
    writes: [Vec<Instant>; 2],
    /// The start of the latest request that failed.
    failed_visit: Option<Instant>,
}

/// Clients that run until this is dropped.
pub struct Load {
    record: Arc<Mutex<Record>>,
    _clients: JoinSet<()>,
}

impl Load {
    /// Starts a writer on each of the two healthy masters, and visitors of the Ingress and of the node port.
    pub fn start(cluster: &Cluster) -> Result<Self> {
        let record = Arc::<Mutex<Record>>::default();
        let mut clients = JoinSet::new();
        for (index, client) in cluster.clients.0[..2].iter().enumerate() {
            clients.spawn(write(index, client.clone(), record.clone()));
        }

        let address = cluster.lab.machine(OBSERVER)?.address();
        for port in [80, NODE_PORT] {
            clients.spawn(visit((address, port).into(), record.clone()));
        }
        Ok(Self { record, _clients: clients })
    }

    /// Returns the names of all acknowledged ConfigMaps.
    pub fn acknowledged(&self) -> BTreeSet<String> {
        self.record.lock().acknowledged.clone()
    }

    /// Returns the longest time between `since` and now in which one of the writers got no acknowledgement.
    pub fn longest_pause(&self, since: Instant) -> Duration {
        let record = self.record.lock();
        record.writes.iter().map(|times| longest_gap(since, times, Instant::now())).max().unwrap_or_default()
    }

    /// Returns how long after `since` the last failed request began, or `None` if none has failed since.
    pub fn last_failure(&self, since: Instant) -> Option<Duration> {
        self.record.lock().failed_visit?.checked_duration_since(since)
    }

    /// Returns whether the visitors have had a quiet period that began after `since` and still lasts.
    pub fn is_quiet(&self, since: Instant) -> bool {
        since.elapsed() > self.last_failure(since).unwrap_or_default() + QUIET_PERIOD + VISIT_TIMEOUT
    }
}

/// Sends one write after the other, so that a request that hangs counts as a pause.
async fn write(index: usize, client: ApiClient, record: Arc<Mutex<Record>>) {
    loop {
        if let Ok(name) = cluster::write(&client, WRITE_BYTES).await {
            let mut record = record.lock();
            record.acknowledged.insert(name);
            record.writes[index].push(Instant::now());
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Sends requests at a fixed rate, however long each takes.
async fn visit(address: SocketAddr, record: Arc<Mutex<Record>>) {
    let ticks = stream::repeat(INTERVAL).then(tokio::time::sleep);
    let request = |()| async {
        let begun = Instant::now();
        let response = tokio::time::timeout(VISIT_TIMEOUT, request_ingress(address)).await;
        if !matches!(response, Ok(Ok(()))) {
            let mut record = record.lock();
            record.failed_visit = record.failed_visit.max(Some(begun));
        }
    };
    ticks.for_each_concurrent(None, request).await;
}

fn longest_gap(start: Instant, times: &[Instant], end: Instant) -> Duration {
    let mut previous = start;
    let mut longest = Duration::ZERO;
    for &time in times.iter().filter(|time| **time > start).chain([&end]) {
        longest = longest.max(time - previous);
        previous = time;
    }
    longest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_counts_from_the_fault_and_also_if_it_never_ends() {
        let origin = Instant::now();
        let at = |seconds| origin + Duration::from_secs(seconds);
        assert_eq!(longest_gap(at(10), &[at(0), at(13), at(14)], at(15)).as_secs(), 3);
        assert_eq!(longest_gap(at(10), &[at(11)], at(20)).as_secs(), 9);
        assert_eq!(longest_gap(at(10), &[], at(20)).as_secs(), 10);
    }
}
