//! `decide.txt` is the specification of `decide`. These tests run its rows.

use super::*;

const OWN: Identity = Identity {
    cluster_id: 1,
    member_id: 2,
};

const FILES: [(&str, Files); 8] = [
    ("empty", Files::Empty),
    ("empty log", Files::EmptyLog(OWN)),
    ("data", Files::Data),
    ("diverged", Files::Diverged),
    ("damaged", Files::Damaged),
    ("outdated", Files::Outdated),
    ("replaced", Files::Replaced),
    ("failing", Files::FailingDisk),
];

fn flags() -> [(&'static str, Flags); 6] {
    let flags = |mode, is_alone, has_own_token| Flags {
        mode,
        is_alone,
        has_own_token,
    };
    [
        ("init", flags(Mode::Init, false, false)),
        ("join", flags(Mode::Join, false, false)),
        ("new", flags(Mode::New, false, false)),
        ("existing", flags(Mode::Existing, false, false)),
        ("alone", flags(Mode::New, true, false)),
        ("alone with token", flags(Mode::New, true, true)),
    ]
}

fn replies() -> Vec<(&'static str, PeerReply)> {
    let cluster = |incarnation| {
        PeerReply::Clusters(vec![ClusterInfo {
            cluster_id: 1,
            incarnation,
            ..ClusterInfo::default()
        }])
    };
    let known = |has_run, dispensable| KnownMember {
        own: OWN,
        members: Vec::new(),
        has_run,
        removed: Vec::new(),
        dispensable,
        is_awaited: false,
    };
    let [none, later, refused] = [
        PeerReply::NoCluster("".into()),
        PeerReply::Later("".into()),
        PeerReply::Refused("".into()),
    ];
    vec![
        ("not asked", PeerReply::NotAsked),
        ("no cluster", combine(vec![none.clone(), none.clone()])),
        (
            "a cluster",
            combine(vec![cluster(1), refused.clone(), cluster(1)]),
        ),
        (
            "two clusters",
            combine(vec![cluster(1), cluster(2), cluster(1)]),
        ),
        ("later", combine(vec![later.clone(), none])),
        ("refused", combine(vec![refused, later])),
        ("not founded", PeerReply::NotFounded),
        ("founded", PeerReply::Founded),
        ("listed", PeerReply::Listed(known(true, true))),
        ("needed for quorum", PeerReply::Listed(known(true, false))),
        ("other token", PeerReply::OtherToken(known(true, true))),
        (
            "other token and never ran",
            PeerReply::OtherToken(known(false, true)),
        ),
        ("other cluster", PeerReply::OtherCluster(known(true, true))),
        ("not listed", PeerReply::NotListed("".into())),
        ("removed", PeerReply::Removed),
        ("admitted", PeerReply::Admitted(OWN)),
    ]
}

fn name(action: Action) -> &'static str {
    match action {
        Action::Ask(Question::Clusters) => "ask the addresses",
        Action::Ask(Question::Founders) => "ask the founders",
        Action::Ask(Question::Address { .. } | Question::Removal(_)) => "ask for the member list",
        Action::Ask(Question::Join(_)) => "ask to join",
        Action::Ask(Question::Replace(_)) => "ask to replace",
        Action::Wait(_) => "wait",
        Action::Found => "found",
        Action::Resume => "start",
        Action::StartAs(_) => "start and receive all data",
        Action::Stop(_) => "stop",
    }
}

/// Returns the values that a cell names: a list, `any`, or `any but` and a name.
fn select<T: Clone>(all: &[(&str, T)], cell: &str) -> Vec<T> {
    let named = |wanted: &str| {
        all.iter()
            .position(|(name, _)| *name == wanted)
            .expect(wanted)
    };
    let positions = match cell.strip_prefix("any but ") {
        Some(except) => Vec::from_iter((0..all.len()).filter(|at| *at != named(except))),
        None if cell == "any" => Vec::from_iter(0..all.len()),
        None => Vec::from_iter(cell.split(", ").map(named)),
    };
    Vec::from_iter(positions.into_iter().map(|at| all[at].1.clone()))
}

/// Calls `check` with each combination that the three cells name, and its action.
fn each(cells: [&str; 3], check: impl Fn(Files, Mode, &PeerReply, &str)) {
    for files in select(&FILES, cells[0]) {
        for flags in select(&flags(), cells[1]) {
            for reply in select(&replies(), cells[2]) {
                check(
                    files,
                    flags.mode,
                    &reply,
                    name(decide(files, flags, reply.clone())),
                );
            }
        }
    }
}

#[test]
fn member_starts_as_the_table_says() {
    let table = include_str!("decide.txt").lines();
    let rows = Vec::from_iter(table.filter(|line| line.starts_with("| ")).skip(1));
    assert!(rows.len() > 20, "the table is missing");
    for row in rows {
        let cells = Vec::from_iter(row.split('|').map(str::trim));
        each(
            [cells[1], cells[2], cells[3]],
            |files, mode, reply, action| {
                assert_eq!(action, cells[4], "{row}: {files:?}, {mode:?}, {reply:?}");
            },
        );
    }
}

#[test]
fn no_answer_founds_a_cluster_with_join_or_over_files() {
    each(["any"; 3], |files, mode, reply, action| {
        let may_found = files == Files::Empty && matches!(mode, Mode::Init | Mode::New);
        assert!(
            may_found || action != name(Action::Found),
            "{files:?}, {mode:?}, {reply:?}"
        );
    });
}

#[test]
fn interrupted_init_is_repeated_like_the_first_one() {
    let founder = Identity {
        cluster_id: kv_state::cluster::cluster_id(&[OWN.member_id]),
        ..OWN
    };
    let init = select(&flags(), "init")[0];
    each(["empty", "init", "any"], |_, _, reply, first| {
        let repeated = decide(Files::EmptyLog(founder), init, reply.clone());
        assert_eq!(name(repeated), first, "{reply:?}");
    });
}

#[test]
fn no_answer_opens_unusable_files() {
    each(
        [
            "damaged, outdated, replaced, failing, diverged",
            "any",
            "any",
        ],
        |files, mode, reply, action| {
            assert_ne!(
                action,
                name(Action::Resume),
                "{files:?}, {mode:?}, {reply:?}"
            );
        },
    );
}
