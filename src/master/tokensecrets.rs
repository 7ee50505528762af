//! While this member leads: fills the Secrets that shall hold a token of a ServiceAccount, and removes those whose account is gone.
//! What each needs says `control::tokensecrets`; this signs, seals and writes.
//!
//! Level, not edge: a change of a Secret or an account, or a key that was dropped, only means "look at all of them".

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use apiserver::TokenKeys;
use control::tokensecrets::{self, Need, TYPE};
use control::{Context, emit, record, seal};
use futures::FutureExt as _;
use objects::Kinds;
use replica::Term;
use replica::watch::{Filter, Watcher};
use state::{Command, Expect, Key, Op, Record, Revision, State};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::service::Shared;
use crate::signing::Signer;

/// Former keys may be dropped, which changes neither Secrets nor accounts.
const LOOK_EVERY: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_secs(1);

pub async fn keep(shared: Arc<Shared>, signer: Arc<Signer>, shutdown: CancellationToken) {
    let watch = |resource: &str| shared.replica.watch(Filter::resource("", resource), shared.replica.root().revision());
    let (mut secrets, mut accounts) = (watch("secrets"), watch("serviceaccounts"));
    let mut leadership = shared.replica.leadership();
    let mut all = tokio::time::interval(LOOK_EVERY);
    all.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // Those that need nothing, at their revision: opening all of them at each change would cost too much.
    let mut done = BTreeMap::new();
    loop {
        let term = leadership.borrow_and_update().leading;
        let failed = match term {
            Some(term) => look(&shared, &signer, term, &mut done).await,
            None => 0,
        };
        let again = if failed > 0 { RETRY } else { LOOK_EVERY };
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(again) => {}
            _ = all.tick() => done.clear(),
            changed = leadership.changed() => if changed.is_err() { return } else { done.clear() },
            () = next(&mut secrets, &watch, "secrets") => {}
            () = next(&mut accounts, &watch, "serviceaccounts") => done.clear(),
        }
    }
}

/// One that compaction overtook is begun anew.
async fn next(watcher: &mut Watcher, watch: impl Fn(&str) -> Watcher, resource: &str) {
    if watcher.next().await.is_err() {
        *watcher = watch(resource);
    }
}

/// Looks at all that are not done; how many could not be brought up to date.
async fn look(shared: &Shared, signer: &Signer, term: Term, done: &mut BTreeMap<Key, Revision>) -> usize {
    let root = shared.replica.root();
    let of_type = |record: &Record| record.header.fields.get("type") == Some(TYPE) && record.header.deletion_ms == 0;
    let mut failed = 0;
    for (key, record) in root.list("", "secrets", None).filter(|(_, record)| of_type(record)) {
        if done.get(key) == Some(&record.revision) {
            continue;
        }
        let Ok(brought) = AssertUnwindSafe(bring(shared, signer, term, (key, record), &root)).catch_unwind().await
        else {
            crate::leader::count_panic("controller", key);
            // It is tried again when all Secrets are.
            done.insert(key.clone(), record.revision);
            continue;
        };
        match brought {
            Ok(false) => drop(done.insert(key.clone(), record.revision)),
            Ok(true) => {
                tracing::info!(secret = %key, "a Secret with the token of a ServiceAccount was brought up to date")
            }
            Err(why) => {
                tracing::debug!(secret = %key, why, "a Secret with a token is looked at again");
                failed += 1;
            }
        }
    }
    failed
}

/// Whether the Secret needed anything.
async fn bring(
    shared: &Shared,
    signer: &Signer,
    term: Term,
    (key, record): (&Key, &Arc<Record>),
    root: &State,
) -> Result<bool, String> {
    let secret = record::parse(&*seal::open(record, Some(&*shared.keys))?);
    let says = signer.verify(&tokensecrets::token(&secret), root);
    let says = says.and_then(|said| serde_json::from_slice(&said).ok());
    let id = uuid::Uuid::new_v4().to_string();
    let command = match tokensecrets::need(&secret, says.as_ref(), root, shared.now(), id) {
        Need::Nothing => return Ok(false),
        Need::Removal => {
            let context = Context::new(shared.now(), 0, Arc::new(shared.config.settings.clone()));
            let Some(command) = emit::delete(key, record, &context) else { return Ok(false) };
            command
        }
        Need::Token(claims) => {
            let said = serde_json::to_vec(&claims).map_err(|error| error.to_string())?;
            let token = signer.sign(&said, claims.exp).await?;
            let full = tokensecrets::filled(&secret, &token, &claims, &shared.trust.bundles().client);
            let kind = Kinds::builtin().by_resource("", "secrets").ok_or("Secret is no kind")?;
            let put = record::put(kind, &full).map_err(|error| error.to_string())?;
            let ops = vec![Op::put(seal::seal_put(put, &*shared.keys)?)];
            Command { expects: vec![Expect::revision(key.clone(), record.revision)], ops, ..Command::default() }
        }
    };
    let command = Command { time_ms: shared.now().as_millisecond(), ..command };
    // Refused: somebody wrote it meanwhile, which wakes this again.
    shared.replica.propose_as_leader(term, command).await.map(|_| true).map_err(|error| error.to_string())
}
