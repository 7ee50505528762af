//! Recognizes the OOM kills that Docker misses.
//!
//! containerd drops a container's OOM event if systemd has already removed the container's cgroup. On cgroup v1, a pod
//! that reaches its limit also causes an event for its sandbox, whose cgroup stays.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;

use crate::runtime::{RuntimeContainer, label};

const SIGKILL_EXIT_CODE: i32 = 137;
/// Maximum time between an OOM event and the exit that it explains.
const MAX_EXIT_DELAY: SignedDuration = SignedDuration::from_secs(3);
const EVENT_TTL: SignedDuration = SignedDuration::from_secs(600);

/// The time of the last OOM event of each pod, by UID.
#[derive(Default)]
pub struct OomEvents(Mutex<BTreeMap<String, Timestamp>>);

impl OomEvents {
    /// Records an event of any container of a pod.
    pub fn record(&self, pod_uid: &str, at: Timestamp) {
        let mut events = self.0.lock();
        events.retain(|_, earlier| at.duration_since(*earlier) < EVENT_TTL);
        events.insert(pod_uid.to_owned(), at);
    }

    /// Returns whether the container was killed when its pod ran out of memory.
    pub fn explains(&self, container: &RuntimeContainer) -> bool {
        let event = self.0.lock().get(container.label(label::POD_UID)).copied();
        let Some((event, finished)) = event.zip(container.finished) else { return false };
        container.exit_code == SIGKILL_EXIT_CODE && finished.duration_since(event).abs() <= MAX_EXIT_DELAY
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::docker::listing::from_summary;

    #[test]
    fn an_event_explains_only_a_kill_in_its_pod_at_its_time() {
        let at = |second: i64| Timestamp::from_second(second).expect("a time");
        let events = OomEvents::default();
        events.record("u", at(100));
        for (pod, exit_code, second, expected) in
            [("u", 137, 101, true), ("u", 1, 101, false), ("u", 137, 110, false), ("other", 137, 101, false)]
        {
            let mut container = from_summary(Default::default(), "exited");
            container.labels.insert(label::POD_UID.to_owned(), pod.to_owned());
            container.exit_code = exit_code;
            container.finished = Some(at(second));
            assert_eq!(events.explains(&container), expected, "{pod} {exit_code} {second}");
        }
    }
}
