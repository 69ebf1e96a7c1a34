//! Handles faults after which this member cannot continue: logs one line, and exits the process.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kv_interfaces::Fault;
use tracing::error;

/// The handler of fatal faults. Only the first fault is reported.
#[derive(Clone)]
pub struct Fatal(Arc<Inner>);

struct Inner {
    called: AtomicBool,
    stop: Box<dyn Fn(&Fault) + Send + Sync>,
}

impl Fatal {
    /// Logs the reason and exits with status 1.
    pub(crate) fn exit() -> Fatal {
        Fatal::new(|fault| {
            error!(error = %fault, "stopping: this member cannot continue");
            std::process::exit(1);
        })
    }

    /// Passes the fault to `stop`, for tests and for programs with their own shutdown.
    pub fn new(stop: impl Fn(&Fault) + Send + Sync + 'static) -> Fatal {
        Fatal(Arc::new(Inner {
            called: AtomicBool::new(false),
            stop: Box::new(stop),
        }))
    }

    /// Reports `fault` unless another one has been reported before.
    pub(crate) fn stop(&self, fault: &Fault) {
        if !self.0.called.swap(true, Ordering::SeqCst) {
            (self.0.stop)(fault);
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    #[test]
    fn only_the_first_fault_is_reported() {
        let reported = Arc::new(Mutex::new(Vec::new()));
        let fatal = {
            let reported = reported.clone();
            Fatal::new(move |fault| reported.lock().push(fault.to_string()))
        };
        fatal.stop(&Fault::Stopped("disk".into()));
        fatal.clone().stop(&Fault::Stopped("panic".into()));
        assert_eq!(*reported.lock(), ["disk"]);
    }
}
