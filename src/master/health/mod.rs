//! Watches the unfinished work of a master, and tells consensus whether the master may lead.
//!
//! ```text
//!   disk, loops, threads ──age of work──▶ conditions ─┐             ┌─▶ /readyz, /livez, the status
//!   consensus: leadership, storage, peers ────────────┴─▶ verdict ──┴─▶ consensus hands over leadership
//! ```
//!
//! **Invariant:** the way from a condition to consensus uses neither the disk nor the main runtime.

mod verdict;

use std::sync::Arc;
use std::time::Duration;

use base::health::{Pending, Progress, Registry, Stall};
use base::task::Supervisor;
use consensus::{DISK_STALL_LIMIT, RaftMemberHandle};
use control::failover::health::{Health, Verdict as NodeVerdict};
use problem::{Code, Problem};
use state::{Key, State};

pub(crate) use verdict::Verdict;

use crate::check::Check;

const DISK_REMEDY: &str = "Check the device and the kernel log (`dmesg`); the master recovers when the disk does";
const VERDICT_INTERVAL: Duration = Duration::from_millis(500);
const CANARY_INTERVAL: Duration = Duration::from_secs(1);
/// A master may not lead once the main runtime's canary was late at this many verdicts in a row. A pause of the whole
/// process counts only once.
const MAX_LATE_ROUNDS: u32 = 3;
/// Limit for one step of a loop, and for the wait for a thread. It is long, because a restart may follow.
const LOOP_LIMIT: Duration = Duration::from_secs(25);
/// Limit for the wait of `apply` for the state database, which may be in a flush of many syncs.
const APPLY_LIMIT: Duration = Duration::from_secs(20);
/// Limit for a flush of the state database, for which no request waits.
const FLUSH_LIMIT: Duration = Duration::from_secs(60);

/// Registers the watches of a master in `health`, and starts the tasks that act on them. `leader_loops` is
/// [`crate::leader::LeaderContext::progress`]. The caller runs [`Registry::run_watcher`].
pub fn spawn(tasks: &Supervisor, consensus: &Arc<RaftMemberHandle>, health: &Registry<Check>, leader_loops: &Progress) {
    let disk = consensus.disk_progress();
    health.watch("log-sync", &disk.log, disk_stall(DISK_STALL_LIMIT));
    health.watch("state-write", &disk.apply, disk_stall(APPLY_LIMIT));
    health.watch("state-flush", &disk.flush, disk_stall(FLUSH_LIMIT));
    health.watch("leader-loops", leader_loops, loop_stall("its scheduler or a controller"));

    let main_runtime = Progress::default();
    health.watch("main-runtime", &main_runtime, loop_stall("its API server"));
    tasks.essential("canary", run_canary(main_runtime.clone()));

    // `apply` runs on this thread too.
    let consensus_thread = Progress::default();
    health.watch("consensus-thread", &consensus_thread, loop_stall("its consensus thread"));
    let publish = publish_verdict(consensus.clone(), health.clone(), consensus_thread, main_runtime);
    tasks.on(consensus.runtime()).essential("verdict", publish);
}

fn disk_stall(limit: Duration) -> Stall<Check> {
    let message = "has a hung disk: writes to its data dir do not complete";
    Stall { limit, kind: Check::Disk, problem: Problem::new(Code::DiskStalled, message, DISK_REMEDY) }
}

fn loop_stall(component: &str) -> Stall<Check> {
    let message = format!("is stalled: {component} has made no progress for {LOOP_LIMIT:?}");
    let remedy = "Restart it if this lasts: run `systemctl restart hactl` on its machine";
    Stall { limit: LOOP_LIMIT, kind: Check::Loop, problem: Problem::new(Code::LoopStalled, message, remedy) }
}

/// Keeps work pending that ends only if the current runtime runs its timers and tasks.
async fn run_canary(progress: Progress) {
    loop {
        let _pending = progress.begin();
        tokio::time::sleep(CANARY_INTERVAL).await;
    }
}

/// Passes the verdict to consensus. It is also the canary of the consensus thread.
async fn publish_verdict(
    consensus: Arc<RaftMemberHandle>,
    health: Registry<Check>,
    progress: Progress,
    main_runtime: Progress,
) {
    let storage = health.about("storage");
    let node = Key::node(consensus.name());
    let mut late_rounds = 0_u32;
    loop {
        let _pending = progress.begin();

        // This tells the watchdog that a restart would not help.
        match consensus.disk_problem() {
            Some(_) => {
                storage.raise(Check::Disk, Problem::new(Code::DiskFailed, "cannot write to its disk", DISK_REMEDY))
            }
            None => storage.clear(Check::Disk),
        }

        // A hand-over is cheap, so it does not wait for the condition, which can cause a restart.
        let is_late = main_runtime.age() > 2 * CANARY_INTERVAL;
        late_rounds = if is_late { late_rounds.saturating_add(1) } else { 0 };

        consensus.set_may_lead(late_rounds < MAX_LATE_ROUNDS && Verdict::current(&consensus, &health).may_lead);
        consensus.set_last_choice(is_last_choice(&consensus.replica().local_state(), &node));
        tokio::time::sleep(VERDICT_INTERVAL).await;
    }
}

/// Returns whether the Node of a master's machine speaks against it as the leader. A master need not have a Node, and a
/// kubelet that is silent or not ready says nothing about it.
fn is_last_choice(state: &State, node: &Key) -> bool {
    let Some(node) = state.get(node) else { return false };
    let verdict = NodeVerdict::of(node);
    verdict.is_unsteady || verdict.health == Health::Degraded
}

/// Runs a loop with each poll, and each wait between two polls, as one piece of work in `progress`. It therefore stalls
/// if it blocks, spins or waits for something that never happens.
///
/// An idle loop needs a timer well below [`LOOP_LIMIT`]. A wait for a quorum is no stall, because proposals time out.
pub(crate) fn track_steps<F: Future>(progress: Progress, work: F) -> impl Future<Output = F::Output> {
    let mut work = Box::pin(work);
    let mut waiting = None::<Pending>;
    std::future::poll_fn(move |context| {
        let _polling = progress.begin();
        waiting.take();

        let poll = work.as_mut().poll(context);
        if poll.is_pending() {
            waiting.replace(progress.begin());
        }
        poll
    })
}

/// Runs `work` whose waits [`track_steps`] must not count, because a setting or another server decides their length.
pub(crate) async fn allow_long_waits<F: Future>(work: F) -> F::Output {
    let mut work = Box::pin(work);
    loop {
        if let Ok(output) = tokio::time::timeout(LOOP_LIMIT / 2, work.as_mut()).await {
            return output;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    async fn stalls(work: impl Future<Output = ()> + Send + 'static) -> bool {
        let progress = Progress::default();
        tokio::spawn(track_steps(progress.clone(), work));
        tokio::time::sleep(3 * LOOP_LIMIT).await;
        progress.age() > LOOP_LIMIT
    }

    #[tokio::test(start_paused = true)]
    async fn a_loop_stalls_if_it_never_wakes_up() {
        assert!(stalls(pending::<()>()).await);
        assert!(!stalls(allow_long_waits(pending::<()>())).await);
        assert!(!stalls(run_canary(Progress::default())).await);
        assert!(!stalls(async {}).await);
    }
}
