//! Did every lease live as long as it was promised, and no longer than it had to?

/// A grant or a renewal that was answered: nothing may end the lease within `ttl` after the call.
#[derive(Clone, Copy, Debug)]
pub struct Renewal {
    pub call: u64,
    pub end: u64,
    pub ttl: u64,
}

/// The life of one lease, in one unit of time.
#[derive(Clone, Debug, Default)]
pub struct Life {
    pub renewals: Vec<Renewal>,
    /// When somebody first asked for its end.
    pub revoked: Option<u64>,
    /// When it was first known to be gone.
    pub gone: Option<u64>,
}

/// Checks a life as of `now`. `grace` is how long after its time a lease may still be there.
pub fn check(life: &Life, now: u64, grace: u64) -> Result<(), String> {
    let deadline = |renewal: &Renewal| renewal.call + renewal.ttl;
    let latest = life
        .renewals
        .iter()
        .map(|renewal| renewal.end + renewal.ttl)
        .max();
    let Some(gone) = life.gone else {
        let overdue = latest.is_some_and(|latest| latest + grace < now);
        return match overdue || life.revoked.is_some_and(|asked| asked + grace < now) {
            true => Err(format!("it is still there at {now}: {life:?}")),
            false => Ok(()),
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
