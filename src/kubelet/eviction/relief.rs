//! Decides from two measurements whose stop would relieve a shortage, and describes the shortage. It reads nothing.
//!
//! | Consumer | Its pod is stopped if |
//! |---|---|
//! | a pod's own memory, processes or files | it is a major user, and the major users together can end the shortage |
//! | the same, or a claim or host path, whose data stays | it grows so fast that nothing would be left |
//! | a stand-in | another pod would be stopped, and there would be no shortage without the stand-ins |
//! | anything outside of pods | never |

use std::path::PathBuf;
use std::time::Duration;

use problem::disruption::{Proposal, Refusal};
use problem::{Code, Problem};
use tokio::time::Instant;

pub(super) const MEMORY: &str = "memory";
pub(super) const STORAGE: &str = "ephemeral-storage";
pub(super) const INODES: &str = "inodes";
pub(super) const PIDS: &str = "pids";
/// The time for which growth is extrapolated.
const HORIZON: Duration = Duration::from_secs(600);
/// The time over which growth is averaged, so that a short burst does not count as a trend.
pub(super) const GROWTH_WINDOW: Duration = Duration::from_secs(30);
/// An amount is negligible beside one that is this many times larger.
const NEGLIGIBLE_FACTOR: u64 = 10;

/// A resource that is below its threshold. Amounts are bytes, inodes or process IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// Kubernetes' name of the resource.
    pub resource: &'static str,
    /// The amount that should be free.
    pub threshold: u64,
    /// The amount that is free.
    pub available: u64,
    /// The amount that exists.
    pub capacity: u64,
}

/// A pod, a claim or a host path, with its usage of one resource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Consumer {
    /// Its kind and name, such as `claim shop/data`.
    pub name: String,
    /// UID of the pod whose stop would end the usage or its growth; `None` if no such pod may be evicted.
    pub pod: Option<String>,
    /// The amount in use; `u64::MAX` if the pod prevents its measurement.
    pub used: u64,
    /// The part of `used` that exceeds the pod's requests.
    pub excess: u64,
    /// Whether it is a pod that runs here only because another node has failed.
    pub is_stand_in: bool,
    /// Whether the usage outlasts the pod.
    pub is_persistent: bool,
    /// Its directory if it is a host path, to which programs other than the pod may write.
    pub host_path: Option<PathBuf>,
    /// The end of the message of an eviction.
    pub details: String,
}

/// One measurement of a shortage.
#[derive(Clone, Debug)]
pub struct Sample {
    /// When the measurement ended.
    pub at: Instant,
    /// The scarce resource.
    pub shortage: Shortage,
    /// Its consumers. The pods are in their order of eviction.
    pub consumers: Vec<Consumer>,
}

fn sum(amounts: impl Iterator<Item = u64>) -> u64 {
    amounts.fold(0, u64::saturating_add)
}

impl Sample {
    /// Returns the consumer whose pod is to be evicted. `previous` is an earlier measurement, unless the shortage has
    /// paused or a pod was evicted since.
    ///
    /// # Errors
    /// Fails if no stop would help, or there is no second measurement yet.
    pub fn choose(&self, previous: Option<&Self>) -> Result<&Consumer, Refusal> {
        let baseline = previous.unwrap_or(self);
        let chosen = self.major_user(baseline).or_else(|| self.runaway(baseline));
        // The caller evicts one pod at a time.
        Proposal { is_confirmed: previous.is_some(), helps: chosen.is_some(), is_within_limit: true }.check()?;
        let chosen = chosen.ok_or(Refusal::NoGain)?;
        Ok(self.displacing_stand_in().unwrap_or(chosen))
    }

    /// Returns the largest stand-in, however small, if there would be no shortage without the stand-ins.
    fn displacing_stand_in(&self) -> Option<&Consumer> {
        let stand_ins = self.consumers.iter().filter(|one| one.is_stand_in && one.pod.is_some());
        let missing = self.shortage.threshold.saturating_sub(self.shortage.available);
        if sum(stand_ins.clone().map(|one| one.used)) < missing {
            return None;
        }
        stand_ins.max_by_key(|one| one.used)
    }

    /// Returns whether a pod only makes room: it keeps to its requests, or another exceeds them twice as much.
    pub(super) fn is_bystander(&self, previous: &Self, chosen: &Consumer) -> bool {
        let is_modest = chosen.excess == 0 || self.consumers.iter().any(|one| one.excess / 2 > chosen.excess);
        is_modest && self.runaway(previous) != Some(chosen)
    }

    /// Returns the host paths that grow quickly although no pod that could be evicted can write to them.
    pub(super) fn foreign_paths(&self, previous: &Self) -> Vec<PathBuf> {
        let is_foreign = |one: &&Consumer| {
            one.pod.is_none()
                && previous.consumers.iter().any(|earlier| earlier.name == one.name && earlier.pod.is_none())
                && self.extrapolate(previous, previous.growth(one)) > self.shortage.available / 2
        };
        self.consumers.iter().filter(is_foreign).filter_map(|one| one.host_path.clone()).collect()
    }

    fn used(&self) -> u64 {
        self.shortage.capacity.saturating_sub(self.shortage.available)
    }

    fn is_substantial(&self, consumer: &Consumer) -> bool {
        consumer.used > self.shortage.threshold / NEGLIGIBLE_FACTOR
    }

    /// Returns by how much a consumer has grown since this measurement.
    fn growth(&self, later: &Consumer) -> u64 {
        let earlier = self.consumers.iter().find(|one| one.name == later.name);
        earlier.map_or(0, |earlier| later.used.saturating_sub(earlier.used))
    }

    fn extrapolate(&self, previous: &Self, growth: u64) -> u64 {
        let interval_ms = self.at.duration_since(previous.at).max(GROWTH_WINDOW).as_millis();
        u64::try_from(u128::from(growth) * HORIZON.as_millis() / interval_ms).unwrap_or(u64::MAX)
    }

    /// Returns the first of the pods whose eviction would end the shortage for some time.
    fn major_user(&self, previous: &Self) -> Option<&Consumer> {
        let mut pods = Vec::from_iter(self.consumers.iter().filter(|one| one.pod.is_some() && !one.is_persistent));
        let largest_excess = pods.iter().map(|pod| pod.excess).max()?;
        // Many small pods can fill a node together.
        let pods_dominate = sum(pods.iter().map(|pod| pod.used)) > self.used() / 2;
        let own_growth = sum(pods.iter().map(|pod| previous.growth(pod)));
        pods.retain(|pod| pods_dominate || self.is_substantial(pod));

        let Shortage { resource, threshold, available, .. } = self.shortage;
        let volumes = self.consumers.iter().filter(|one| one.is_persistent);
        let lost = previous.shortage.available.saturating_sub(available);
        // Whoever takes the memory, the OOM killer would stop pods, and without moving them.
        let other_growth = if resource == MEMORY { 0 } else { lost.saturating_sub(own_growth) };
        let refilled = self.extrapolate(previous, sum(volumes.map(|volume| previous.growth(volume))).max(other_growth));
        let needed = threshold.saturating_sub(available).saturating_add(refilled.max(threshold / 2));
        if sum(pods.iter().map(|pod| pod.used)) < needed {
            return None;
        }
        pods.into_iter().find(|pod| pod.used > largest_excess / NEGLIGIBLE_FACTOR)
    }

    /// Returns the fastest growing consumer if it would use up the rest, and the node's own figure confirms that.
    fn runaway(&self, previous: &Self) -> Option<&Consumer> {
        let stoppable = || self.consumers.iter().filter(|one| one.pod.is_some() && self.is_substantial(one));
        let lost = previous.shortage.available.saturating_sub(self.shortage.available);
        let growth = sum(stoppable().map(|one| previous.growth(one))).min(lost);
        let saves_node = growth > lost / 2 && self.extrapolate(previous, growth) >= self.shortage.available;
        // A host path may contain the files of another consumer, such as its logs.
        let blame = |one: &&Consumer| previous.growth(one) / if one.host_path.is_some() { 2 } else { 1 };
        if saves_node { stoppable().max_by_key(blame) } else { None }
    }

    fn format(&self, amount: u64) -> String {
        match self.shortage.resource {
            _ if amount == u64::MAX => "more than can be measured".to_owned(),
            INODES | PIDS => amount.to_string(),
            _ if amount >= 1 << 30 => format!("{:.1} GiB", amount as f64 / f64::from(1_u32 << 30)),
            _ => format!("{} MiB", amount >> 20),
        }
    }

    /// Returns the node's problem for a result of [`Self::choose`]. It names the chosen or the largest consumer.
    pub fn problem(&self, choice: Result<&Consumer, Refusal>) -> Problem {
        let (code, resource, command) = match self.shortage.resource {
            MEMORY => (Code::MemoryPressure, "memory", "ps aux --sort=-rss"),
            PIDS => (Code::PIDPressure, "process IDs", "ps -eLf"),
            INODES => (Code::DiskPressure, "inodes", "du -x --inodes"),
            _ => (Code::DiskPressure, "disk space", "du -xh"),
        };
        let largest = self.consumers.iter().filter(|one| self.is_substantial(one)).max_by_key(|one| one.used);
        let named = choice.ok().or(largest);
        let outside = self.used().saturating_sub(sum(self.consumers.iter().map(|one| one.used)));

        let mut users = Vec::from_iter(named.map(|one| format!("{} uses {}", one.name, self.format(one.used))));
        let remedy = match named.filter(|one| choice.is_ok() || one.used >= outside) {
            Some(one) if one.is_persistent => format!("Delete data in {}, or enlarge the disk", one.name),
            Some(one) => format!("Repair the workload of {}, or give it requests and limits that fit a node", one.name),
            None => {
                users.push(format!("{} are used outside of pods", self.format(outside)));
                format!("Free {resource} on that machine, or add more; `{command}` there shows the users")
            }
        };
        let remedy = format!("{remedy}. Once enough is free, this report and the taint stay, by default for 5 minutes");
        let action = match choice {
            Ok(one) if one.is_persistent => "It kept growing, so its pod was evicted. The data stays",
            Ok(_) => "That pod was evicted",
            Err(Refusal::NoGain) => "No pod is evicted, because that would not help",
            Err(_) => "A pod is evicted if a second measurement agrees",
        };
        Problem::new(code, format!("it is short of {resource}: {}. {action}", users.join(", and ")), remedy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns two measurements, 10 s apart, of 8,000 MiB with a threshold of 800. Amounts are in MiB.
    fn samples(available: [u64; 2], consumers: &[(&str, [u64; 2])]) -> [Sample; 2] {
        let start = Instant::now();
        [0_usize, 1].map(|round| {
            let consumers = consumers.iter().map(|&(name, used)| Consumer {
                name: name.to_owned(),
                pod: (!name.ends_with("critical")).then(|| name.to_owned()),
                used: used[round] << 20,
                excess: if name == "guaranteed" { 0 } else { used[round] << 20 },
                is_stand_in: name.starts_with("stand-in"),
                is_persistent: name.starts_with("claim") || name.starts_with('/'),
                host_path: name.starts_with('/').then(|| name.into()),
                details: String::new(),
            });
            let available = available[round] << 20;
            Sample {
                at: start + Duration::from_secs(10 * round as u64),
                shortage: Shortage { resource: STORAGE, threshold: 800 << 20, available, capacity: 8000 << 20 },
                consumers: consumers.collect(),
            }
        })
    }

    #[test]
    fn only_a_pod_whose_stop_helps_is_chosen() {
        for (available, consumers, expected) in [
            ([600; 2], vec![("web", [1; 2]), ("claim", [7000; 2])], None),
            ([799; 2], vec![("web", [90; 2]), ("claim", [7000; 2])], None),
            ([601, 600], vec![("claim", [7000, 7001])], None),
            ([620, 600], vec![("claim", [7000, 7020])], None),
            ([600; 2], vec![("claim", [6900, 7000])], None),
            ([700, 600], vec![("web", [900; 2]), ("claim", [6000, 6100])], Some("claim")),
            ([700, 600], vec![("claim a", [6000; 2]), ("claim b", [100, 200])], Some("claim b")),
            ([700, 300], vec![("web", [1; 2]), ("claim", [500, 520])], None),
            ([700, 600], vec![("web", [1; 2]), ("critical", [6900, 7000])], None),
            ([600; 2], vec![("web", [100; 2]), ("hog", [7000; 2])], Some("hog")),
            ([600; 2], vec![("leak", [300; 2]), ("guaranteed", [7000; 2])], Some("leak")),
            ([300, 200], vec![("web", [1; 2]), ("hog", [100, 200])], Some("hog")),
            ([600; 2], vec![("small", [70; 2]); 100], Some("small")),
            ([100; 2], [vec![("large", [900; 2])], vec![("small", [70; 2]); 90]].concat(), Some("large")),
            ([700, 600], vec![("web", [900; 2])], None),
            ([780; 2], vec![("stand-in", [30; 2]), ("db", [7000; 2])], Some("stand-in")),
            ([760; 2], vec![("stand-in a", [20; 2]), ("stand-in b", [30; 2]), ("db", [7000; 2])], Some("stand-in b")),
            ([600; 2], vec![("stand-in", [30; 2]), ("hog", [7000; 2])], Some("hog")),
            ([780; 2], vec![("stand-in", [30; 2]), ("claim", [7000; 2])], None),
            ([700, 600], vec![("logger", [900, 1000]), ("/logs", [900, 1001])], Some("logger")),
            ([700, 600], vec![("web", [900, 901]), ("/data", [900, 999])], Some("/data")),
        ] {
            let [first, second] = samples(available, &consumers);
            let chosen = second.choose(Some(&first)).ok().map(|one| one.name.as_str());
            assert_eq!(chosen, expected, "{available:?} {consumers:?}");
            assert!(second.choose(None).is_err(), "one measurement is not enough");
        }
    }

    #[test]
    fn the_problem_names_the_consumer() {
        for (name, used, expected) in [
            ("claim shop/data", 7168, "claim shop/data uses 7.0 GiB. No pod is evicted"),
            ("pod shop/hog", 7168, "pod shop/hog uses 7.0 GiB. That pod was evicted"),
            ("pod shop/web", 1, "disk space: 7.2 GiB are used outside of pods"),
        ] {
            let [first, second] = samples([600; 2], &[(name, [used; 2])]);
            let problem = second.problem(second.choose(Some(&first)));
            assert!(problem.message.contains(expected), "{problem}");
        }
    }

    #[test]
    fn the_code_and_the_command_depend_on_the_resource() {
        for (resource, code, command) in [
            (MEMORY, Code::MemoryPressure, "`ps aux --sort=-rss`"),
            (PIDS, Code::PIDPressure, "`ps -eLf`"),
            (INODES, Code::DiskPressure, "`du -x --inodes`"),
            (STORAGE, Code::DiskPressure, "`du -xh`"),
        ] {
            let [mut sample, _] = samples([600; 2], &[]);
            sample.shortage.resource = resource;
            let problem = sample.problem(Err(Refusal::NoGain));
            assert_eq!(problem.code, code);
            assert!(problem.remedy.contains(command), "{problem:?}");
        }
    }

    #[test]
    fn a_pod_that_only_makes_room_is_not_blamed() {
        for (available, consumers, expected) in [
            ([600; 2], vec![("web", [900; 2]), ("hog", [6000; 2])], true),
            ([600; 2], vec![("guaranteed", [900; 2])], true),
            ([600; 2], vec![("hog", [900; 2]), ("guaranteed", [6000; 2])], false),
            ([700, 600], vec![("hog", [900, 1000]), ("cache", [6000; 2])], false),
        ] {
            let [first, second] = samples(available, &consumers);
            assert_eq!(second.is_bystander(&first, second.choose(Some(&first)).unwrap()), expected, "{consumers:?}");
        }
    }

    #[test]
    fn a_host_path_is_foreign_if_it_grows_without_an_evictable_pod() {
        let paths = [("/critical", [100, 200]), ("/idle/critical", [100; 2]), ("/mounted", [100, 200])];
        let [first, second] = samples([700, 500], &paths);
        assert_eq!(second.foreign_paths(&first), [PathBuf::from("/critical")]);
    }
}
