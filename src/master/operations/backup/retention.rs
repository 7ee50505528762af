//! Names automatic snapshots, and decides which of them are deleted. Pure.
//!
//! Snapshots expire after `snapshot-retention` × `snapshot-interval`. Changes of the configuration cause further ones,
//! and then those that are closest to their neighbours for their age go first.
//!
//! **Invariant:** only files with this cluster's automatic snapshot names are ever deleted, and a file that someone
//! else adds to a `snapshot-dir` never causes the deletion of one that has not expired.

use std::path::Path;

use jiff::tz::Offset;

use crate::Error;
use crate::snapshot::{AutoSnapshotConfig, EARLIER_EPOCH_RETENTION_DAYS, SnapshotFileHeader};

/// The start of the file name of every automatic snapshot.
const NAME_PREFIX: &str = "hactl-auto-";
/// Is added to each age when snapshots are thinned out, so that a burst of new ones displaces no older ones.
const MIN_AGE_SECONDS: i64 = 3600;

pub(super) fn prefix(cluster_id: &str) -> String {
    format!("{NAME_PREFIX}{cluster_id}-")
}

pub(super) fn name(cluster_id: &str, created: i64) -> String {
    format!("{}{}.snapshot", prefix(cluster_id), crate::snapshot::compact_time(created))
}

/// Checks that a file with the name of an automatic snapshot has the cluster and the time that the name says.
///
/// # Errors
/// Fails if it has not, as when an old snapshot was copied over the newest one.
pub fn check_name(file: &Path, header: &SnapshotFileHeader) -> Result<(), Error> {
    let actual = file.file_name().unwrap_or_default().to_string_lossy();
    let expected = name(&header.cluster_id, header.created);
    // A copy may have another ending.
    if !actual.starts_with(NAME_PREFIX) || actual.starts_with(expected.trim_end_matches(".snapshot")) {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "it was saved at {}, and its name says otherwise: someone may have passed off an older snapshot as a newer \
         one. To use it anyway, rename it to {expected}",
        crate::snapshot::display_time(header.created)
    )))
}

/// Returns the Unix time in the name of one of this cluster's automatic snapshots, or `None` for any other name.
pub(crate) fn time_of(cluster_id: &str, file: &str) -> Option<i64> {
    let text = file.strip_prefix(&prefix(cluster_id))?.strip_suffix("Z.snapshot")?;
    let time = Offset::UTC.to_timestamp(text.parse().ok()?).ok()?.as_second();
    (name(cluster_id, time) == file).then_some(time)
}

/// Returns the Unix time up to which snapshots have expired at `now`.
fn expiry(config: &AutoSnapshotConfig, now: i64) -> i64 {
    now.saturating_sub_unsigned(config.interval.as_secs().saturating_mul(config.keep as u64))
}

/// Returns those of the ascending Unix `times` that stay at `now`.
pub(super) fn thin_out(mut times: Vec<i64>, config: &AutoSnapshotConfig, now: i64) -> Vec<i64> {
    times.retain(|time| *time <= now);
    while times.len() > config.keep {
        let gap_for_age = |three: &[i64; 3]| (three[2] - three[0]) as f64 / (now - three[1] + MIN_AGE_SECONDS) as f64;
        let closest = times.array_windows().map(gap_for_age).enumerate().min_by(|one, other| one.1.total_cmp(&other.1));
        let is_expired = times[0] <= expiry(config, now);
        times.remove(closest.filter(|_| !is_expired).map_or(0, |(before, _)| before + 1));
    }
    times
}

/// Returns the file names to delete after the snapshot of the Unix time `saved`. `recorded` are the times at which the
/// leaders have last saved.
///
/// Names from the future do not count. Those from before a recent epoch stay, because the wrong snapshot may have been
/// restored.
pub(super) fn names_to_prune(
    names: &[String],
    (cluster_id, epoch): (&str, u64),
    config: &AutoSnapshotConfig,
    recorded: &[i64],
    saved: i64,
) -> Vec<String> {
    let mut times: Vec<i64> = names.iter().filter_map(|name| time_of(cluster_id, name)).collect();
    times.sort_unstable();
    times.retain(|time| *time <= saved);
    // Every epoch but the first is the Unix time at which it began.
    let began =
        i64::try_from(epoch).ok().filter(|began| saved.abs_diff(*began) < EARLIER_EPOCH_RETENTION_DAYS * 24 * 3600);
    let first_kept = times.get(times.len().saturating_sub(config.keep)).copied().unwrap_or_default();
    times.retain(|time| began.is_none_or(|began| *time > began));

    // Nobody else writes to a master's data dir.
    let is_own = |time: &i64| config.on_every_master || recorded.contains(time);
    let staying = thin_out(times.iter().copied().filter(is_own).collect(), config, saved);
    let is_expired = |time: &i64| *time < first_kept && *time <= expiry(config, saved);
    times.retain(|time| is_expired(time) || (is_own(time) && !staying.contains(time)));
    times.into_iter().map(|time| name(cluster_id, time)).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::snapshot::SnapshotDestination;

    const HOUR: i64 = 3600;
    const DAY: i64 = 24 * HOUR;
    /// 2026-01-03 00:00:00 UTC.
    const NOW: i64 = 1_767_398_400;

    /// Applies the retention of daily snapshots.
    fn pruned(names: Vec<String>, keep: usize) -> Vec<String> {
        pruned_in_epoch(names, keep, 1)
    }

    fn pruned_in_epoch(names: Vec<String>, keep: usize, epoch: i64) -> Vec<String> {
        let target = SnapshotDestination::Directory("/".into());
        let config =
            AutoSnapshotConfig { interval: Duration::from_secs(DAY as u64), keep, target, on_every_master: false };
        names_to_prune(&names, ("c-1", epoch as u64), &config, &[NOW], NOW)
    }

    #[test]
    fn snapshots_from_before_a_restore_outlive_it_by_a_week() {
        let times = [NOW - 40 * DAY, NOW - 30 * DAY, NOW - 2 * DAY, NOW];
        let names = times.map(|time| name("c-1", time));
        for (case, epoch, expected) in [
            ("just restored", NOW, &names[..0]),
            ("restored twice within a second", NOW + 1, &names[..0]),
            ("the new epoch prunes its own", NOW - 6 * DAY, &names[2..3]),
            ("a week later", NOW - 7 * DAY, &names[..3]),
            ("the clock was ahead", NOW + 365 * DAY, &names[..3]),
        ] {
            assert_eq!(pruned_in_epoch(names.to_vec(), 1, epoch), expected, "{case}");
        }
    }

    #[test]
    fn added_files_do_not_displace_real_snapshots() {
        for (real, added) in [([NOW - 9 * DAY, NOW], [NOW + 1, NOW + DAY]), ([NOW - DAY, NOW], [NOW - 2, NOW - 1])] {
            let names = real.into_iter().chain(added).map(|time| name("c-1", time));
            assert_eq!(pruned(names.collect(), 2), [""; 0]);
        }
    }

    #[test]
    fn the_snapshot_just_saved_outlives_those_of_a_wrong_clock() {
        let names = [NOW - 30 * DAY, NOW, NOW + 30 * DAY, NOW + 31 * DAY].map(|time| name("c-1", time));
        assert_eq!(pruned(names.to_vec(), 1), [name("c-1", NOW - 30 * DAY)]);
    }

    #[test]
    fn a_snapshot_cannot_take_the_name_of_another() {
        let header = SnapshotFileHeader { cluster_id: "c-1".into(), created: NOW, ..Default::default() };
        for (name, is_accepted) in [
            (name("c-1", NOW), true),
            (name("c-1", NOW) + ".1", true),
            ("all.snapshot".to_owned(), true),
            (name("c-1", NOW + DAY), false),
            (name("c-2", NOW), false),
        ] {
            assert_eq!(check_name(&Path::new("/backups").join(&name), &header).is_ok(), is_accepted, "{name}");
        }
    }

    #[test]
    fn only_old_automatic_snapshots_of_this_cluster_are_pruned() {
        let own = |time: &str| format!("hactl-auto-c-1-{time}.snapshot");
        let kept = ["20260102T000000Z", "20260103T000000Z"].map(own);
        let old = own("20260101T000000Z");
        let foreign = [
            "hactl-auto-c-2-20250101T000000Z.snapshot",
            "hactl-c-1-20250101T000000Z.snapshot",
            "hactl-auto-c-1-20250101T000000Z.snapshot.mine",
            "hactl-auto-c-1-holiday.snapshot",
            "photos",
        ];
        let mut names: Vec<String> = foreign.iter().map(ToString::to_string).collect();
        names.extend([kept[1].clone(), old.clone(), kept[0].clone()]);
        assert_eq!(pruned(names.clone(), 2), [old]);
        assert_eq!(pruned(names, 9), [""; 0]);
    }

    /// Saves a snapshot every `step` seconds for ten days, with the default settings. Calls `check` with the ages of
    /// the files after each of the last five days' saves.
    fn simulate(step: i64, on_every_master: bool, check: impl Fn(&[i64])) {
        let target = SnapshotDestination::Directory("/".into());
        let config = AutoSnapshotConfig { interval: Duration::from_hours(12), keep: 5, target, on_every_master };
        let mut names = Vec::new();
        let mut recorded = Vec::new();
        for now in (NOW..NOW + 10 * DAY).step_by(step as usize) {
            names.push(name("c-1", now));
            recorded = [thin_out(recorded, &config, now - step), vec![now]].concat();
            let pruned = names_to_prune(&names, ("c-1", 1), &config, &recorded, now);
            names.retain(|name| !pruned.contains(name));
            if now > NOW + 5 * DAY {
                check(&names.iter().rev().map(|name| now - time_of("c-1", name).expect("a time")).collect::<Vec<_>>());
            }
        }
    }

    #[test]
    fn frequent_snapshots_are_thinned_out_with_age() {
        for on_every_master in [true, false] {
            simulate(12 * HOUR, on_every_master, |ages| assert_eq!(ages, [0, 12, 24, 36, 48].map(|age| age * HOUR)));
            simulate(HOUR, on_every_master, |ages| {
                assert!(matches!(*ages, [0, second, _, _, last] if second <= 3 * HOUR && last >= DAY), "{ages:?}");
            });
        }
    }
}
