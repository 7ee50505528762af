//! Tests that progress and colour appear on a terminal, and only there.

use std::path::Path;
use std::process::{Command, Stdio};

use regex::Regex;

use crate::support::{HACTL, text};

/// The example key of the age specification.
const RECOVERY_KEY: &str = "AGE-SECRET-KEY-1GFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPQ4EGAEX";
/// A command that needs no cluster, shows progress and then fails.
const RESTORE: &str = "cluster snapshot restore snapshot --recovery-key-file key --data-dir data";
const STEP: &str = "reading and checking the snapshot";

/// Runs hactl in a shell on a pseudo-terminal, and returns all that the terminal has received.
fn on_terminal(dir: &Path, variables: &str, arguments: &str) -> String {
    let mut script = Command::new("script");
    script.args(["--quiet", "--command", &format!("{variables} '{HACTL}' {arguments}"), "/dev/null"]);
    script.env_clear().env("PATH", std::env::var_os("PATH").expect("PATH")).env("TERM", "xterm").current_dir(dir);
    text(&script.stdin(Stdio::null()).output().expect("run `script` of util-linux").stdout)
}

#[test]
fn only_a_terminal_gets_progress_in_place_and_colour() {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("key"), RECOVERY_KEY).expect("written");
    std::fs::write(dir.path().join("snapshot"), "damaged").expect("written");
    let color = Regex::new("\x1b\\[[0-9;]*m").expect("a valid pattern");
    // The environment, the redirection, whether the line is redrawn, and whether there is colour.
    let cases = [
        ("", "", true, true),
        ("NO_COLOR=", "", true, true),
        ("NO_COLOR=1", "", true, false),
        ("TERM=dumb", "", false, false),
        ("", "2>&1 | cat", false, false),
    ];
    for (variables, redirection, is_redrawn, is_colored) in cases {
        let output = on_terminal(dir.path(), variables, &format!("{RESTORE} {redirection}"));
        let case = format!("{variables} {redirection}: {output:?}");
        assert!(output.contains(&format!("{STEP}\r\n")) && output.contains("error:"), "{case}");
        assert_eq!(output.contains("\r\x1b[2K"), is_redrawn, "{case}");
        assert_eq!(color.is_match(&output), is_colored, "{case}");
        assert!(is_redrawn || (!output.contains('\x1b') && output.matches(STEP).count() == 1), "{case}");

        let help = on_terminal(dir.path(), variables, &format!("--help {redirection}"));
        assert!(help.contains("Examples:"), "{help}");
        assert_eq!(help.contains('\x1b'), is_colored, "{variables} {redirection}: {help:?}");
    }
}
