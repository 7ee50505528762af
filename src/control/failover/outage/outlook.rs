//! Says what becomes of a pod whose node has failed, for `hactl why` and the status of applications.

use jiff::Timestamp;
use state::{Key, Record, State};

use crate::failover::outage;
use crate::failover::replica::{self, deadlines};
use crate::object::header::PodHeader;
use crate::object::query;
use crate::storage;

/// Returns sentences, without the last full stop, about the pod's stand-in or eviction. `None` if the pod has ended,
/// or may get a stand-in and needs none yet.
pub(crate) fn describe(state: &State, key: &Key, pod: &Record) -> Option<String> {
    let header = PodHeader::new(pod);
    if !header.is_active() {
        return None;
    }
    if header.is_lost() {
        return Some(describe_stand_in(state, key, pod));
    }

    let cause = replica::check_overlap(state, key, pod).err()?;
    let mut sentences = vec![cause.explain()];
    sentences.extend(describe_eviction(state, key, pod));
    Some(sentences.join(". "))
}

fn describe_stand_in(state: &State, key: &Key, pod: &Record) -> String {
    let stand_in = match replica::stand_in_of(state, key, pod) {
        Some((key, pod)) if PodHeader::new(pod).is_ready() => {
            format!("Its stand-in {} is Ready on node {}", key.name, pod.header.node)
        }
        Some((key, _)) => format!("Its stand-in {} is not Ready yet", key.name),
        None => "It gets a stand-in".to_owned(),
    };
    let keeps_data = storage::local_data(state, key, pod).is_ok_and(|data| !data.is_empty());
    let ending = if keeps_data { ", because it has local data" } else { " and is steady" };
    format!("{stand_in}. The pod stays if its node returns in time{ending}")
}

fn describe_eviction(state: &State, key: &Key, pod: &Record) -> Option<String> {
    if PodHeader::new(pod).is_ready() || outage::is_stateful(state, key, pod) {
        return None;
    }
    let time = Timestamp::from_second(deadlines::estimate_eviction_ms(state, key, pod)? / 1000).ok()?;
    if query::controller_of(pod).is_none() {
        return Some(format!("It is evicted at about {time}, and nothing replaces it: create it under another name"));
    }
    Some(format!(
        "It is evicted at about {time}. To do that now, although it may still run there, use `kubectl delete pod {} \
         -n {} --wait=false`",
        key.name, key.namespace
    ))
}
