//! Reports network problems to the operator as a log line and an Event, and suppresses repeats for a while.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rpc::pb;
use tokio::sync::mpsc;
use tokio::time::Instant;

const REPEAT_INTERVAL: Duration = Duration::from_secs(600);
/// Maximum number of problems reported per `REPEAT_INTERVAL`, and of problems queued for a master.
const MAX_PROBLEMS: usize = 256;
/// Maximum number of problems with the same object and reason per `REPEAT_INTERVAL`. It is the only limit on the node's
/// own problems.
const MAX_PER_OBJECT: usize = 32;
/// Maximum number of problems about the objects of one namespace, so that it cannot suppress the Events of others.
const MAX_PER_NAMESPACE: usize = 64;

/// Logs the proxy's problems and queues them for a master to record as Events, with rate limits.
#[derive(Clone)]
pub struct ProxyProblemReporter {
    reported: Arc<Mutex<BTreeMap<String, Instant>>>,
    sender: mpsc::Sender<pb::ProxyWarning>,
}

impl ProxyProblemReporter {
    /// Creates a reporter, and the receiver from which its problems are sent to a master.
    pub fn new() -> (Self, mpsc::Receiver<pb::ProxyWarning>) {
        let (up, problems) = mpsc::channel(MAX_PROBLEMS);
        (Self { reported: Arc::default(), sender: up }, problems)
    }

    /// Reports a problem unless it is a recent repeat. `about` is the feed key of an object, or empty for the node.
    pub fn report(&self, about: &str, reason: &str, message: impl ToString) {
        let message = message.to_string();
        let mut reported = self.reported.lock();
        reported.retain(|_, at| at.elapsed() < REPEAT_INTERVAL);
        let begin = format!("{about} {reason} ");
        let key = format!("{about} {reason} {message}");
        let alike = reported.keys().filter(|known| known.starts_with(&begin)).count();
        let neighbours = reported.keys().filter(|known| known.split('/').nth(1) == about.split('/').nth(1)).count();
        let is_within_limits = about.is_empty() || (reported.len() < MAX_PROBLEMS && neighbours < MAX_PER_NAMESPACE);
        if alike < MAX_PER_OBJECT && is_within_limits && !reported.contains_key(&key) {
            reported.insert(key, Instant::now());
            tracing::warn!(about, reason, "{message}");
            // If the queue is full, only the Event is lost; the problem has been logged.
            let _ = self.sender.try_send(pb::ProxyWarning { about: about.into(), reason: reason.into(), message });
        }
    }
}
