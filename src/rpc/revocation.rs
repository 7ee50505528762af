//! The error with which a master tells a node that its certificate will never be accepted again.

use tonic::Status;
use tonic::metadata::MetadataValue;

const REVOKED: &str = "hactl-revoked";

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
}
