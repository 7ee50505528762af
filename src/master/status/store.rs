//! Finds out whether the store is full or nearly so, and whether its limits fit into the masters' memory. Pure.

use control::object::{budget, master_memory};
use problem::{Code, Problem};
use state::State;

/// Returns the problems of the store's size. The cost grows with the number of namespaces.
pub fn problems(state: &State, settings: &::settings::Settings) -> Vec<Problem> {
    usage_problem(state).into_iter().chain(memory_problem(state, settings)).collect()
}

fn usage_problem(state: &State) -> Option<Problem> {
    let used = state.memory_bytes();
    let quota = state.quota();
    if quota == 0 {
        return None;
    }

    let problem = |code: Code, message: String| {
        Some(Problem::new(code, message, format!("Delete objects. {}", master_memory::advice(state))))
    };
    let usage = format!("its objects take {} MiB of {}", used >> 20, quota >> 20);
    if is_full(used, quota) {
        return problem(Code::StoreFull, format!("new objects are rejected, because the store is full: {usage}"));
    }
    if is_nearly_full(used, quota) {
        return problem(Code::StoreNearlyFull, format!("the store is nearly full: {usage}"));
    }

    let limited = state.namespace_sizes().filter(|(namespace, _)| budget::has_share(namespace));
    let (namespace, bytes) = limited.max_by_key(|(_, bytes)| *bytes)?;
    let share = budget::share_bytes(quota, quota - used);
    if !is_nearly_full(bytes, share) {
        return None;
    }
    // Each new object also lowers the share.
    let when = if is_full(bytes, share.saturating_sub(1 << 20)) { "are" } else { "will soon be" };
    let message = format!(
        "new objects in namespace {namespace} {when} rejected: it takes {} MiB of the store's {}, and may take only as \
         much as remains free",
        bytes >> 20,
        quota >> 20
    );
    problem(Code::StoreNearlyFull, message)
}

/// Returns whether there is no room for an object of 1 MiB, or of a sixteenth of a small limit. Creates are rejected
/// before they exceed the limit, so a full store is usually just below it.
fn is_full(bytes: u64, limit_bytes: u64) -> bool {
    limit_bytes.saturating_sub(bytes) < (limit_bytes / 16).min(1 << 20)
}

fn is_nearly_full(bytes: u64, limit_bytes: u64) -> bool {
    bytes > limit_bytes / 5 * 4
}

fn memory_problem(state: &State, settings: &::settings::Settings) -> Option<Problem> {
    let master = master_memory::smallest(state)?;
    let limits = ::settings::MemoryLimits::new(master.memory_bytes);
    let quota = settings.store_quota.unwrap_or(limits.store_quota);
    let allowed = quota.saturating_add(settings.history_bytes.unwrap_or(limits.history_bytes));
    if quota != 0 && allowed <= limits.state_bytes {
        return None;
    }

    let allowed = if quota == 0 { "any size".to_owned() } else { format!("{} MiB", allowed >> 20) };
    let message = format!(
        "master {} can run out of memory before writes are rejected: store-quota and history-bytes allow {allowed}, \
         but its {} MiB of memory are enough for {} MiB",
        master.name,
        master.memory_bytes >> 20,
        limits.state_bytes >> 20
    );
    let remedy = "Give it more memory, or lower or unset these settings: their defaults follow from the memory";
    Some(Problem::new(Code::StoreExceedsMemory, message, remedy))
}

#[cfg(test)]
mod tests {
    use state::{Command, Key, PutObjectOp, RaftEntryId, StoreTransactionOp};

    use super::*;
    use crate::storage::records::{self, RaftMemberRecord};

    const MIB: u64 = 1 << 20;

    /// Returns a state with a quota of 32 MiB and objects of these sizes. The smaller of its masters has 1 GiB.
    fn filled(namespace_mib: &[(&str, u64)]) -> State {
        let mut state = State::default();
        let now = jiff::Timestamp::UNIX_EPOCH;
        let mut puts = Vec::new();
        for (id, mib, removed) in [(1, 512, true), (2, 4096, false), (3, 1024, false), (4, 0, false)] {
            let member = RaftMemberRecord {
                name: format!("m{id}"),
                peer_address: String::new(),
                api_address: String::new(),
                removed,
                joiner: String::new(),
                memory_bytes: mib * MIB,
                former: None,
            };
            puts.push(records::put(records::member_key(id), &member, removed, now));
        }
        for (namespace, mib) in namespace_mib {
            puts.push(PutObjectOp { key: Key::namespace(*namespace), ..PutObjectOp::default() });
            let body = vec![0; (mib * MIB) as usize].into();
            puts.push(PutObjectOp { key: Key::new("", "configmaps", *namespace, "a"), body, ..PutObjectOp::default() });
        }
        let fill = Command { ops: puts.into_iter().map(StoreTransactionOp::put).collect(), ..Command::default() };
        for command in [fill, control::cluster_settings::set_quota(32 * MIB)] {
            assert_eq!(state.apply(RaftEntryId::default(), &command).outcome.rejection, None);
        }
        state
    }

    #[test]
    fn the_status_warns_before_objects_are_rejected() {
        for (sizes, expected) in [
            (vec![("a", 12)], None),
            (vec![("kube-system", 20)], None),
            (vec![("a", 1), ("b", 14)], Some((Code::StoreNearlyFull, "namespace b will soon be rejected"))),
            (vec![("a", 16)], Some((Code::StoreNearlyFull, "namespace a are rejected"))),
            (vec![("kube-system", 26)], Some((Code::StoreNearlyFull, "26 MiB of 32"))),
            (vec![("kube-system", 31)], Some((Code::StoreFull, "31 MiB of 32"))),
            (vec![("a", 40)], Some((Code::StoreFull, "40 MiB of 32"))),
        ] {
            let problem = usage_problem(&filled(&sizes));
            assert_eq!(problem.as_ref().map(|problem| problem.code), expected.map(|(code, _)| code), "{sizes:?}");
            if let Some((problem, (_, text))) = problem.zip(expected) {
                assert!(problem.message.contains(text), "{problem:?}");
                assert!(problem.remedy.contains("Master m3 has 1024 MiB"), "{problem:?}");
            }
        }
    }

    #[test]
    fn the_status_warns_of_settings_that_do_not_fit() {
        let state = filled(&[]);
        for (quota_mib, history_mib, warns) in [
            (None, None, false),
            (Some(256), None, false),
            (Some(257), None, true),
            (Some(300), Some(20), false),
            (None, Some(128), true),
            (Some(0), None, true),
        ] {
            let store_quota = quota_mib.map(|mib| mib * MIB);
            let history_bytes = history_mib.map(|mib| mib * MIB);
            let settings = ::settings::Settings { store_quota, history_bytes, ..Default::default() };
            let problem = problems(&state, &settings).pop();
            assert_eq!(problem.is_some(), warns, "{quota_mib:?} and {history_mib:?}");
            if let Some(problem) = problem {
                assert_eq!(problem.code, Code::StoreExceedsMemory);
                assert!(problem.message.starts_with("master m3 "), "{problem:?}");
            }
        }
    }
}
