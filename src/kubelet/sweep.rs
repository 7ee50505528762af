//! Makes room on the engine's disk when it is nearly full, by removing images that no container uses, the longest
//! unused first. As in Kubernetes, dead containers and their logs are removed only under disk pressure
//! ([`remove_dead`]).
//!
//! Only names that this kubelet gave are taken away, and with its last name an image goes: the engine and its other images are its
//! owner's. Not here: which images are whose (`pulled`). **Invariant:** what any container was made of stays.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use tokio_util::sync::CancellationToken;

use crate::pulled::Pulled;
use crate::runtime::{Container, Result, State, label};
use crate::shared::Shared;
use crate::{blocking, verdict, volumes};

const EVERY: Duration = Duration::from_secs(60);

/// When images go.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Use of the disk from which on room is made, and down to which, in percent.
    pub high: u64,
    pub low: u64,
    /// An image stays at least so long after it was last used.
    pub age: Duration,
}

impl Default for Bounds {
    fn default() -> Self {
        Self { high: 85, low: 80, age: Duration::from_secs(120) }
    }
}

/// Until shutdown.
pub async fn run(shared: Arc<Shared>, node_uid: String, bounds: Bounds, shutdown: CancellationToken) {
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(EVERY) => {}
        }
        if let Err(error) = sweep(&shared, &node_uid, bounds).await {
            tracing::warn!(%error, "cannot look for images that are used no more");
        }
    }
}

async fn sweep(shared: &Shared, node_uid: &str, bounds: Bounds) -> Result<()> {
    let root = shared.runtime.info().await?.root_dir;
    let disk = shared.sources.host.figures(Path::new(&root));
    let wanted = excess(disk.disk_bytes, disk.disk_free_bytes, bounds);
    let freed = free(shared, wanted, bounds.age).await?;
    if freed < wanted {
        let text = format!(
            "Failed to garbage collect required amount of images. Attempted to free {wanted} bytes, but only found {freed} bytes eligible to free."
        );
        shared.recorder.node(node_uid, "Warning", "FreeDiskSpaceFailed", &text);
    }
    Ok(())
}

/// Removes images that have not been used for so long until that many bytes are free; how many there are.
pub async fn free(shared: &Shared, wanted: u64, age: Duration) -> Result<u64> {
    remember(shared).await?;
    // A large image may take long to unpack, and an eviction must not wait for it.
    if let Ok(_turn) = shared.unpacking.try_lock() {
        let data_dir = shared.data_dir.clone();
        // What cannot be removed now is tried again.
        let _ = blocking::call(move || drop_unpacked(&data_dir)).await;
    }
    let mut freed: u64 = 0;
    let unused = || shared.saved(|saved| idle(&saved.images, age, Timestamp::now().as_second()));
    for id in unused() {
        if freed >= wanted {
            break;
        }
        // A pod may have been told meanwhile that it is there.
        if unused().contains(&id) {
            freed = freed.saturating_add(remove(shared, &id).await?);
        }
    }
    Ok(freed)
}

/// Removes the exited containers of pods that have ended, and those that were started again since. Their logs are lost.
pub async fn remove_dead(shared: &Shared) -> Result<()> {
    let all = shared.runtime.list(None).await?;
    let mut result = Ok(());
    for dead in all.iter().filter(|one| one.state == State::Exited) {
        let same = |other: &Container| {
            [label::POD_UID, label::CONTAINER].iter().all(|name| other.label(name) == dead.label(name))
        };
        let is_followed =
            all.iter().any(|other| other.attempt() > dead.attempt() && other.state != State::Created && same(other));
        if is_followed || verdict::is_noted(&shared.record(dead.label(label::POD_UID))) {
            // One container that cannot be removed must not keep the others.
            result = result.and(shared.runtime.remove(&dead.id).await);
        }
    }
    result
}

/// Notes which images are in use now, and forgets those that are gone.
async fn remember(shared: &Shared) -> Result<()> {
    let known: Vec<String> = shared.saved(|saved| saved.images.0.keys().cloned().collect());
    if known.is_empty() {
        return Ok(());
    }
    let used: BTreeSet<String> = shared.runtime.list(None).await?.into_iter().map(|one| one.image_id).collect();
    let mut gone = BTreeSet::new();
    for id in known {
        if shared.runtime.image(&id).await?.is_none() {
            gone.insert(id);
        }
    }
    let now = Timestamp::now().as_second();
    shared.change(|saved, _| {
        saved.images.0.retain(|id, _| !gone.contains(id));
        saved.images.0.iter_mut().filter(|(id, _)| used.contains(*id)).for_each(|(_, own)| own.used = now);
    });
    Ok(())
}

/// Bytes to free: none below the upper bound, else down to the lower one.
fn excess(total: u64, free: u64, bounds: Bounds) -> u64 {
    let free_percent = free.saturating_mul(100).checked_div(total).unwrap_or(100).min(100);
    if 100 - free_percent < bounds.high {
        return 0;
    }
    (total / 100 * (100 - bounds.low.min(100))).saturating_sub(free)
}

/// The images that have not been used for so long, the longest unused first.
fn idle(pulled: &Pulled, age: Duration, now: i64) -> Vec<String> {
    let until = now.saturating_sub(i64::try_from(age.as_secs()).unwrap_or(i64::MAX));
    let mut idle: Vec<_> = pulled.0.iter().filter(|(_, own)| own.used.max(own.since) <= until).collect();
    idle.sort_by_key(|(id, own)| (own.used, own.since, *id));
    idle.into_iter().map(|(id, _)| id.clone()).collect()
}

/// Takes our names from the image; the bytes that this freed, layers that others share included.
async fn remove(shared: &Shared, id: &str) -> Result<u64> {
    let runtime = &shared.runtime;
    // With the containerd image store only the list includes the unpacked layers in an image's size.
    let Some(image) = runtime.images().await?.into_iter().find(|image| image.id == id) else { return Ok(0) };
    let names = shared.saved(|saved| saved.images.0.get(id).map(|own| own.names.clone())).unwrap_or_default();
    if names.is_empty() {
        return Ok(0);
    }
    for name in names {
        // It may stand for a newer image by now.
        if runtime.image(&name).await?.is_some_and(|named| named.id == id) {
            runtime.remove_image(&name).await?;
        }
    }
    if runtime.image(id).await?.is_some_and(|left| left.tags.is_empty()) {
        runtime.remove_image(id).await?;
    }
    if runtime.image(id).await?.is_some() {
        return Ok(0);
    }
    tracing::info!(id, bytes = image.size, "an image that was used no more is removed");
    shared.change(|saved, _| saved.images.0.remove(id));
    Ok(image.size)
}

/// Removes the files of images that no pod mounts.
fn drop_unpacked(data_dir: &Path) -> std::io::Result<()> {
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let volumes =
        entries(&volumes::pods_dir(data_dir)).flat_map(|pod| entries(&pod.join("volumes")).collect::<Vec<_>>());
    let mounted: BTreeSet<_> = volumes.filter_map(|volume| fs::read_link(volume).ok()).collect();
    for dir in entries(&volumes::images_dir(data_dir)).filter(|dir| !mounted.contains(dir)) {
        crate::tree::remove(&dir)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::pulled::Pull;

    #[test]
    fn room_is_made_down_to_the_lower_bound() {
        let bounds = Bounds::default();
        for (total, free, expected) in [(1000, 500, 0), (1000, 160, 0), (1000, 150, 50), (1000, 0, 200), (0, 0, 0)] {
            assert_eq!(excess(total, free, bounds), expected, "{free} of {total}");
        }
    }

    #[test]
    fn the_longest_unused_goes_first() {
        let mut pulled = Pulled::default();
        for (id, at) in [("new", 950), ("old", 100), ("older", 50)] {
            pulled.add(&Pull { id, name: id, repository: id, with: None, was_there: false, was_known: false }, at);
        }
        assert_eq!(idle(&pulled, Duration::from_secs(120), 1000), ["older", "old"]);
    }

    #[test]
    fn files_of_images_stay_while_a_pod_mounts_them() {
        let dir = tempfile::tempdir().expect("a directory");
        let images = volumes::images_dir(dir.path());
        let home = volumes::Home::of(dir.path(), "u");
        for path in [images.join("mounted"), images.join("left"), home.volume("other")] {
            fs::create_dir_all(path).expect("made");
        }
        symlink(images.join("mounted"), home.volume("v")).expect("linked");
        drop_unpacked(dir.path()).expect("removed");
        assert!(images.join("mounted").exists() && !images.join("left").exists());
    }
}
