//! Test restores, `kv archive verify`, and the retention that depends on their results.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use kv_client::history::Point;
use kv_cmdline::Failure;
use kv_output::Reporter;
use kv_snapshot_files::scratch::Scratch;
use serde_json::json;

use super::bucket::Bucket;
use super::catalog::{self, Catalog, Chain, MANIFEST, STARTED, TEST_PREFIX, Test};
use super::replay::Replayer;
use super::{Archive, DAY, Error, Location, Result, age, now_ms};

/// An older test permits no deletion, because the chain may have been damaged since.
const TEST_VALIDITY: Duration = Duration::from_secs(60 * 60);

/// Download and replay each chain, and compare it with the next snapshot
///
/// Changes nothing. Uses TMPDIR, which needs space for four times the database.
#[derive(Debug, Args)]
#[command(override_usage = "verify <url> [options]")]
pub(super) struct Verify {
    #[command(flatten)]
    location: Location,

    /// Test only this chain
    #[arg(long, value_name = "ID")]
    chain: Option<String>,
}

impl Verify {
    pub(super) async fn run(self, reporter: Reporter) -> std::result::Result<(), Failure> {
        verify(&self.location.open()?, self.chain.as_deref(), reporter).await
    }
}

/// Tests the chain `id` or all chains, and prints those that pass.
pub(super) async fn verify(
    archive: &Archive,
    id: Option<&str>,
    reporter: Reporter,
) -> std::result::Result<(), Failure> {
    let catalog = Catalog::read(&archive.bucket).await?;
    let broken = catalog.broken.iter().filter(|_| id.is_none());
    let mut problems: Vec<String> = broken.map(|(_, reason)| reason.clone()).collect();
    let mut cause = None;

    for chain in catalog.select(id)? {
        let next = comparable(archive, &catalog, chain);
        match test(archive, chain, next).await {
            Ok((compared, _)) => {
                let revision = chain.end.revision;
                let equal_to = compared.map(|next| &next.id);
                let mut text = format!("{}: restorable up to revision {revision}", chain.id);
                if let Some(next) = equal_to {
                    text += &format!(", and equal to the base of {next}");
                }
                let json = json!({ "chain": chain.id, "revision": revision, "equal_to": equal_to });
                reporter.result(text, json)?;
            }
            Err(error) => {
                problems.push(error.to_string());
                cause = cause.or(Failure::from(error).cause);
            }
        }
    }

    if problems.is_empty() {
        Ok(())
    } else {
        Err(Failure::caused(cause, problems.join("\n")))
    }
}

/// Returns the next chain whose base has a revision that `chain` has too.
fn comparable<'a>(archive: &Archive, catalog: &'a Catalog, chain: &'a Chain) -> Option<&'a Chain> {
    let mut readable = catalog
        .after(chain)
        .filter(|next| archive.key(next).is_ok());
    readable.find(|next| chain.covers(Point::Revision(next.manifest.base.revision)))
}

/// Replays all of `chain`, and compares it with the base of `next` on the way. Returns `next` if it was compared,
/// and the state at the end.
async fn test<'a>(
    archive: &'a Archive,
    chain: &'a Chain,
    mut next: Option<&'a Chain>,
) -> Result<(Option<&'a Chain>, Replayer<'a>)> {
    if let Some(damage) = &chain.damage {
        return Err(Error::Damaged(damage.clone()));
    }

    let mut replayer = Replayer::load(archive, chain, Scratch::new()?).await?;
    if let Some(other) = next {
        replayer
            .advance(Point::Revision(other.manifest.base.revision))
            .await?;
        match Replayer::load(archive, other, Scratch::new()?).await {
            // The test of that chain reports the damage.
            Err(Error::Damaged(_)) => next = None,
            loaded => replayer.compare(&loaded?).await?,
        }
    }

    replayer.advance(Point::Revision(i64::MAX)).await?;
    Ok((next, replayer))
}

/// Returns the chains of later histories that may continue the data at the end of `chain`.
fn readable_sequels<'a>(archive: &Archive, catalog: &'a Catalog, chain: &Chain) -> Vec<&'a Chain> {
    let mut sequels = catalog.sequels(chain);
    sequels.retain(|next| archive.key(next).is_ok());
    sequels
}

/// Returns for each of `sequels` whether its base has all keys of `end`.
async fn find_keys(
    archive: &Archive,
    end: &Replayer<'_>,
    sequels: Vec<&Chain>,
) -> Result<BTreeMap<String, bool>> {
    let mut found = BTreeMap::new();
    for next in sequels {
        let has_all = match Replayer::load(archive, next, Scratch::new()?).await {
            // The test of that chain reports the damage.
            Err(Error::Damaged(_)) => false,
            loaded => end.is_contained_in(&loaded?).await?,
        };
        found.insert(next.id.clone(), has_all);
    }
    Ok(found)
}

/// Returns the chains that have changed since their last test, or that can now be compared.
pub(super) fn untested<'a>(archive: &Archive, catalog: &'a Catalog) -> Vec<&'a Chain> {
    let needs_test = |chain: &&Chain| {
        let next = comparable(archive, catalog, chain).map(|next| &next.id);
        let sequels = readable_sequels(archive, catalog, chain);
        let is_current = |test: &Test| {
            let was_tried = |next: &&Chain| test.continued_in.contains_key(&next.id);
            let knows_sequels = test.error.is_some()
                || catalog.is_continued(chain.manifest.history)
                || sequels.iter().all(was_tried);
            test.segments == chain.segments.len()
                && test.compared_with.as_ref() == next
                && knows_sequels
        };
        archive.key(chain).is_ok() && !chain.test.as_ref().is_some_and(is_current)
    };
    catalog.chains.iter().filter(needs_test).collect()
}

/// Tests `chain`, and stores the result. Returns why the test has failed. Stores nothing if the test could not be run.
pub(super) async fn test_and_record(
    archive: &Archive,
    catalog: &Catalog,
    chain: &Chain,
) -> Result<Option<String>> {
    let next = comparable(archive, catalog, chain);
    let mut continued_in = BTreeMap::new();
    let (compared, keys, error) = match test(archive, chain, next).await {
        Ok((compared, end)) => {
            continued_in =
                find_keys(archive, &end, readable_sequels(archive, catalog, chain)).await?;
            (compared, Some(end.keys().await), None)
        }
        Err(Error::Damaged(reason)) => (next, None, Some(reason)),
        Err(error) => return Err(error),
    };

    let result = Test {
        time_ms: now_ms(),
        segments: chain.segments.len(),
        revision: chain.end.revision,
        keys,
        compared_with: compared.map(|next| next.id.clone()),
        continued_in,
        error,
    };
    let path = format!("{}/{TEST_PREFIX}{:013}.json", chain.id, result.time_ms);
    archive
        .bucket
        .put(&path, catalog::to_json(&path, &result))
        .await?;

    // The base of `next` was damaged after its own test.
    if let Some(next) = next.filter(|next| compared.is_none() && next.has_passed()) {
        Box::pin(test_and_record(archive, catalog, next)).await?;
    }
    Ok(result.error)
}

/// Returns the folders that may be deleted. A chain must have ended more than `keep` ago, and a later chain
/// must have just passed its test. Nothing expires while the archiver follows a replaced cluster.
pub(super) fn expired(catalog: &Catalog, keep: Duration) -> Vec<&str> {
    let is_misled = catalog.return_to_a_replaced_cluster().is_some();
    let is_recent = |test: &Test| age(test.time_ms) < TEST_VALIDITY;
    let has_just_passed =
        |chain: &&Chain| chain.has_passed() && chain.test.as_ref().is_some_and(is_recent);
    let newest_first = catalog.chains.iter().rev();
    let just_passed = Vec::from_iter(newest_first.filter(has_just_passed));

    let is_expired = |chain: &&Chain| {
        let replaces = |later: &&Chain| {
            let began_later = later.manifest.base.time_ms > chain.manifest.base.time_ms;
            let is_behind = later.manifest.history == chain.manifest.history
                && later.end.revision < chain.end.revision;
            began_later && !is_behind
        };
        let is_old = !keep.is_zero() && age(chain.end.time_ms) > keep;
        is_old && just_passed.iter().any(replaces) && !may_be_the_only_copy(catalog, chain)
    };
    let chains = catalog
        .chains
        .iter()
        .filter(|chain| !is_misled && is_expired(chain))
        .map(|chain| &chain.id[..]);

    // Another archiver may still upload the base of a younger remnant.
    let remnants = catalog
        .remnants
        .iter()
        .filter(|(_, changed_ms)| age(*changed_ms) > DAY);
    chains.chain(remnants.map(|(id, _)| &id[..])).collect()
}

/// Returns true if no tested chain of its history ends later, and no other history is known to continue its data.
/// A later chain that contradicts this one counts as neither.
fn may_be_the_only_copy(catalog: &Catalog, chain: &Chain) -> bool {
    let history = chain.manifest.history;
    let mut others = catalog.chains_of(history);
    let is_superseded = others.any(|other| other.has_passed() && other.end > chain.end);
    chain.is_contradicted() || !is_superseded && !catalog.is_continued(history)
}

/// Deletes a chain. If that is interrupted, the rest is a remnant, and not a damaged chain.
pub(super) async fn delete(bucket: &Bucket, id: &str) -> Result<()> {
    bucket.delete(id, &[STARTED, MANIFEST]).await
}
