//! systemd's service watchdog (`sd_notify(3)`), which aborts and restarts a process that stops sending keep-alives.
//!
//! The process enables it with `WATCHDOG_USEC`, which systemd forgets at the next start. The timeout thus belongs to
//! the binary, and not to the unit, which an upgrade does not replace.

use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use base::notify::Notifier;

/// The time without a keep-alive after which systemd sends SIGABRT.
const TIMEOUT: Duration = Duration::from_secs(30);
/// A signal this close to a deadline, in seconds, is attributed to the watchdog.
const TOLERANCE_S: u64 = 3;

static FIRST_KEEP_ALIVE: OnceLock<Instant> = OnceLock::new();
/// The times of the last two keep-alives, in seconds after the first. systemd resumes a stopped process in order to
/// abort it, so one more may be sent before the signal is handled.
static SENT_S: [AtomicU64; 2] = [const { AtomicU64::new(0) }; 2];

/// The sender of keep-alives.
pub(crate) struct Watchdog(Notifier);

impl Watchdog {
    /// Returns `None` unless this is the main process of a unit that accepts notifications.
    ///
    /// # Errors
    /// Fails if `NOTIFY_SOCKET` is invalid, or no socket can be created.
    pub fn from_env() -> io::Result<Option<Self>> {
        Ok(super::notifier()?.map(Self))
    }

    /// Enables the watchdog, and restarts its timer. Never blocks.
    ///
    /// # Errors
    /// Fails if systemd does not read its socket.
    pub fn keep_alive(&self) -> io::Result<()> {
        let message = format!("WATCHDOG_USEC={}\nWATCHDOG=1", TIMEOUT.as_micros());
        self.0.send(&message, &[])?;

        let now_s = FIRST_KEEP_ALIVE.get_or_init(Instant::now).elapsed().as_secs();
        SENT_S[0].store(SENT_S[1].load(Ordering::SeqCst), Ordering::SeqCst);
        SENT_S[1].store(now_s, Ordering::SeqCst);
        Ok(())
    }
}

/// Returns whether the watchdog's timer expires about now. It is async-signal-safe.
///
/// A signal that comes much later shows that systemd was paused with the whole machine, which is no fault of hactl.
pub(crate) fn is_due() -> bool {
    let Some(first) = FIRST_KEEP_ALIVE.get() else { return false };
    let now_s = first.elapsed().as_secs();
    let mut deadlines_s = SENT_S.iter().rev().map(|sent_s| sent_s.load(Ordering::SeqCst) + TIMEOUT.as_secs());
    deadlines_s.any(|deadline_s| deadline_s.abs_diff(now_s) <= TOLERANCE_S)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;

    use super::*;

    #[test]
    fn the_process_enables_the_watchdog_and_the_unit_does_not() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("notify");
        let systemd = UnixDatagram::bind(&path).expect("bound");
        let watchdog = Watchdog(Notifier::new(path.as_os_str(), Duration::ZERO).expect("a socket"));
        watchdog.keep_alive().expect("sent");

        let mut message = [0; 64];
        let length = systemd.recv(&mut message).expect("received");
        assert_eq!(&message[..length], b"WATCHDOG_USEC=30000000\nWATCHDOG=1");
        assert!(!crate::systemd::TEMPLATE.contains("\nWatchdogSec"));
    }
}
