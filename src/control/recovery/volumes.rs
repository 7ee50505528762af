//! A volume keeps its claim, because its data is as it is now.

use k8s_openapi::api::core::v1::PersistentVolume;
use state::resource::CLAIMS;
use state::{Record, State};

use super::merge::{Choice, States, Versions};
use crate::object::header::ClaimHeader;
use crate::object::record;
use crate::storage;

/// Keeps a newer namespace if a claim in it has a volume.
pub(super) fn namespace(states: &States<'_>, namespace: &Versions<'_>) -> Choice {
    let is_saved = namespace.saved.is_some_and(|saved| saved.header.deletion_ms == 0);
    let mut claims = states.now.list(CLAIMS, Some(&namespace.key.name));
    let has_data = claims.any(|(key, claim)| states.live(key).is_some() && storage::volume_of(claim).is_some());
    if !is_saved && has_data { Choice::Now } else { Choice::Saved }
}

/// A deleted claim returns, and a newer one goes only if it has no volume.
pub(super) fn claim(_: &States<'_>, claim: &Versions<'_>) -> Choice {
    match claim.live {
        Some(now) if claim.saved.is_some() || !ClaimHeader::new(now).volume_name().is_empty() => Choice::Now,
        _ => Choice::Saved,
    }
}

pub(super) fn volume(states: &States<'_>, volume: &Versions<'_>) -> Choice {
    let Some(now) = volume.now else {
        // Its claim has another volume now, so this one would only be released.
        let claim = volume.saved.and_then(storage::claim_of).and_then(|key| states.restored.get(&key));
        let is_displaced = claim.is_some() && volume.saved.is_some_and(|saved| !has_claim(states.restored, saved));
        return if is_displaced { Choice::Absent } else { Choice::Saved };
    };

    let is_in_use = has_claim(states.now, now) && storage::claim_of(now).is_some_and(|key| states.live(&key).is_some());
    if is_in_use {
        // Without its object the data stays, whereas a volume without its claim would be reclaimed.
        return if has_claim(states.restored, now) { Choice::Now } else { Choice::Absent };
    }
    if volume.saved.is_some_and(|saved| has_claim(states.restored, saved)) { Choice::Saved } else { Choice::Now }
}

/// Returns whether `state` has the claim to which a volume is bound, and not only another of its name.
fn has_claim(state: &State, volume: &Record) -> bool {
    let Some(claim) = storage::claim_of(volume).and_then(|key| state.get(&key)) else { return false };
    // An unreadable volume keeps a claim of that name.
    record::decode_or_skip::<PersistentVolume>(volume)
        .is_none_or(|volume| ["", claim.header.uid.as_str()].contains(&storage::bound_uid(&volume)))
}
