//! Read-ahead: a thread reads the next items while the caller processes the current one.

use std::sync::mpsc;
use std::thread;

use kv_base::tables::loader::Loader;
use kv_base::tables::{Result, View};

/// The caller reads the first items itself, up to this number. For so few, starting a thread takes longer than reading.
const READ_INLINE: usize = 16;

/// How many items the background thread may read ahead of the caller: enough to keep both threads busy.
const PREFETCHED: usize = 4;

/// Returns a loader that reads `view` ahead on a second thread.
pub fn loader<T: Send>(view: &(dyn View + Sync)) -> Loader<'_, T> {
    Loader {
        view,
        for_each: for_each::<T>,
    }
}

/// Passes each item that `read` returns to `take`, in order, up to the first `None` or error.
fn for_each<T: Send>(
    read: &mut (dyn FnMut() -> Result<Option<T>> + Send),
    take: &mut dyn FnMut(T),
) -> Result<()> {
    for _ in 0..READ_INLINE {
        match read()? {
            Some(next) => take(next),
            None => return Ok(()),
        }
    }
    thread::scope(|scope| {
        let (ahead, ready) = mpsc::sync_channel(PREFETCHED);
        scope.spawn(move || {
            while let Some(next) = read().transpose()
                && ahead.send(next).is_ok()
            {}
        });
        ready.into_iter().try_for_each(|next| {
            take(next?);
            Ok(())
        })
    })
}
