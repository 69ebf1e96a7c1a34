//! Readiness notification for systemd services with `Type=notify`.
//!
//! The notification is one datagram, which is too little code to add the crate `sd-notify`.

use std::os::unix::net::{SocketAddr, UnixDatagram};

use tracing::{error, info};

/// Sends `READY=1` to `NOTIFY_SOCKET`, if it is set.
pub fn notify_init() {
    info!("notifying init daemon");
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else {
        info!("successfully notified init daemon");
        return;
    };

    let path = path.to_string_lossy();
    let address = match path.strip_prefix('@') {
        Some(name) => crate::os::abstract_socket(name),
        None => SocketAddr::from_pathname(path.as_ref()),
    };

    let sent = UnixDatagram::unbound()
        .and_then(|socket| socket.send_to_addr(b"READY=1", &address?).map(|_| ()));
    match sent {
        Ok(()) => info!("successfully notified init daemon"),
        Err(error) => error!(error = %error, "failed to notify systemd for readiness"),
    }
}
