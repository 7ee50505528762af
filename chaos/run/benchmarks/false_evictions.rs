//! Checks that no pod is evicted when 10% of packets are lost and all CPUs are busy.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;

use super::{AvailabilityBenchmarkContext, AvailabilityBenchmarkResult, node_killed};
use crate::run::nemeses::network::loss;
use crate::run::nemeses::network::partition::{UndoScripts, run_undo_scripts};

const LOST_PERCENT: u64 = 10;
/// Maximum CPU idle time, in percent, for the benchmark to be valid.
const MAX_IDLE_PERCENT: u64 = 10;

/// Threads that keep the CPUs busy until this value is dropped.
struct CpuLoadThreads {
    stop: Arc<AtomicBool>,
}

impl CpuLoadThreads {
    fn new(threads: usize) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        for _ in 0..threads {
            let stop = stop.clone();
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        Self { stop }
    }
}

impl Drop for CpuLoadThreads {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Returns the idle and total CPU time since boot, in clock ticks, summed over all cores.
fn cpu_times() -> Result<(u64, u64)> {
    let text = std::fs::read_to_string("/proc/stat")?;
    let numbers = text.lines().next().unwrap_or_default().split_whitespace().skip(1);
    // The last two columns (guest time) are already included in the first ones.
    let times: Vec<u64> = numbers.take(8).filter_map(|number| number.parse().ok()).collect();
    Ok((times.iter().skip(3).take(2).sum(), times.iter().sum()))
}

/// Runs pods under packet loss and CPU load, and counts how many are replaced.
pub async fn measure(bench: &mut AvailabilityBenchmarkContext) -> Result<AvailabilityBenchmarkResult> {
    let probe = bench.probe();
    bench.session.wait_for_first_write().await?;
    node_killed::deploy_and_wait(bench).await?;
    bench.wait_until_settled().await?;
    let uids = |bench: &AvailabilityBenchmarkContext| -> BTreeSet<String> {
        bench.session.context.history.record().pods.iter().map(|seen| seen.uid.clone()).collect()
    };
    let before = uids(bench);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let busy = CpuLoadThreads::new(bench.spinners.unwrap_or(cores));
    let (idle, all) = cpu_times()?;
    let mut undo = UndoScripts::new();
    loss::inject_packet_loss(&mut bench.session.context, LOST_PERCENT, &mut undo).await?;
    tokio::time::sleep(bench.duration).await;
    let (idle_then, all_then) = cpu_times()?;
    let idle = (idle_then - idle) * 100 / (all_then - all).max(1);
    drop(busy);
    run_undo_scripts(&*bench.session.context.target, &mut undo).await?;
    bench.wait_until_settled().await?;
    probe.stop_all("a writer").await?;
    let moved = uids(bench).difference(&before).count();
    let message = format!(
        "{moved} of {} pods moved in {} s of {LOST_PERCENT} % loss, the cores busy {} % of the time",
        before.len(),
        bench.duration.as_secs(),
        100 - idle.min(100)
    );
    Ok(AvailabilityBenchmarkResult {
        summary: message,
        passed: moved == 0 && !before.is_empty() && idle <= MAX_IDLE_PERCENT,
    })
}
