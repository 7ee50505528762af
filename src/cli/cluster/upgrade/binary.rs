//! Inspects a file that should be a hactl binary: its checksum, its architecture, its completeness and its version.

use std::fs::{File, Permissions};
use std::io::Read;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use rpc::machine::{BinaryError, MAX_BINARY_BYTES, VersionInfo, elf_architecture, local_architecture, query_version};
use rpc::pb;
use tempfile::{NamedTempFile, TempPath};

use crate::cli::output::note;

/// Size of the header of a 64-bit ELF file, in bytes.
const ELF_HEADER_BYTES: u64 = 64;
/// Size of one entry in the program header table of a 64-bit ELF file, in bytes.
const PROGRAM_HEADER_BYTES: usize = 56;
const HASH_BUFFER_BYTES: usize = 1 << 20;
/// The first bytes of files that are given by mistake, each with its description.
const OTHER_FILES: &[(&[u8], &str)] = &[
    (b"!<arch>\ndebian-binary", "a Debian package"),
    (b"\x1f\x8b", "a compressed archive"),
    (b"#!", "a script"),
    (b"<", "a web page"),
];

/// A complete executable on this machine that has passed every check that the command can make.
#[derive(Debug)]
pub struct VerifiedBinary {
    /// The path or URL for messages, without credentials.
    pub name: String,
    /// The absolute path of the file.
    pub path: PathBuf,
    /// The description for the masters.
    pub build: pb::UpgradeBinary,
    /// The downloaded file, which is deleted with this value.
    pub _download: Option<TempPath>,
}

/// Formats a size in whole mebibytes, rounded up.
pub fn mebibytes(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}

/// Creates an empty temporary file that only this user can read and execute. Blocks.
///
/// # Errors
/// Fails if the temporary directory is not writable.
pub fn temporary_executable() -> Result<NamedTempFile> {
    let created =
        tempfile::Builder::new().prefix("hactl-upgrade-").permissions(Permissions::from_mode(0o700)).tempfile();
    created.with_context(|| format!("cannot create a file in {}; set TMPDIR", std::env::temp_dir().display()))
}

/// Returns the SHA-256 checksum, in hexadecimal, and the size of the file. Blocks.
///
/// # Errors
/// Fails if it is not a readable regular file, or is larger than any hactl binary.
pub fn measure(path: &Path, name: &str) -> Result<(String, u64)> {
    let unreadable = || format!("cannot read {name}");
    let metadata = std::fs::metadata(path).with_context(unreadable)?;
    ensure!(metadata.is_file(), "{name} is not a regular file");
    ensure!(metadata.len() <= MAX_BINARY_BYTES, "{name} is larger than the limit of {}", mebibytes(MAX_BINARY_BYTES));
    let mut file = File::open(path).with_context(unreadable)?.take(metadata.len());
    let mut digest = ring::digest::Context::new(&ring::digest::SHA256);
    let mut buffer = vec![0; HASH_BUFFER_BYTES];
    loop {
        match file.read(&mut buffer).with_context(unreadable)? {
            0 => break,
            length => digest.update(&buffer[..length]),
        }
    }
    Ok((digest.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect(), metadata.len()))
}

/// Returns the architecture of a complete executable of `size` bytes. Blocks.
///
/// # Errors
/// Fails if the file is something else, or is shorter than its headers say.
pub fn check_executable(path: &Path, name: &str, size: u64) -> Result<&'static str> {
    let unreadable = || format!("cannot read {name}");
    let file = File::open(path).with_context(unreadable)?;
    let mut header = Vec::new();
    (&file).take(ELF_HEADER_BYTES).read_to_end(&mut header).with_context(unreadable)?;
    ensure!(!header.is_empty(), "{name} is empty; download it again");
    if let Some((_, kind)) = OTHER_FILES.iter().find(|(start, _)| header.starts_with(start)) {
        bail!("{name} is {kind}, not an executable; give --to the release file hactl-linux-ARCH, or its folder");
    }
    let architecture = elf_architecture(&header).map_err(|error| anyhow!("{name} {error}"))?;

    let require = |end: u64| {
        ensure!(end <= size, "{name} is truncated: it has {size} of at least {end} bytes; download it again");
        Ok(())
    };
    require(ELF_HEADER_BYTES)?;
    // The offsets are those of e_shoff, e_shentsize, e_shnum, e_phoff, e_phnum, p_offset and p_filesz in elf(5).
    require(number(&header, 40, 8).saturating_add(number(&header, 58, 2) * number(&header, 60, 2)))?;
    let table_offset = number(&header, 32, 8);
    let mut table = vec![0; number(&header, 56, 2) as usize * PROGRAM_HEADER_BYTES];
    require(table_offset.saturating_add(table.len() as u64))?;
    file.read_exact_at(&mut table, table_offset).with_context(unreadable)?;
    for segment in table.chunks(PROGRAM_HEADER_BYTES) {
        require(number(segment, 8, 8).saturating_add(number(segment, 32, 8)))?;
    }
    Ok(architecture)
}

/// Reads a little-endian number of `length` bytes.
fn number(bytes: &[u8], offset: usize, length: usize) -> u64 {
    bytes.iter().skip(offset).take(length).rev().fold(0, |number, byte| (number << 8) | u64::from(*byte))
}

/// Runs the binary with `version -o json`. Returns `None` if this machine cannot run it, which says nothing about the
/// machines of the cluster.
///
/// # Errors
/// Fails if the binary runs, but is not a hactl that supports upgrades.
pub async fn local_version(path: &Path, name: &str, architecture: &str) -> Result<Option<VersionInfo>> {
    if architecture != local_architecture() {
        return Ok(None);
    }
    let mut result = query_version(path).await;
    if matches!(&result, Err(BinaryError::Execute(error)) if error.kind() == std::io::ErrorKind::PermissionDenied) {
        // A file that was downloaded with a browser or curl is not executable.
        let original = path.to_owned();
        result = match base::task::blocking(move || executable_copy(&original)).await {
            Ok(copy) => query_version(&copy).await,
            Err(error) => Err(BinaryError::Execute(std::io::Error::other(format!("{error:#}")))),
        };
    }
    let reason = match result {
        Ok(version) => return Ok(Some(version)),
        Err(BinaryError::Execute(error)) => error.to_string(),
        Err(BinaryError::Exited { stderr, .. }) if stderr.contains("GLIBC") || stderr.contains("shared libraries") => {
            stderr
        }
        Err(error) => bail!("{name} {error}"),
    };
    note(format!("{name} cannot run on this machine ({reason}). Its version is checked on the cluster's machines."));
    Ok(None)
}

fn executable_copy(original: &Path) -> Result<TempPath> {
    let mut copy = temporary_executable()?;
    std::io::copy(&mut File::open(original)?, copy.as_file_mut()).context("cannot make an executable copy")?;
    Ok(copy.into_temp_path())
}
