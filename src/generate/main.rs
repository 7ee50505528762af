//! Prints one of hactl's generated files. The script `run` beside this file writes them all.

mod crds;
mod openapi;

use anyhow::{Result, bail};

fn main() -> Result<()> {
    let text = match std::env::args().nth(1).as_deref() {
        Some("crds") => crds::generate()?,
        Some("openapi") => openapi::generate(),
        _ => bail!("usage: generate crds|openapi"),
    };
    print!("{text}");
    Ok(())
}
