//! Turns the age of unfinished work into problems.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use problem::Problem;
use tokio::time::Instant;

use super::{Kind, Progress, Registry};

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// After a longer gap between two checks, the whole process counts as having been paused.
const PAUSE: Duration = Duration::from_secs(2);

/// When work counts as stalled, and the problem that says so. See [`Registry::raise`].
#[derive(Clone, Debug)]
pub struct Stall<K> {
    /// The longest time for which work may stay unfinished.
    pub limit: Duration,
    /// The check that owns the problem.
    pub kind: K,
    /// The problem to raise.
    pub problem: Problem,
}

/// The watched components by name.
pub(super) type Watched<K> = Arc<Mutex<BTreeMap<Arc<str>, (Progress, Stall<K>)>>>;

impl<K: Kind> Registry<K> {
    /// Keeps a problem about `name` raised while `progress` is stalled, provided that [`Self::run_watcher`] runs.
    ///
    /// A later call with the same name replaces this one. A component that has ended has no unfinished work, so its
    /// problem clears.
    pub fn watch(&self, name: &str, progress: &Progress, stall: Stall<K>) {
        let mut watched = self.watched.lock();
        let kind = stall.kind;
        // The watcher updates a problem of the same kind, so one that lasts is never missing.
        if let Some((_, replaced)) = watched.insert(name.into(), (progress.clone(), stall))
            && replaced.kind != kind
        {
            self.about(name).clear(replaced.kind);
        }
    }

    /// Checks the watched components five times a second, until the future is dropped.
    ///
    /// It must not depend on what it watches. So it does not log, and the daemon gives it a thread of its own.
    pub async fn run_watcher(self) {
        let mut running_since = Instant::now();
        loop {
            let checked = Instant::now();
            tokio::time::sleep(CHECK_INTERVAL).await;
            if checked.elapsed() > PAUSE {
                running_since = Instant::now();
            }
            self.check(running_since.elapsed());
        }
    }

    /// Updates the problems. Work from before a pause of the process gets its full limit again.
    fn check(&self, running_for: Duration) {
        for (name, (progress, stall)) in self.watched.lock().iter() {
            let subject = Self { subject: name.clone(), ..self.clone() };
            if progress.age() <= stall.limit {
                subject.clear(stall.kind);
            } else if running_for > stall.limit {
                subject.raise(stall.kind, stall.problem.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use problem::Code;
    use tokio::time::{advance, sleep};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(3);

    fn watched() -> (Registry<()>, Progress) {
        let health = Registry::default();
        let progress = Progress::default();
        let problem = Problem::new(Code::LoopStalled, "it hangs", "Restart it");
        health.watch("sync", &progress, Stall { limit: LIMIT, kind: (), problem });
        tokio::spawn(health.clone().run_watcher());
        (health, progress)
    }

    #[tokio::test(start_paused = true)]
    async fn old_work_is_reported_although_newer_work_completes() {
        let (health, progress) = watched();
        sleep(LIMIT * 2).await;
        let hung = progress.begin();
        sleep(LIMIT).await;
        assert!(health.current().is_empty());

        drop(progress.begin());
        sleep(CHECK_INTERVAL * 2).await;
        assert_eq!(health.current().get(()).unwrap().code, Code::LoopStalled);

        drop(hung);
        sleep(CHECK_INTERVAL * 2).await;
        assert!(health.current().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_of_the_process_is_no_stall() {
        let (health, progress) = watched();
        let _pending = progress.begin();
        sleep(CHECK_INTERVAL).await;

        advance(LIMIT * 10).await;
        sleep(CHECK_INTERVAL * 2).await;
        assert!(health.current().is_empty());

        sleep(LIMIT).await;
        assert!(!health.current().is_empty());
    }
}
