//! Checks that no lease ends before its TTL, and that none outlives it by more than a grace period.

/// An acknowledged grant or renewal. The lease must not expire within `ttl` after the call.
#[derive(Clone, Copy, Debug)]
pub struct Renewal {
    pub call: u64,
    pub end: u64,
    pub ttl: u64,
}

/// The events in the lifetime of one lease. All times have the same unit.
#[derive(Clone, Debug, Default)]
pub struct Lifetime {
    pub renewals: Vec<Renewal>,
    /// When a client first requested its revocation.
    pub revoked: Option<u64>,
    /// When it was first known to be gone.
    pub gone: Option<u64>,
}

/// Checks a lease as of `now`. It may outlive its TTL or its revocation by `grace`.
pub fn check(life: &Lifetime, now: u64, grace: u64) -> Result<(), String> {
    let deadline = |renewal: &Renewal| renewal.call + renewal.ttl;
    let latest = life
        .renewals
        .iter()
        .map(|renewal| renewal.end + renewal.ttl)
        .max();
    let Some(gone) = life.gone else {
        let overdue = latest.is_some_and(|latest| latest + grace < now);
        return if overdue || life.revoked.is_some_and(|asked| asked + grace < now) {
            Err(format!("it is still there at {now}: {life:?}"))
        } else {
            Ok(())
        };
    };
    if life.revoked.is_some_and(|asked| asked <= gone) {
        return Ok(());
    }
    match life
        .renewals
        .iter()
        .find(|renewal| gone < deadline(renewal))
    {
        Some(renewal) if renewal.call > gone => Err(format!("renewed after its end: {life:?}")),
        Some(renewal) => Err(format!(
            "it ended {} too early: {life:?}",
            deadline(renewal) - gone
        )),
        None => Ok(()),
    }
}
