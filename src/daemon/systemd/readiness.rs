//! Tells systemd that hactl has started, which ends `systemctl start` and `systemctl restart` with success.
//!
//! **Invariant:** the start depends on this machine alone. If it waited for a quorum, a script that starts one master
//! after the other would never get past the first.

use std::time::Duration;

use base::notify::Notifier;
use tokio_util::sync::CancellationToken;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Notifies systemd, if it listens, once each role has cancelled its token in `started`. Never returns.
pub(crate) async fn report(notifier: Option<Notifier>, started: Vec<CancellationToken>) {
    for role in started {
        role.cancelled().await;
    }

    if let Some(notifier) = notifier {
        while let Err(error) = notifier.send("READY=1", &[]) {
            tracing::warn!(%error, "failed to notify systemd of the start; retrying");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn systemd_is_notified_when_the_last_role_has_started() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("notify");
        let systemd = UnixDatagram::bind(&path).expect("bound");
        systemd.set_nonblocking(true).expect("set");
        let notifier = Notifier::new(path.as_os_str(), Duration::ZERO).expect("a socket");
        let roles = vec![CancellationToken::new(), CancellationToken::new()];
        let mut reporting = Box::pin(report(Some(notifier), roles.clone()));

        let mut message = [0; 64];
        for role in roles {
            assert!(systemd.recv(&mut message).is_err());
            role.cancel();
            assert!(reporting.as_mut().now_or_never().is_none());
        }
        let length = systemd.recv(&mut message).expect("received");
        assert_eq!(&message[..length], b"READY=1");
    }
}
