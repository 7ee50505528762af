//! Coverage-guided fuzzing of the request decoders: `make fuzz TARGET=json MINUTES=10`.
//!
//! ```text
//! corpus file ─▶ directory ─▶ libFuzzer in a child process ─▶ inputs that add coverage ─▶ corpus file
//! ```

use std::ffi::{CString, c_char, c_int};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::OnceLock;

use apiserver::fuzz::{FuzzTarget, TARGETS, words};
use libfuzzer_sys::fuzz_target;

/// The environment variable that tells a child process to run libFuzzer on the named target.
const TARGET_ENV_VAR: &str = "HACTL_FUZZ_TARGET";
/// Maximum length of a fuzz input, in bytes. Longer inputs add no coverage.
const MAX_INPUT_BYTES: usize = 4096;
/// Time limit for one fuzz input, in seconds. A slower input counts as a failure.
const INPUT_TIMEOUT_SECONDS: usize = 5;
const MAX_RSS_MEGABYTES: usize = 1024;

static TARGET: OnceLock<&FuzzTarget> = OnceLock::new();

fuzz_target!(|input: &[u8]| TARGET.get().expect("set before the search").run(input));

unsafe extern "C" {
    fn LLVMFuzzerRunDriver(
        count: *mut c_int,
        arguments: *mut *mut *mut c_char,
        test: unsafe extern "C" fn(*const u8, usize) -> c_int,
    ) -> c_int;
    fn LLVMFuzzerTestOneInput(input: *const u8, length: usize) -> c_int;
}

fn main() -> ExitCode {
    if let Some(target) = std::env::var(TARGET_ENV_VAR).ok().and_then(|name| FuzzTarget::by_name(&name)) {
        return run_libfuzzer(target);
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let given = match &arguments[..] {
        [name, minutes] => FuzzTarget::by_name(name).zip(minutes.parse::<u64>().ok()),
        _ => None,
    };
    let Some((target, minutes)) = given else {
        let names: Vec<_> = TARGETS.iter().map(|target| target.name).collect();
        eprintln!("usage: fuzz TARGET MINUTES, where TARGET is one of {}", names.join(", "));
        return ExitCode::from(2);
    };
    match fuzz_and_update_corpus(target, minutes) {
        Ok(0) => ExitCode::SUCCESS,
        Ok(broken) => {
            eprintln!(
                "{}: {broken} inputs fail; they were added to the corpus, and `cargo test -p apiserver fuzz` shows them",
                target.name
            );
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!("{}: {error}", target.name);
            ExitCode::FAILURE
        }
    }
}

/// Runs libFuzzer in this process, with this process's arguments.
fn run_libfuzzer(target: &'static FuzzTarget) -> ExitCode {
    TARGET.get_or_init(|| target);
    let mut arguments: Vec<*mut c_char> =
        std::env::args().filter_map(|argument| CString::new(argument).ok()).map(CString::into_raw).collect();
    let mut count = arguments.len() as c_int;
    arguments.push(std::ptr::null_mut());
    let mut pointer = arguments.as_mut_ptr();
    // SAFETY: the arguments have the layout of C's `argc` and `argv`, and live until the process ends.
    let code = unsafe { LLVMFuzzerRunDriver(&mut count, &mut pointer, LLVMFuzzerTestOneInput) };
    ExitCode::from(code as u8)
}

/// Fuzzes a target starting from its corpus, saves the minimized corpus, and returns the number of failing inputs.
#[expect(clippy::disallowed_methods, reason = "the files are temporary, and the fuzzer writes to the terminal")]
fn fuzz_and_update_corpus(target: &FuzzTarget, minutes: u64) -> std::io::Result<usize> {
    let work_dir = std::env::temp_dir().join(format!("hactl-fuzz-{}", target.name));
    let [all, minimized, broken] = ["all", "few", "broken"].map(|name| work_dir.join(name));
    let _ = std::fs::remove_dir_all(&work_dir);
    for directory in [&all, &minimized, &broken] {
        std::fs::create_dir_all(directory)?;
    }
    for (number, input) in target.corpus().unwrap_or_default().into_iter().enumerate() {
        std::fs::write(all.join(number.to_string()), input)?;
    }
    let dictionary = work_dir.join("dictionary");
    std::fs::write(&dictionary, words::dictionary())?;
    let fuzzer = |arguments: &[String]| {
        let mut command = Command::new(std::env::current_exe()?);
        command.env(TARGET_ENV_VAR, target.name).args(arguments).status()
    };
    let common = [
        format!("-max_len={MAX_INPUT_BYTES}"),
        format!("-timeout={INPUT_TIMEOUT_SECONDS}"),
        format!("-rss_limit_mb={MAX_RSS_MEGABYTES}"),
        format!("-artifact_prefix={}/", broken.display()),
    ];
    let with = |more: &[String]| [&common[..], more].concat();
    let searched = fuzzer(&with(&[
        format!("-max_total_time={}", minutes * 60),
        format!("-dict={}", dictionary.display()),
        "-print_final_stats=1".to_owned(),
        all.display().to_string(),
    ]))?;
    let merged = fuzzer(&with(&["-merge=1".to_owned(), minimized.display().to_string(), all.display().to_string()]))?;
    let mut corpus = if merged.success() { inputs(&minimized)? } else { inputs(&all)? };
    let found = inputs(&broken)?;
    let count = found.len();
    corpus.extend(found);
    target.save_corpus(corpus)?;
    std::fs::remove_dir_all(&work_dir)?;
    if count == 0 && !searched.success() {
        return Err(std::io::Error::other(format!("libFuzzer exited with {searched}")));
    }
    Ok(count)
}

fn inputs(directory: &Path) -> std::io::Result<Vec<Vec<u8>>> {
    let files: Vec<PathBuf> = std::fs::read_dir(directory)?.flatten().map(|entry| entry.path()).collect();
    files.iter().map(std::fs::read).collect()
}
