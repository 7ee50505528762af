//! Sends notifications to systemd (`sd_notify(3)`), with a limit on the time for which they block.

use std::ffi::OsStr;
use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use nix::sys::socket::{ControlMessage, MsgFlags, UnixAddr, sendmsg};

/// The environment variable in which systemd names its socket.
pub const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";

/// The sender of notifications.
pub struct Notifier {
    socket: UnixDatagram,
    address: UnixAddr,
}

impl Notifier {
    /// Creates a sender to `address`, which is a path, or `@` and an abstract name. A notification blocks for at most
    /// `timeout`, which may be zero.
    ///
    /// # Errors
    /// Fails if the address is invalid, or no socket can be created.
    pub fn new(address: &OsStr, timeout: Duration) -> io::Result<Self> {
        let address = match address.as_bytes().strip_prefix(b"@") {
            Some(name) => UnixAddr::new_abstract(name)?,
            None => UnixAddr::new(address.as_bytes())?,
        };
        let socket = UnixDatagram::unbound()?;
        if timeout.is_zero() {
            socket.set_nonblocking(true)?;
        } else {
            socket.set_write_timeout(Some(timeout))?;
        }
        Ok(Self { socket, address })
    }

    /// Sends `message`, which has one `NAME=value` per line, together with `descriptors`.
    ///
    /// # Errors
    /// Fails if systemd does not read its socket in time.
    pub fn send(&self, message: &str, descriptors: &[RawFd]) -> io::Result<()> {
        let rights = [ControlMessage::ScmRights(descriptors)];
        let control: &[ControlMessage<'_>] = if descriptors.is_empty() { &[] } else { &rights };
        let data = [IoSlice::new(message.as_bytes())];
        sendmsg(self.socket.as_raw_fd(), &data, control, MsgFlags::MSG_NOSIGNAL, Some(&self.address))?;
        Ok(())
    }
}
