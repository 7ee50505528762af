//! Keeps a statically linked glibc from loading the name service modules of the machine that it runs on.
//!
//! glibc loads the modules that `/etc/nsswitch.conf` names, such as `resolve`, `myhostname` and `mdns`, at the first
//! look-up. They are built for the machine's own glibc, and can crash a process that contains another version. Since
//! glibc 2.34 the modules `files` and `dns` are built in.

use std::ffi::{CStr, c_char, c_int};

/// The databases that hactl or its libraries may query, each with its modules.
const DATABASES: [(&CStr, &CStr); 4] =
    [(c"hosts", c"files dns"), (c"passwd", c"files"), (c"group", c"files"), (c"services", c"files")];

unsafe extern "C" {
    /// Replaces a database's line of `/etc/nsswitch.conf` for this process; declared in `<nss.h>`.
    fn __nss_configure_lookup(database: *const c_char, modules: *const c_char) -> c_int;
}

/// Restricts look-ups to the files in `/etc` and to DNS. Call it before the first look-up.
///
/// # Errors
/// Fails if glibc cannot allocate memory.
pub fn use_builtin_modules() -> std::io::Result<()> {
    for (database, modules) in DATABASES {
        // SAFETY: both arguments are C strings that live as long as the process.
        if unsafe { __nss_configure_lookup(database.as_ptr(), modules.as_ptr()) } != 0 {
            return Err(std::io::Error::last_os_error());
        }
    }
    Ok(())
}
