//! Compresses the files of `console/assets/` and generates the table through which `console::embedded` serves them.
//!
//! **Invariant:** the output depends only on the files' names and contents, so that builds are reproducible.

use std::error::Error;
use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;

/// The folder of the console's files, relative to this package.
const ASSETS: &str = "console/assets";

#[expect(clippy::disallowed_methods, reason = "Cargo generates its output again after a failed build")]
fn main() -> Result<(), Box<dyn Error>> {
    // For a folder, Cargo checks everything below it.
    println!("cargo::rerun-if-changed={ASSETS}");
    let output = PathBuf::from(std::env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?);
    let mut names = Vec::new();
    list_files("", &mut names)?;
    names.sort();
    let mut table = String::from("&[\n");
    for (index, name) in names.iter().enumerate() {
        let content = fs::read(Path::new(ASSETS).join(name))?;
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(&content)?;
        fs::write(output.join(format!("asset-{index}.gz")), encoder.finish()?)?;
        // The tag is weak, because it is the same with and without compression.
        let etag = format!("W/\"{:016x}\"", fnv1a(&content));
        let gzip = format!("include_bytes!(concat!(env!(\"OUT_DIR\"), \"/asset-{index}.gz\"))");
        writeln!(table, "    EmbeddedAsset {{ name: {name:?}, etag: {etag:?}, gzip: {gzip} }},")?;
    }
    table.push_str("]\n");
    fs::write(output.join("assets.rs"), table)?;
    Ok(())
}

/// Adds the names of all files below `prefix`, which is empty or ends with a slash. Hidden files and editors' backups
/// are left out.
fn list_files(prefix: &str, names: &mut Vec<String>) -> Result<(), Box<dyn Error>> {
    let folder = Path::new(ASSETS).join(prefix);
    for entry in fs::read_dir(&folder).map_err(|error| format!("failed to list {}: {error}", folder.display()))? {
        let entry = entry?;
        let name = entry.file_name().into_string().map_err(|name| format!("{} is not UTF-8", name.display()))?;
        if name.starts_with('.') || name.ends_with('~') {
            continue;
        }
        if entry.file_type()?.is_dir() {
            list_files(&format!("{prefix}{name}/"), names)?;
        } else {
            names.push(format!("{prefix}{name}"));
        }
    }
    Ok(())
}

/// Returns the 64-bit FNV-1a hash, which unlike the standard library's hash is the same in every Rust version.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}
