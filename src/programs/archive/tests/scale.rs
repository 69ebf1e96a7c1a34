//! Archives with many histories, as after many restarts beside an idle etcd.

use rustix::time::{ClockId, clock_gettime};

use super::*;
use crate::catalog::{Chain, MAX_SEQUELS, Manifest, Moment, Test};

const HISTORIES: u32 = 1000;

fn id(number: u32) -> String {
    format!("20231114T221320Z-{number:08x}")
}

/// Returns the only chain of the history `number`. Its test has tried the next histories.
fn chain(number: u32, revision: i64, is_continued: bool) -> Chain {
    let base = Moment {
        revision,
        time_ms: time_ms(number.into()),
    };
    let sequels = (number + 1..HISTORIES).take(MAX_SEQUELS);
    let test = Test {
        time_ms: now_ms(),
        segments: 0,
        revision,
        keys: Some(1),
        compared_with: None,
        continued_in: sequels.map(|next| (id(next), is_continued)).collect(),
        error: None,
    };
    let manifest = Manifest {
        cluster_id: 7,
        history: History {
            cluster: 7,
            forks: number,
        },
        base,
        sha256: String::new(),
        key_id: None,
        oldest_change_ms: None,
    };

    Chain {
        id: id(number),
        manifest,
        checksum: String::new(),
        base_bytes: 0,
        segments: Vec::new(),
        end: base,
        newest: revision,
        test: Some(test),
        damage: None,
    }
}

/// Measures this thread's CPU time, which other tests and processes do not change.
#[track_caller]
fn within_a_second<T>(decide: impl FnOnce() -> T) -> T {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
    let start = cpu_time();
    let decision = decide();
    let used = cpu_time() - start;
    assert!(used < Duration::from_secs(1), "{used:?}");
    decision
}

#[test]
fn each_decision_about_a_thousand_histories_takes_under_a_second() {
    let archive = &Fixture::new(None).archive;
    // A history with the revision 1 began empty.
    for (revision, is_continued) in [(3, true), (3, false), (1, true)] {
        let mut catalog = Catalog::default();
        catalog.chains =
            Vec::from_iter((0..HISTORIES).map(|number| chain(number, revision, is_continued)));
        let catalog = within_a_second(|| catalog.indexed());
        let earlier = HISTORIES as usize - 1;
        let kept = if is_continued { 0 } else { earlier };

        within_a_second(|| {
            assert_has(&status::periods(&catalog), &["History 7.999"]);
            assert!(status::problems(&catalog, Duration::MAX).is_empty());
            assert_eq!(status::warnings(&catalog, "URL").len(), kept);
        });
        within_a_second(|| {
            let reason = restore::need_for_a_choice(&catalog, &Request::default());
            assert_eq!(reason.is_none(), is_continued);
            assert_eq!(restore::last_chains(&catalog).len(), HISTORIES as usize);
        });
        within_a_second(|| {
            assert!(verify::untested(archive, &catalog).is_empty());
            assert_eq!(verify::expired(&catalog, DAY).len(), earlier - kept);
        });
    }
}

#[tokio::test]
async fn new_history_repeats_no_test_of_a_continued_one() {
    let mut fixture = Fixture::new(None);
    for number in 0..4 {
        fixture.forks = number;
        let revision = 3 + i64::from(number);
        fixture.chain(revision, revision + 1).await;
        let catalog = fixture.catalog().await;
        assert!(verify::untested(&fixture.archive, &catalog).len() <= 2);
        fixture.test_chains().await;
    }
    assert_eq!(verify::expired(&fixture.catalog().await, DAY).len(), 3);
}

#[tokio::test]
async fn tests_are_read_only_back_to_the_last_one_that_has_passed() {
    let fixture = Fixture::new(None);
    let id = fixture.chain(1, 12).await;
    fixture.test_chains().await;
    let older = format!("{id}/{}{:013}.json", catalog::TEST_PREFIX, 0);
    fixture
        .archive
        .bucket
        .put(&older, "unread".into())
        .await
        .unwrap();
    assert!(fixture.catalog().await.chains[0].has_passed());

    // The failed test counts fewer segments, so only the one before it shows the loss.
    fs::remove_file(&fixture.files(&id)[2]).unwrap();
    let mut failed = fixture.catalog().await.chains.remove(0).test.unwrap();
    failed.segments -= 1;
    failed.error = Some("missing".into());
    let newer = format!(
        "{id}/{}{:013}.json",
        catalog::TEST_PREFIX,
        failed.time_ms + 1
    );
    let bucket = &fixture.archive.bucket;
    bucket
        .put(&newer, catalog::to_json(&newer, &failed))
        .await
        .unwrap();
    assert!(fixture.catalog().await.chains[0].damage.is_some());
}
