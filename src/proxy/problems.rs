//! What the operator must hear of: a line in the log and an Event, again only after a while.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rpc::pb;
use tokio::sync::mpsc;
use tokio::time::Instant;

const AGAIN_AFTER: Duration = Duration::from_secs(600);
/// Within that time, and waiting for a master.
const PROBLEMS_MAX: usize = 256;
/// About one object. The node's own are told however many others there are.
const EACH_MAX: usize = 32;
/// About the objects of one namespace, so that it cannot suppress the Events of others.
const MAX_PER_NAMESPACE: usize = 64;

#[derive(Clone)]
pub struct Problems {
    said: Arc<Mutex<BTreeMap<String, Instant>>>,
    up: mpsc::Sender<pb::Problem>,
}

impl Problems {
    pub fn new() -> (Self, mpsc::Receiver<pb::Problem>) {
        let (up, problems) = mpsc::channel(PROBLEMS_MAX);
        (Self { said: Arc::default(), up }, problems)
    }

    /// `about`: the key of a Service, an Ingress or a policy; "" for the node.
    pub fn say(&self, about: &str, reason: &str, message: impl ToString) {
        let (message, mut said) = (message.to_string(), self.said.lock().unwrap_or_else(PoisonError::into_inner));
        said.retain(|_, at| at.elapsed() < AGAIN_AFTER);
        let (begin, key) = (format!("{about} {reason} "), format!("{about} {reason} {message}"));
        let alike = said.keys().filter(|known| known.starts_with(&begin)).count();
        let neighbours = said.keys().filter(|known| known.split('/').nth(1) == about.split('/').nth(1)).count();
        let has_room = about.is_empty() || (said.len() < PROBLEMS_MAX && neighbours < MAX_PER_NAMESPACE);
        if alike < EACH_MAX && has_room && !said.contains_key(&key) {
            said.insert(key, Instant::now());
            tracing::warn!(about, reason, "{message}");
            // It stands in the log.
            let _ = self.up.try_send(pb::Problem { about: about.into(), reason: reason.into(), message });
        }
    }
}
