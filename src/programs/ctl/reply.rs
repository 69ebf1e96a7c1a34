//! The printable form of a response of the API.

/// A response that is printed as it is. The file of its command implements `Render` for it.
///
/// The wrapper is needed because both the trait and the responses belong to other crates.
pub(crate) struct Reply<'a, M>(pub(crate) &'a M);
