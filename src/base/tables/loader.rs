//! Lets the caller of a long scan choose the thread that reads, so that the core modules start no thread.

use super::{Result, View};

/// Passes each item that the first function returns to the second one, in order, up to the first `None` or error.
type ForEach<T> =
    fn(&mut (dyn FnMut() -> Result<Option<T>> + Send), &mut dyn FnMut(T)) -> Result<()>;

/// The tables, and the function that runs a long scan over them. `kv_storage::prefetch` has a faster one.
pub struct Loader<'a, T> {
    pub view: &'a (dyn View + Sync),
    pub for_each: ForEach<T>,
}

impl<'a, T> Loader<'a, T> {
    /// Returns a loader that reads on the calling thread.
    pub fn inline(view: &'a (dyn View + Sync)) -> Loader<'a, T> {
        Loader {
            view,
            for_each: for_each_inline::<T>,
        }
    }
}

fn for_each_inline<T>(
    read: &mut (dyn FnMut() -> Result<Option<T>> + Send),
    take: &mut dyn FnMut(T),
) -> Result<()> {
    while let Some(next) = read()? {
        take(next);
    }
    Ok(())
}
