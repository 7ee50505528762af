//! Shares the encoded watch events of large objects between all watches of one API server.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use state::Revision;

/// Maximum number of encoded watch events that are cached for slower watches.
const MAX_CACHED_EVENTS: usize = 16;

/// A cache of encoded watch events for large objects, so that a change is encoded only once for all watches.
#[derive(Clone, Default)]
pub struct EventCache(Arc<Mutex<VecDeque<CachedEvent>>>);

struct CachedEvent {
    revision: Revision,
    kind: &'static str,
    bytes: Bytes,
}

impl EventCache {
    /// Returns the event of type `kind` at a revision, and encodes it with `write` unless it is cached.
    pub fn get_or_encode(&self, revision: Revision, kind: &'static str, write: impl FnOnce(&mut Vec<u8>)) -> Bytes {
        let mut frames = self.0.lock();
        // A revision identifies one change of one object.
        if let Some(known) = frames.iter().rev().find(|frame| (frame.revision, frame.kind) == (revision, kind)) {
            return known.bytes.clone();
        }
        let mut bytes = Vec::new();
        write(&mut bytes);
        let bytes = Bytes::from(bytes);
        if frames.len() == MAX_CACHED_EVENTS {
            frames.pop_front();
        }
        frames.push_back(CachedEvent { revision, kind, bytes: bytes.clone() });
        bytes
    }
}
