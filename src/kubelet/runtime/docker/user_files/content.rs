//! Limits the content of a user file by what it costs dockerd to parse it.
//!
//! dockerd keeps every line that matches the user or a group, and an attacker can make all lines match. A line then
//! takes up to 96 bytes besides its text, and each field or member up to 24. The size alone therefore says little: a
//! file of short lines costs 50 times as much as a list of real users.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::path::Path;

use rustix::fs::{Mode, OFlags};

use super::{Defect, file_size};

/// Maximum size of each file, in bytes.
pub const MAX_BYTES: u64 = 3 << 20;
/// Maximum number of lines of each file.
pub const MAX_LINES: usize = 30_000;
/// Maximum number of fields and members of each file. Each ends with a colon, a comma or its line.
pub const MAX_FIELDS: usize = 300_000;

/// The lines and fields in the parts of a file that have been read.
#[derive(Default)]
pub struct Counts {
    lines: usize,
    fields: usize,
}

impl Counts {
    /// Counts the next part of the file, and fails as soon as a limit is exceeded.
    pub(super) fn add(&mut self, part: &[u8]) -> Result<(), Defect> {
        for byte in part {
            self.lines += usize::from(*byte == b'\n');
            self.fields += usize::from(matches!(byte, b'\n' | b':' | b','));
        }
        if self.lines > MAX_LINES || self.fields > MAX_FIELDS {
            return Err(Defect::TooLarge);
        }
        Ok(())
    }
}

/// The host's `/proc/self/fd`. Through it, a file is opened only after its type is known, so a container cannot swap
/// in a device or a FIFO.
pub struct Descriptors(File);

impl Descriptors {
    /// Opens the directory. The calling thread must not have entered a container yet.
    pub fn open() -> io::Result<Self> {
        File::open("/proc/self/fd").map(Self)
    }

    /// Checks the file at `path` against the limits. Blocks.
    pub(super) fn check(&self, path: &Path) -> Result<(), Defect> {
        let handle = rustix::fs::open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty());
        let handle = File::from(handle.map_err(|_| Defect::Unreadable)?);
        let bytes = file_size(&handle.metadata().map_err(|_| Defect::Unreadable)?)?;
        if bytes > MAX_BYTES {
            return Err(Defect::TooLarge);
        }

        // Without `NONBLOCK`, the call would wait for a lease that the container holds.
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = rustix::fs::openat(&self.0, handle.as_raw_fd().to_string(), flags, Mode::empty());
        let file = File::from(file.map_err(|_| Defect::Unreadable)?);
        let mut content = Vec::new();
        file.take(bytes).read_to_end(&mut content).map_err(|_| Defect::Unreadable)?;
        Counts::default().add(&content)
    }
}
