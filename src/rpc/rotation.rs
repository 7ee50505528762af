//! What the caller of a rotation is told when it loses the leader, directly or through the master that forwards it.

use std::error::Error;

use tonic::Status;

/// The message for a rotation whose progress stream ends before its last step.
pub const INTERRUPTED: &str = "the leader was lost during the rotation; run the same command again to resume";

/// Replaces the error of a broken connection with [`INTERRUPTED`]. A status that a master has sent stays as it is.
pub fn explain_interruption(status: Status) -> Status {
    // tonic reports a broken connection with several codes, but always with a source.
    if status.source().is_none() {
        return status;
    }
    Status::cancelled(INTERRUPTED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_broken_connection_counts_as_an_interruption() {
        let broken = Status::from_error(Box::new(std::io::Error::other("h2 protocol error")));
        assert_eq!(explain_interruption(broken).message(), INTERRUPTED);
        assert_eq!(explain_interruption(Status::aborted("busy")).message(), "busy");
    }
}
