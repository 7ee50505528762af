//! `hactl version`, and `hactl --version`.

use anyhow::Result;

/// Expands to the Kubernetes version whose API hactl implements.
macro_rules! kubernetes {
    () => {
        "v1.36"
    };
}

/// The git commit that this binary was built from.
pub const COMMIT: &str = env!("HACTL_COMMIT");

/// The version text that `hactl --version` prints after the program name.
pub const VERSION_LINE: &str =
    concat!(env!("CARGO_PKG_VERSION"), " (commit ", env!("HACTL_COMMIT"), "), Kubernetes API ", kubernetes!());

/// Show the version, the commit and the Kubernetes version
#[derive(Debug, clap::Args)]
pub struct VersionArgs {
    /// Output format: `json`
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

impl VersionArgs {
    /// Prints the version as text or JSON.
    pub fn run(self) -> Result<()> {
        let (version, commit) = (env!("CARGO_PKG_VERSION"), COMMIT);
        if self.output.is_some() {
            println!("{}", serde_json::json!({ "version": version, "commit": commit, "kubernetes": kubernetes!() }));
        } else {
            println!("hactl {VERSION_LINE}");
        }
        Ok(())
    }
}
