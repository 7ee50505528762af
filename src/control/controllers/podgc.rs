//! Finished pods beyond a number: the oldest go, in the namespaces that have most. Pods of lost nodes are
//! [`super::node`]'s.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use state::{Event, Key, Record, State};

use crate::{Context, Plan, Row, emit};

/// Finished pods kept for people to read their logs and reasons.
const FINISHED_MAX: usize = 1000;
/// Looked at this often.
const ROUND: Duration = Duration::from_secs(60);

pub const ROW: Row = Row {
    name: "podgc",
    watches: &[("", "namespaces")],
    keys: |_, _: &Event| Vec::new(),
    plan,
    resync: |_| vec![all()],
};

fn all() -> Key {
    Key::new("", "pods", "", "")
}

fn plan(root: &State, _key: &Key, cx: &mut Context) -> Plan {
    let mut plan = Plan { again: Some(ROUND), ..Plan::default() };
    let mut finished: Vec<(&Key, &Record)> = root
        .list("", "pods", None)
        .filter(|(_, pod)| emit::is_finished(pod) && pod.header.deletion_ms == 0 && !super::job::is_tracked(pod))
        .map(|(key, pod)| (key, &**pod))
        .collect();
    if finished.len() <= FINISHED_MAX {
        return plan;
    }
    finished.sort_by_key(|(key, pod)| Reverse((pod.header.creation_ms, *key)));
    // Ranked within their namespace, so that one tenant's failures do not push out the logs of another.
    let mut counts = BTreeMap::<&str, usize>::new();
    let mut ranked = Vec::from_iter(finished.into_iter().map(|(key, pod)| {
        let newer = counts.entry(&key.namespace).or_default();
        *newer += 1;
        (*newer, (key, pod))
    }));
    ranked.sort_by_key(|(rank, _)| *rank);
    plan.commands.extend(ranked.drain(FINISHED_MAX..).rev().filter_map(|(_, (key, pod))| emit::delete(key, pod, cx)));
    plan
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::harness::{World, pod};

    #[test]
    fn the_oldest_finished_pods_go() {
        let mut world = World::new();
        for i in 0..FINISHED_MAX + 3 {
            let key = world.create("", "pods", pod(&format!("p{i:04}"), json!({})));
            let mut pod = world.object(&key);
            pod["status"]["phase"] = "Succeeded".into();
            world.put(&pod, &key);
        }
        world.advance(ROUND);
        let left = world.list("", "pods", "default");
        assert_eq!((left.len(), left[0].0.name.as_str()), (FINISHED_MAX, "p0003"));
    }
}
