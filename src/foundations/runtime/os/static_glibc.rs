//! Keeps a static glibc from loading libraries of the host.
//!
//! For each lookup, glibc loads the modules that `/etc/nsswitch.conf` names, such as `myhostname`. They bring the
//! host's glibc into the process, and crash beside the static one. Only `files` and `dns` are built in. Those are also
//! the sources that etcd's static binary uses.
//!
//! glibc would also load libraries for `iconv`, for a locale, and for the flag `AI_IDN`. kv uses none of these.

#![expect(unsafe_code, reason = "the C function has no wrapper")]

use std::ffi::{CStr, c_char, c_int};

/// Each database that Rust's standard library can query, and its sources.
const DATABASES: [(&CStr, &CStr); 3] = [
    (c"hosts", c"files dns"),
    (c"passwd", c"files"),
    (c"services", c"files"),
];

unsafe extern "C" {
    fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
}

/// Runs before `main`, so that the test programs are covered too. They are static, and resolve names.
#[used]
#[unsafe(link_section = ".init_array")]
static AT_START: extern "C" fn() = use_built_in_sources;

extern "C" fn use_built_in_sources() {
    for (database, sources) in DATABASES {
        // SAFETY: both arguments are static C strings, and no other thread exists yet.
        unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
    }
}
