//! The error with which a master tells a node that its certificate will never be accepted again.
//!
//! A revocation says only that the master does not know the Node, which is also true of a master that lags or was
//! restored. A *removal* adds that the master's history holds the Node's deletion. Only that stops pods.

use tonic::Status;
use tonic::metadata::MetadataValue;

const REVOKED: &str = "hactl-revoked";
const REMOVED_IN_EPOCH: &str = "hactl-removed-in-epoch";

/// Returns `PERMISSION_DENIED` for a machine that must join again, for example because its Node was deleted.
pub fn revoked(message: String) -> Status {
    let mut status = Status::permission_denied(message);
    status.metadata_mut().insert(REVOKED, MetadataValue::from_static("true"));
    status
}

/// Returns whether `status` was made by [`revoked`]. Other rejections, such as that of an expired certificate, can end.
pub fn is_revoked(status: &Status) -> bool {
    status.metadata().contains_key(REVOKED)
}

/// Adds to a revocation that the Node was deleted in the history of `epoch`, if that is known.
pub fn with_removal(mut status: Status, epoch: Option<u64>) -> Status {
    if let Some(epoch) = epoch {
        status.metadata_mut().insert(REMOVED_IN_EPOCH, epoch.into());
    }
    status
}

/// Returns the epoch that [`with_removal`] has added to `status`.
pub fn removal_epoch(status: &Status) -> Option<u64> {
    let epoch = status.metadata().get(REMOVED_IN_EPOCH)?;
    epoch.to_str().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revocation_is_recognized_after_transport_whatever_its_message() {
        for (sent, expected) in [(revoked("no".into()), true), (Status::permission_denied("n was deleted"), false)] {
            let response = sent.into_http::<()>();
            let received = Status::from_header_map(response.headers()).expect("a status");
            assert_eq!(is_revoked(&received), expected);
        }
    }

    #[test]
    fn only_a_removal_has_an_epoch_after_transport() {
        for epoch in [None, Some(7)] {
            let response = with_removal(revoked("no".into()), epoch).into_http::<()>();
            let received = Status::from_header_map(response.headers()).expect("a status");
            assert_eq!((is_revoked(&received), removal_epoch(&received)), (true, epoch));
        }
    }
}
