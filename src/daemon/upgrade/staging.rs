//! Receives and verifies binaries, and reads them for other machines.
//!
//! **Invariant:** a file gets its staged name only when its size and checksum are right, and it is executable only if
//! it has also identified itself as hactl on this machine.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use ring::digest::{Context, SHA256};
use rpc::machine::{self, ByteStream, CHUNK_BYTES, ELF_HEADER_BYTES, MAX_BINARY_BYTES, MachineError};
use rpc::pb;

use super::agent::blocking;
use super::directory::{CHECKSUM_CHARS, INCOMING, UpgradeDirectory, remove_file, sync};
use super::host::UpgradeHost;
use crate::error::ErrorContextExt;

/// Maximum number of staged binaries. Another one replaces the oldest.
const MAX_STAGED: usize = 4;
/// Number of bytes that are written and synced at once. A large backlog would delay the syncs of the Raft log.
const BATCH_BYTES: usize = 2 << 20;
/// Timeout for the next chunk. It is below the sender's, so that a dead sender does not outlast one that waits for it.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
const MIB: u64 = 1 << 20;

/// Checks that `sha256` is a checksum, and therefore safe in a file name.
pub(super) fn check_checksum(sha256: &str) -> Result<(), MachineError> {
    if sha256.len() == CHECKSUM_CHARS && sha256.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
        return Ok(());
    }
    Err(MachineError::rejected("the checksum must be 64 lower-case hexadecimal digits"))
}

/// Returns the checksum of a file's remaining content. Blocks.
pub(super) fn hash(mut file: impl Read) -> io::Result<String> {
    let mut digest = Context::new(&SHA256);
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hex::encode(digest.finish())),
            count => digest.update(&buffer[..count]),
        }
    }
}

/// Returns the number of bytes that can be stored in `directory` while `reserve` bytes stay free. Blocks.
pub(super) fn free_bytes(directory: &UpgradeDirectory, reserve: u64) -> Result<u64, MachineError> {
    let stat = nix::sys::statvfs::statvfs(directory.parent())
        .with_context(|| format!("cannot read the free space of {}", directory.parent().display()))?;
    Ok(stat.blocks_available().saturating_mul(stat.fragment_size()).saturating_sub(reserve))
}

/// One request to stage a binary. Only one may run at a time.
pub(super) struct Staging<'a> {
    pub directory: UpgradeDirectory,
    pub host: &'a dyn UpgradeHost,
    pub request: pb::StageBinaryRequest,
    /// The number of bytes that must stay free.
    pub reserve: u64,
    /// Whether this machine may execute the binary.
    pub may_execute: bool,
}

impl Staging<'_> {
    /// Stages the binary. It must not be cancelled, because it cleans up after a failure.
    pub async fn run(self, content: ByteStream) -> Result<pb::StagedBinary, MachineError> {
        check_checksum(&self.request.sha256)?;
        let staged = self.directory.staged_file(&self.request.sha256);
        let incoming = self.directory.file(INCOMING);
        let existing = staged.clone();
        if blocking(move || Ok(existing.exists())).await? {
            return self.verify(staged).await;
        }
        let directory = self.directory.clone();
        let result = async {
            self.receive(content).await?;
            let verified = self.verify(incoming.clone()).await?;
            let directory = directory.clone();
            let incoming = incoming.clone();
            blocking(move || {
                for oldest in directory.staged()?.iter().rev().skip(MAX_STAGED - 1) {
                    remove_file(&directory.staged_file(oldest))?;
                }
                directory.allocate_record()?;
                base::fs::rename(&incoming, &staged).with_context(|| format!("cannot create {}", staged.display()))?;
                Ok(())
            })
            .await?;
            Ok::<_, MachineError>(verified)
        }
        .await;
        if result.is_err() {
            let removed = blocking(move || {
                remove_file(&incoming)?;
                // This fails, as it should, if the directory holds other files.
                let _ = fs::remove_dir(directory.path());
                Ok(())
            });
            if let Err(error) = removed.await {
                tracing::warn!(%error, "failed to remove an incomplete binary");
            }
        }
        result
    }

    /// Writes the content to the incoming file, and checks its size and checksum.
    async fn receive(&self, mut content: ByteStream) -> Result<(), MachineError> {
        let directory = self.directory.clone();
        let size = self.request.size;
        let reserve = self.reserve;
        if size > MAX_BINARY_BYTES {
            return Err(MachineError::rejected(format!("the binary is larger than {} MiB", MAX_BINARY_BYTES / MIB)));
        }
        let mut writer = blocking(move || IncomingFile::create(directory, size, reserve)).await?;
        let mut received = 0;
        let mut is_complete = false;
        while !is_complete {
            let mut batch = Vec::with_capacity(BATCH_BYTES + CHUNK_BYTES);
            while batch.len() < BATCH_BYTES && !is_complete {
                let next = tokio::time::timeout(CHUNK_TIMEOUT, content.try_next()).await;
                match next.map_err(|_| MachineError::unavailable("the transfer of the binary stalled"))?? {
                    Some(chunk) => batch.extend_from_slice(&chunk),
                    None => is_complete = true,
                }
            }
            received += batch.len() as u64;
            if received > size {
                return Err(MachineError::rejected(format!("the binary is larger than the announced {size} bytes")));
            }
            writer = blocking(move || writer.append(&batch)).await?;
        }
        if received < size {
            return Err(MachineError::rejected(format!("the binary is truncated: {received} of {size} bytes arrived")));
        }
        let actual = hex::encode(writer.digest.finish());
        let wanted = &self.request.sha256;
        if actual != *wanted {
            return Err(MachineError::rejected(format!("the binary has the checksum {actual}, not {wanted}")));
        }
        Ok(())
    }

    /// Checks a complete file's architecture, and executes it if this machine is going to run it.
    async fn verify(&self, path: PathBuf) -> Result<pb::StagedBinary, MachineError> {
        let rejected = |error: machine::BinaryError| MachineError::rejected(format!("the binary {error}"));
        let file = path.clone();
        let (header, metadata) = blocking(move || {
            let read = File::open(&file).and_then(|file| {
                let mut header = Vec::new();
                (&file).take(ELF_HEADER_BYTES as u64).read_to_end(&mut header)?;
                Ok((header, file.metadata()?))
            });
            Ok(read.with_context(|| format!("cannot read {}", file.display()))?)
        })
        .await?;
        let architecture = machine::elf_architecture(&header).map_err(rejected)?;
        let local = machine::local_architecture();
        let mut staged = pb::StagedBinary {
            sha256: self.request.sha256.clone(),
            size: metadata.len(),
            architecture: architecture.to_owned(),
            build: None,
        };
        if architecture != local && !self.request.for_distribution {
            return Err(MachineError::rejected(format!(
                "the binary is for {architecture}, and the machine is {local}; use hactl-linux-{local}"
            )));
        }
        if architecture == local && self.may_execute {
            set_permissions(&path, Permissions::from_mode(0o755)).await?;
            match self.host.query_version(path.clone()).await {
                Ok(version) => staged.build = Some(version.into()),
                Err(error) => {
                    set_permissions(&path, metadata.permissions()).await?;
                    return Err(rejected(error));
                }
            }
        }
        Ok(staged)
    }
}

async fn set_permissions(path: &Path, permissions: Permissions) -> Result<(), MachineError> {
    let path = path.to_owned();
    blocking(move || {
        fs::set_permissions(&path, permissions).with_context(|| format!("cannot change {}", path.display()))?;
        Ok(sync(&path)?)
    })
    .await
}

/// A binary that is being received. Its functions block.
struct IncomingFile {
    directory: UpgradeDirectory,
    file: File,
    digest: Context,
    /// The number of bytes that must stay free.
    reserve: u64,
}

impl IncomingFile {
    fn create(directory: UpgradeDirectory, size: u64, reserve: u64) -> Result<Self, MachineError> {
        let path = directory.file(INCOMING);
        remove_file(&path)?;
        check_space(&directory, size, reserve)?;
        directory.create()?;
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
        let file = file.with_context(|| format!("cannot create {}", path.display()))?;
        Ok(Self { directory, file, digest: Context::new(&SHA256), reserve })
    }

    fn append(mut self, data: &[u8]) -> Result<Self, MachineError> {
        check_space(&self.directory, data.len() as u64, self.reserve)?;
        self.digest.update(data);
        let written = self.file.write_all(data).and_then(|()| self.file.sync_data());
        written.with_context(|| format!("cannot write {}", self.directory.file(INCOMING).display()))?;
        Ok(self)
    }
}

fn check_space(directory: &UpgradeDirectory, size: u64, reserve: u64) -> Result<(), MachineError> {
    let free = free_bytes(directory, 0)?;
    if free >= size.saturating_add(reserve) {
        return Ok(());
    }
    Err(MachineError::failed(format!(
        "not enough disk space in {}: {} MiB are free, and the binary needs {} MiB plus the disk-reserve of {} MiB; \
         free some space there",
        directory.parent().display(),
        free / MIB,
        size.div_ceil(MIB),
        reserve / MIB
    )))
}

/// Returns the content of a staged binary.
pub(super) async fn read(directory: &UpgradeDirectory, sha256: &str) -> Result<ByteStream, MachineError> {
    check_checksum(sha256)?;
    let file = tokio::fs::File::open(directory.staged_file(sha256)).await.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => not_staged(sha256),
        _ => read_error(&error),
    })?;
    Ok(tokio_util::io::ReaderStream::with_capacity(file, 4 * CHUNK_BYTES).map_err(|error| read_error(&error)).boxed())
}

fn read_error(error: &io::Error) -> MachineError {
    MachineError::failed(format!("cannot read the staged binary: {error}"))
}

pub(super) fn not_staged(sha256: &str) -> MachineError {
    MachineError::rejected(format!("the binary {sha256} is not staged"))
}
