//! Serves `Cluster.PlanUndo`: finds and opens a snapshot, and returns the plan of [`control::recovery::undo`]. The
//! command line then makes the writes through the API, as its own user.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use base::task;
use control::context::{EncryptionError, SecretEncryptor};
use control::recovery::undo::{self, Action, Facts, SelectionError, Side, Step};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use rpc::pb;
use rpc::pki::DataEncryptionKeys;
use state::State;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_util::io::{StreamReader, SyncIoBridge};
use tonic::{Request, Status, Streaming};

use super::linearizable_read;
use crate::Error;
use crate::operations::backup::capture::Capturer;
use crate::operations::backup::retention;
use crate::operations::backup::schedule::Inputs;
use crate::server::audit_layer::add_audit_details;
use crate::sessions::volume_folders;
use crate::snapshot::{self, MasterKey, SnapshotLocation, SnapshotRecoveryKey, content};

/// Timeout for each message of a request, for the listing of the snapshots, and for another request to end.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of snapshots that are searched for a difference.
const MAX_SEARCHED: usize = 32;

/// Allows one comparison at a time, because each occupies a core and holds a second state.
static SLOT: Semaphore = Semaphore::const_new(1);

pub(super) type PartStream = BoxStream<'static, Result<pb::UndoPart, Status>>;

/// Accepts an administrator's call.
///
/// # Errors
/// Fails without a leader, if no snapshot fits or it cannot be opened, and for an unknown kind or name.
pub(super) async fn plan(
    capturer: &Capturer,
    request: Request<Streaming<pb::UndoRequest>>,
) -> Result<PartStream, Status> {
    let (metadata, extensions, mut messages) = request.into_parts();
    let options = within(messages.message()).await??.ok_or_else(|| Status::invalid_argument("the request is empty"))?;
    let details = format!("kind {:?}, names {:?}, namespace {:?}", options.kind, options.names, options.namespace);
    add_audit_details(&Request::from_parts(metadata, extensions, ()), details);

    let comparison = Arc::new(Comparison::new(capturer, &options).await?);
    let (found, available) = if options.has_file {
        (comparison.with_upload(messages).await?, Vec::new())
    } else {
        let all = automatic_snapshots(capturer, &comparison.now).await?;
        (comparison.search(&all, options.until).await?, all.into_iter().map(|(time, _)| time).collect())
    };

    let steps = found.steps.map_err(|error| Status::not_found(error.to_string()))?;
    let head = pb::UndoPart { saved_at: found.saved_at, available, ..Default::default() };
    let parts = steps.into_iter().map(|step| {
        let json = serde_json::to_vec(&step).map_err(|error| Status::internal(error.to_string()))?;
        Ok(pb::UndoPart { step_json: json.into(), ..Default::default() })
    });
    Ok(stream::iter(std::iter::once(Ok(head)).chain(parts)).boxed())
}

async fn within<T>(work: impl Future<Output = T>) -> Result<T, Status> {
    let late = |_| Status::deadline_exceeded("timed out waiting for the snapshot, or for another undo");
    tokio::time::timeout(TIMEOUT, work).await.map_err(late)
}

/// Returns the automatic snapshots with their Unix times, the newest first.
async fn automatic_snapshots(capturer: &Capturer, state: &State) -> Result<Vec<(i64, SnapshotLocation)>, Status> {
    let config = &capturer.config;
    let unlisted = |error: Error| Status::failed_precondition(format!("cannot list the automatic snapshots: {error}"));
    let inputs = Inputs::read(&config.cluster_settings.current(), state, &*capturer.keys);
    let data_dir = config.data_dir.clone();
    let destination = task::blocking(move || inputs.destination(&data_dir)).await.map_err(unlisted)?;

    let names = within(destination.list()).await?.map_err(unlisted)?.files.into_keys().rev();
    let own = names.filter_map(|name| Some((retention::time_of(&config.cluster_id, &name)?, name)));
    own.map(|(time, name)| Ok((time, destination.location(&name).map_err(unlisted)?))).collect()
}

/// The result for one snapshot.
struct Found {
    saved_at: i64,
    steps: Result<Vec<Step>, SelectionError>,
}

/// Compares snapshots with one state of the cluster.
struct Comparison {
    capturer: Capturer,
    now: Arc<State>,
    request: undo::Request,
    lists_objects: bool,
    master_key: MasterKey,
    recovery_key: Option<SnapshotRecoveryKey>,
    _slot: SemaphorePermit<'static>,
}

impl Comparison {
    async fn new(capturer: &Capturer, options: &pb::UndoRequest) -> Result<Self, Status> {
        let pb::UndoRequest { kind, names, namespace, deletes_newer, lists_objects, recovery_key, .. } =
            options.clone();
        let recovery_key = (!recovery_key.is_empty()).then(|| SnapshotRecoveryKey::parse(&recovery_key)).transpose();
        let data_dir = capturer.config.data_dir.clone();
        let master_key = task::blocking(move || MasterKey::read(&data_dir)).await;
        Ok(Self {
            capturer: capturer.clone(),
            request: undo::Request { kind, names, namespace, deletes_newer },
            lists_objects,
            master_key: master_key.ok_or_else(|| Status::internal("this master cannot read its keys"))?,
            recovery_key: recovery_key.map_err(|error| Status::invalid_argument(error.to_string()))?,
            _slot: within(SLOT.acquire()).await?.map_err(|error| Status::internal(error.to_string()))?,
            now: linearizable_read(&capturer.replica).await?,
        })
    }

    async fn with_upload(self: Arc<Self>, messages: Streaming<pb::UndoRequest>) -> Result<Found, Status> {
        let chunks = stream::try_unfold(messages, |mut messages| async move {
            Ok::<_, Status>(within(messages.message()).await??.map(|message| (message.file, messages)))
        });
        let mut file = SyncIoBridge::new(StreamReader::new(chunks.map_err(io::Error::other).boxed()));
        let found = task::blocking(move || self.compare(&mut file, None)).await;
        found.map_err(|error| Status::invalid_argument(format!("the snapshot cannot be used: {error}")))
    }

    /// Compares with the newest snapshot up to `until`. Without that, it is the newest that has something to take
    /// back, or else the newest that knows the objects.
    async fn search(self: Arc<Self>, all: &[(i64, SnapshotLocation)], until: Option<i64>) -> Result<Found, Status> {
        let limit = until.unwrap_or(i64::MAX).min(rpc::pki::unix_now());
        let candidates = all.iter().filter(|(time, _)| *time <= limit);
        let mut fallback: Option<Found> = None;
        for (_, location) in candidates.take(if until.is_some() { 1 } else { MAX_SEARCHED }) {
            let this = self.clone();
            let name = location.path().to_owned();
            let found = location.read(move |file| this.compare(file, Some(&name))).await;
            let found = match (found, &fallback) {
                (Ok(found), _) => found,
                (Err(_), Some(Found { steps: Ok(_), .. })) => break,
                (Err(error), newer) => {
                    let unknown = newer.iter().filter_map(|newer| newer.steps.as_ref().err());
                    let context: String = unknown.map(|unknown| format!("{unknown}. The earlier ")).collect();
                    return Err(Status::failed_precondition(format!("{context}{location} cannot be used: {error}")));
                }
            };
            // A snapshot from after a deletion has only newer objects to delete.
            if found.steps.iter().flatten().any(|step| !matches!(step.action, Action::Leave | Action::Delete)) {
                return Ok(found);
            }
            fallback = fallback.filter(|newer| newer.steps.is_ok()).or(Some(found));
        }

        fallback.ok_or_else(|| {
            let oldest = all.last().map(|(time, _)| format!("; its oldest is of {}", snapshot::display_time(*time)));
            Status::not_found(format!(
                "master {} has no automatic snapshot of {} or earlier{}. --to also takes a file",
                self.capturer.config.name,
                snapshot::display_time(limit),
                oldest.unwrap_or_default()
            ))
        })
    }

    /// Blocks.
    fn compare(&self, file: &mut dyn Read, name: Option<&std::path::Path>) -> Result<Found, Error> {
        let config = &self.capturer.config;
        let cluster = (config.cluster_id.as_str(), &*self.now);
        let opened = content::open_beside(file, cluster, &self.master_key, self.recovery_key.as_ref())?;
        if let Some(name) = name {
            retention::check_name(name, &opened.header)?;
        }

        let facts = Facts {
            saved: Side {
                state: &opened.state,
                keys: &SavedKeys(DataEncryptionKeys::from_json(&opened.manifest.data_keys)?),
            },
            now: Side { state: &self.now, keys: &*self.capturer.keys },
            keeps_deleted_volumes: !config.cluster_settings.current().deleted_volume_retention.is_zero(),
            has_folder: &|node, folder| volume_folders::may_have(&self.now, node, folder),
        };
        let decide = if self.lists_objects { undo::saved_objects } else { undo::plan };
        Ok(Found { saved_at: opened.header.created, steps: decide(&facts, &self.request) })
    }
}

/// The keys for the Secrets of a snapshot.
#[derive(Debug)]
struct SavedKeys(DataEncryptionKeys);

impl SecretEncryptor for SavedKeys {
    fn encrypt(&self, _: &str, _: &[u8]) -> Result<Option<(String, Vec<u8>)>, EncryptionError> {
        Err(EncryptionError::Cipher("a snapshot's keys only decrypt".into()))
    }

    fn decrypt(&self, key: &str, associated_data: &str, blob: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        self.0.decrypt(key, associated_data, blob).map_err(|error| EncryptionError::Cipher(error.into()))
    }
}
