//! Keeps the spare copies of images that the masters ask this node for, and reports whether it holds them.
//!
//! **Invariant:** no pod waits for a spare copy. One is pulled at a time, behind the downloads of pods' images,
//! and within a disk budget. It is pulled by digest, so it moves no tag.
//!
//! **Invariant:** an image stands for a tag only if this node has had it under that tag, or the registry has named it
//! to this node. The digest that the masters send is another node's word.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::backoff::delay_after;
use objects::workload_images::{CopyState, RESOURCE, RunningImage, WorkloadImages};
use rpc::pb;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::client::outbox::Outbox;
use crate::config::NodePolicy;
use crate::image::credentials;
use crate::image::gc::ImageGarbageCollector;
use crate::image::puller::{Pull, PullError, PullRequest, Puller, Stage};
use crate::runtime::images::{reference, registry};
use crate::runtime::{self, RuntimeImage};
use crate::store::Store;
use crate::store::checkpoint::CachedObject;

/// Interval at which unchanged copies are verified, because another program may remove images.
const SYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Interval at which a pull checks whether it must yield or end.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time for one image, after which the other workloads get their turn.
const PULL_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Time for which a copy continues beside the download of a pod's image. It doubles whenever the copy yields, because
/// it then loses its incomplete layers, and would never finish on a busy node.
const FIRST_OVERLAP: Duration = Duration::from_secs(1);
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(20);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(15 * 60);
/// A copy that no workload has named for this long is removed.
const UNWANTED_TTL: Duration = Duration::from_secs(10 * 60);
/// The assumed ratio of an image's size on disk to the size of its download.
const UNPACKED_RATIO: u64 = 3;

/// Returns the reference `repository@digest` of a workload's image, or `None` if it is invalid or reserved.
fn pinned(image: &RunningImage) -> Option<String> {
    let name = format!("{}@{}", registry::repository(&image.name), image.digest);
    (reference::validate(&name).is_ok() && !reference::is_sandbox(&name)).then_some(name)
}

/// Returns the name under which the spare copy of a workload's image is recorded.
fn copy_name(image: &RunningImage) -> String {
    format!("{}@{}", image.name, image.digest)
}

/// Returns the node's image that may stand for a workload's image: the one with its digest, or else the spare copy.
///
/// # Errors
/// Fails if a call to the container runtime fails.
pub async fn find(puller: &Puller, store: &Store, image: &RunningImage) -> runtime::Result<Option<RuntimeImage>> {
    let Some(name) = pinned(image) else { return Ok(None) };
    if let Some(found) = puller.inspect(&name).await? {
        let is_in_spec = registry::digest(&image.name) == Some(image.digest.as_str());
        let has_had_tag = store.read_checkpoint(|checkpoint| checkpoint.images.has_had_tag(&found, &image.name));
        if is_in_spec || has_had_tag || state::mutants::is_chosen("node-chooses-image") {
            return Ok(Some(found));
        }
    }

    let copy = store.read_checkpoint(|checkpoint| checkpoint.images.find_copy(&copy_name(image)));
    let Some(id) = copy else { return Ok(None) };
    puller.inspect(&id).await
}

/// Pulls, verifies and removes the spare copies of a node.
#[derive(Clone)]
pub struct SpareKeeper {
    /// Holds the masters' requests, the pull Secrets and the records of the pulled images.
    pub store: Arc<Store>,
    /// Inspects and pulls the copies.
    pub puller: Arc<Puller>,
    /// Computes the disk budget, and removes copies.
    pub collector: Arc<ImageGarbageCollector>,
    /// Queues the reports for the masters.
    pub outbox: Arc<Outbox>,
    /// The thresholds of the disk.
    pub policy: watch::Receiver<NodePolicy>,
}

#[derive(Default)]
struct Timers {
    /// By workload: the number of attempts, and the earliest time of the next. A success does not reset them, so that
    /// a copy that is collected again and again is pulled less and less often.
    attempts: BTreeMap<String, (u32, Instant)>,
    /// By image ID: since when no workload has named the copy.
    unwanted: BTreeMap<String, Instant>,
}

impl SpareKeeper {
    /// Follows the masters' requests. Never returns.
    pub async fn run(self) {
        let mut changes = self.store.objects_changed.subscribe();
        let mut timers = Timers::default();
        loop {
            let synced = self.revisions();
            if let Err(error) = Box::pin(self.sync(&mut timers)).await {
                tracing::warn!(%error, "failed to sync the spare copies of images");
            }

            tokio::time::sleep(CHECK_INTERVAL).await;
            let due = Instant::now() + SYNC_INTERVAL;
            while self.revisions() == synced && Instant::now() < due {
                // The condition tells a change from the timeout.
                let _ = tokio::time::timeout_at(due, changes.changed()).await;
            }
        }
    }

    fn revisions(&self) -> Vec<(String, u64)> {
        self.store.objects_of(RESOURCE).into_iter().map(|object| (object.name, object.revision)).collect()
    }

    /// Returns the current contents of an assigned object, or `None` if it is gone.
    fn workload(&self, object: &CachedObject) -> Option<WorkloadImages> {
        self.store.parse(RESOURCE, &object.namespace, &object.name)
    }

    async fn sync(&self, timers: &mut Timers) -> runtime::Result<()> {
        let mut requested = BTreeSet::new();
        let mut wanted_ids = BTreeSet::new();
        let mut incomplete = Vec::new();
        for object in self.store.objects_of(RESOURCE) {
            let Some(workload) = self.workload(&object).filter(|workload| workload.spare.is_some()) else { continue };
            requested.insert(object.name.clone());
            let mut missing = Vec::new();
            for image in &workload.images {
                if let Some(id) = self.verify(&object.namespace, &workload, image).await? {
                    wanted_ids.insert(id);
                } else {
                    missing.push(image.clone());
                }
            }

            // The masters send the Secrets again when they learn that a copy is lost.
            if missing.is_empty() || workload.spare == Some(CopyState::Held) {
                self.report(&object, missing.is_empty());
            } else {
                incomplete.push((object, missing));
            }
        }
        timers.attempts.retain(|name, _| requested.contains(name));
        self.remove_unwanted(&wanted_ids, &mut timers.unwanted).await?;

        for (object, missing) in incomplete {
            let (attempts, due) = timers.attempts.entry(object.name.clone()).or_insert((0, Instant::now()));
            if Instant::now() < *due {
                continue;
            }
            let result = self.pull_all(&object, &missing).await;
            if let Err(error) = &result {
                tracing::warn!(namespace = object.namespace, %error, "failed to pull a spare copy of an image");
            }
            *attempts += 1;
            *due = Instant::now() + delay_after(*attempts, FIRST_RETRY_DELAY, MAX_RETRY_DELAY);
            self.report(&object, result.is_ok());
        }
        Ok(())
    }

    /// Tells the masters the state of a copy, if they believe another.
    fn report(&self, object: &CachedObject, held: bool) {
        let state = if held { CopyState::Held } else { CopyState::Failed };
        if self.workload(object).and_then(|workload| workload.spare).is_some_and(|believed| believed != state) {
            let workload = object.name.clone();
            self.outbox.push_spare_copy(pb::SpareCopy { workload, revision: object.revision, held });
        }
    }

    /// Returns the ID of an image, if the node has it and the workload's pods may use it.
    async fn verify(
        &self,
        namespace: &str,
        workload: &WorkloadImages,
        image: &RunningImage,
    ) -> runtime::Result<Option<String>> {
        let Some(found) = find(&self.puller, &self.store, image).await? else { return Ok(None) };
        // The Secrets of a copy that is held are no longer assigned.
        if workload.spare == Some(CopyState::Held) {
            return Ok(Some(found.id));
        }

        let name = image.name.as_str();
        let lookup = credentials::find(&self.store, namespace, workload.pull_secrets.clone(), name).await;
        // The pull reports an unusable Secret.
        let credentials = lookup.credentials.unwrap_or_default();
        if !self.puller.may_use(&found, name, &credentials) {
            return Ok(None);
        }
        let repository = registry::repository(name);
        self.store
            .update_checkpoint(|checkpoint, _| checkpoint.images.add_sources(&found.id, &repository, &credentials));
        Ok(Some(found.id))
    }

    async fn remove_unwanted(
        &self,
        wanted_ids: &BTreeSet<String>,
        unwanted: &mut BTreeMap<String, Instant>,
    ) -> runtime::Result<()> {
        let mut ids = self.store.read_checkpoint(|checkpoint| checkpoint.images.spare_ids());
        ids.retain(|id| !wanted_ids.contains(id));
        unwanted.retain(|id, _| ids.contains(id));
        for id in ids {
            if unwanted.entry(id.clone()).or_insert_with(Instant::now).elapsed() >= UNWANTED_TTL {
                unwanted.remove(&id);
                self.collector.remove_spare(&id).await?;
            }
        }
        Ok(())
    }

    async fn pull_all(&self, object: &CachedObject, images: &[RunningImage]) -> Result<(), PullError> {
        for image in images {
            let result = tokio::time::timeout(PULL_TIMEOUT, self.pull(object, image)).await;
            let result = result.map_err(PullError::rejected).flatten();
            result.map_err(|error| PullError { message: format!("{}: {error}", image.name), kind: error.kind })?;
        }
        Ok(())
    }

    /// Returns the workload, as long as the masters want a copy of this image of it.
    fn wanting(&self, object: &CachedObject, image: &RunningImage) -> Result<WorkloadImages, PullError> {
        let workload = self.workload(object).filter(|one| one.spare.is_some() && one.images.contains(image));
        workload.ok_or_else(|| PullError::rejected("the copy is no longer wanted"))
    }

    fn check_rate_limit(&self, name: &str) -> Result<(), PullError> {
        if self.puller.is_rate_limited(name) {
            return Err(PullError::rejected("the registry has recently responded with 429 Too Many Requests"));
        }
        Ok(())
    }

    /// Returns the reference `repository@digest` of the image that a pod would get from the registry now.
    async fn resolve(&self, object: &CachedObject, image: &RunningImage) -> Result<String, PullError> {
        let invalid = || PullError::rejected("the reference is invalid");
        let name = image.name.clone();
        if reference::validate(&name).is_err() || pinned(image).is_none() {
            return Err(invalid());
        }
        if registry::digest(&name).is_some() {
            return pinned(image).ok_or_else(invalid);
        }

        self.check_rate_limit(&name)?;
        let namespace = object.namespace.clone();
        let secrets = self.wanting(object, image)?.pull_secrets;
        let credentials = credentials::find(&self.store, &namespace, secrets, &name).await.credentials?;
        let digest = self.puller.resolve(PullRequest { namespace, image: name.clone(), credentials }).await?;
        if digest != image.digest {
            tracing::warn!(
                image = name,
                reported = image.digest,
                digest,
                "the registry has another digest than the pod reports; the spare copy is the registry's image"
            );
        }
        pinned(&RunningImage { name, digest }).ok_or_else(invalid)
    }

    /// Pulls one image, and starts again whenever it had to yield.
    async fn pull(&self, object: &CachedObject, image: &RunningImage) -> Result<(), PullError> {
        let name = self.resolve(object, image).await?;
        let is_new = self.puller.inspect(&name).await.map_err(PullError::rejected)?.is_none();
        let mut overlap = FIRST_OVERLAP;
        loop {
            let secrets = self.wanting(object, image)?.pull_secrets;
            if self.puller.is_downloading(None, FIRST_OVERLAP) {
                tokio::time::sleep(CHECK_INTERVAL).await;
                continue;
            }
            self.check_rate_limit(&name)?;
            let policy = *self.policy.borrow();
            let budget_bytes = self.collector.spare_budget_bytes(policy).await.map_err(PullError::rejected)?;
            if is_new && budget_bytes == 0 {
                return Err(over_budget());
            }

            let credentials = credentials::find(&self.store, &object.namespace, secrets, &name).await.credentials?;
            let began = jiff::Timestamp::now().as_second();
            let pull = self.puller.start(PullRequest {
                namespace: object.namespace.clone(),
                image: name.clone(),
                credentials,
            });
            let Some(pulled) = self.wait(pull, object, image, budget_bytes, overlap).await? else {
                overlap = overlap.saturating_mul(2);
                continue;
            };
            self.store.update_checkpoint(|checkpoint, _| checkpoint.images.add_copy(&pulled.id, &copy_name(image)));
            if is_new {
                self.store.update_checkpoint(|checkpoint, _| checkpoint.images.mark_spare(&pulled.id, began));
            }
            return Ok(());
        }
    }

    /// Waits for a pull. Returns `None` if it had to yield to the download of a pod's image.
    async fn wait(
        &self,
        pull: Pull,
        object: &CachedObject,
        image: &RunningImage,
        budget_bytes: u64,
        overlap: Duration,
    ) -> Result<Option<Arc<RuntimeImage>>, PullError> {
        while !self.puller.is_downloading(Some(&pull), overlap) {
            if let Ok(result) = tokio::time::timeout(CHECK_INTERVAL, pull.result()).await {
                return result.map(Some);
            }
            self.wanting(object, image)?;
            if matches!(pull.stage(), Stage::Downloading { total, .. } if total > budget_bytes / UNPACKED_RATIO) {
                return Err(over_budget());
            }
        }
        Ok(None)
    }
}

fn over_budget() -> PullError {
    PullError::rejected("the image exceeds the node's disk budget for spare copies")
}
