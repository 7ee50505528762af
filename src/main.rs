//! The `hactl` binary. Its commands are in the library of the same name.

fn main() -> std::process::ExitCode {
    // Only this crate is compiled with the feature; see deploy/release/binary.
    if cfg!(target_feature = "crt-static")
        && let Err(error) = daemon::process::name_service::use_builtin_modules()
    {
        eprintln!("error: cannot set up name resolution: {error}");
        return std::process::ExitCode::FAILURE;
    }
    hactl::run()
}
