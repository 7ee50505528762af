//! `hactl version`, `hactl --version`, and the warning of a build that is not optimized.

use anyhow::Result;

use super::output::print_warning;

/// Expands to the Kubernetes version whose API hactl implements.
macro_rules! kubernetes {
    () => {
        "v1.36"
    };
}

/// The git commit that this binary was built from.
pub const COMMIT: &str = env!("HACTL_COMMIT");

/// The URL of the folder that holds the release files of this build, without a final slash; empty if there is none.
pub const RELEASE_URL: &str = env!("HACTL_RELEASE_URL");

/// The version text that `hactl --version` prints after the program name.
pub const VERSION_LINE: &str =
    concat!(env!("CARGO_PKG_VERSION"), " (commit ", env!("HACTL_COMMIT"), "), Kubernetes API ", kubernetes!());

/// Whether this binary was built with the release profile. The optimization level of this crate does not show that.
const IS_OPTIMIZED: bool = !cfg!(debug_assertions);

/// Prints a warning to stderr unless this binary was built with the release profile.
pub fn warn_if_unoptimized() {
    if !IS_OPTIMIZED {
        print_warning(
            "this binary is not optimized, so it is too slow for production and for benchmarks\n\
             To get an optimized one, run `make build`, `make bench` or `make cluster OPTIMIZED=1`.",
        );
    }
}

/// Show the version, the commit and the Kubernetes version
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Show the version of this binary
  hactl version

  # Print it as JSON
  hactl version -o json")]
pub struct VersionArgs {
    /// Output format: `json`, which adds the architecture, the versions of the state and the wire protocol, the
    /// data format, the release URL, and whether the binary is optimized
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

impl VersionArgs {
    /// Prints the version as text or JSON.
    pub fn run(self) -> Result<()> {
        if self.output.is_some() {
            // Machines read this during an upgrade, with an empty environment, and so does install.sh, which
            // does not separate stderr from it.
            let info = rpc::machine::VersionInfo::local(env!("CARGO_PKG_VERSION"), COMMIT, state::VERSION);
            let mut json = serde_json::to_value(info)?;
            json["kubernetes"] = kubernetes!().into();
            json["dataFormat"] = state::DATA_FORMAT.into();
            json["releaseUrl"] = RELEASE_URL.into();
            json["optimized"] = IS_OPTIMIZED.into();
            println!("{json}");
        } else {
            println!("hactl {VERSION_LINE}");
            warn_if_unoptimized();
        }
        Ok(())
    }
}
