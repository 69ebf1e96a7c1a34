//! The rules of leadership as tables. Times are in milliseconds, with the default flags.

use super::*;

/// The member that decides is always `B`. So it ranks before `C` with an equal log, and after `A`.
const A: u64 = 1;
const B: u64 = 2;
const C: u64 = 3;
const D: u64 = 4;
const E: u64 = 5;

/// A fact that differs from a healthy cluster of A, B and C with equal logs, in which B follows no leader.
#[derive(Clone, Copy, Debug)]
enum Fact {
    /// D and E are voters too. It must come first.
    FiveVoters,
    SoleVoter,
    NoVote,
    Slow,
    Candidate,
    Term(u64),
    Leads,
    /// B leads, but has had no quorum since this time.
    LeadsWithoutQuorum(u64),
    Follows(u64),
    /// The last heartbeat of this leader came at time 0.
    SilentLeader(u64),
    /// This voter last answered a ping at time 0, and a later ping has failed.
    Down(u64),
    /// This voter last answered a ping at time 0, and the next ping has not failed yet.
    Late(u64),
    /// Only pings get from B to this voter.
    LinkFault(u64),
    /// The requests of this voter do not reach B.
    Unanswered(u64),
    /// This voter reaches only B.
    Isolated(u64),
    Abstains(u64),
    LongerLog(u64),
    ShorterLog(u64),
}

use Fact::*;

fn at(millis: u64) -> Uptime {
    Uptime(Duration::from_millis(millis))
}

fn log_end(index: u64) -> Option<LogId> {
    Some(LogId { term: 1, index })
}

fn voter(evidence: &mut Evidence, id: u64) -> &mut Voter {
    let mut others = evidence.others.iter_mut();
    others.find(|voter| voter.id == id).expect("a voter")
}

fn pong(evidence: &mut Evidence, id: u64) -> &mut Pong {
    voter(evidence, id).pong.as_mut().expect("it answers")
}

fn evidence(millis: u64, facts: &[Fact]) -> Evidence {
    let healthy = |id| Voter {
        id,
        pong: Some(Pong {
            last: log_end(10),
            reached: vec![A, B, C, D, E],
            ..Pong::default()
        }),
        answered: Some(at(millis)),
        has_link_fault: false,
    };
    let mut evidence = Evidence {
        now: at(millis),
        timing: Timing::default(),
        own: B,
        log_end: log_end(10),
        view: Leadership::default(),
        leader_contact: None,
        is_voter: true,
        is_candidate: false,
        is_slow: false,
        others: vec![healthy(A), healthy(C)],
    };

    for fact in facts {
        let view = &mut evidence.view;
        match *fact {
            FiveVoters => evidence.others.extend([healthy(D), healthy(E)]),
            SoleVoter => evidence.others.clear(),
            NoVote => evidence.is_voter = false,
            Slow => evidence.is_slow = true,
            Candidate => evidence.is_candidate = true,
            Term(term) => view.term = term,
            Leads => (view.leader, view.leads, view.is_live) = (B, true, true),
            LeadsWithoutQuorum(since) => {
                (view.leader, view.leads, view.lost) = (B, true, Some(at(since)));
            }
            Follows(id) => (view.leader, view.is_live) = (id, true),
            SilentLeader(id) => (view.leader, evidence.leader_contact) = (id, Some(at(0))),
            Down(id) => {
                let voter = voter(&mut evidence, id);
                (voter.pong, voter.answered) = (None, Some(at(0)));
            }
            Late(id) => voter(&mut evidence, id).answered = Some(at(0)),
            LinkFault(id) => voter(&mut evidence, id).has_link_fault = true,
            Unanswered(id) => pong(&mut evidence, id).unanswered = true,
            Isolated(id) => pong(&mut evidence, id).reached = vec![B],
            Abstains(id) => pong(&mut evidence, id).abstains = true,
            LongerLog(id) => pong(&mut evidence, id).last = log_end(11),
            ShorterLog(id) => pong(&mut evidence, id).last = log_end(9),
        }
    }
    evidence
}

/// The time of a round of pings, what B knows then, and what it must do.
type Round = (u64, &'static [Fact], &'static str);

fn check(cases: &[(&str, &[Round])]) {
    for (rule, rounds) in cases {
        let mut memory = Memory::default();
        for (millis, facts, expected) in *rounds {
            let decision = after_pings(&mut memory, &evidence(*millis, facts));
            let actions = [
                (decision.begins_step_down, "log"),
                (decision.pauses, "pause"),
                (decision.abstains, "abstain"),
                (decision.campaigns, "campaign"),
            ];
            let taken = actions.iter().filter(|(is_taken, _)| *is_taken);
            let taken: Vec<&str> = taken.map(|(_, name)| *name).collect();
            assert_eq!(taken.join(" "), *expected, "{rule}, at {millis} ms");
        }
    }
}

#[test]
#[rustfmt::skip]
fn leader_steps_down_only_for_a_voter_that_could_do_better() {
    const STEPS_DOWN: &str = "log pause abstain";
    check(&[
        ("a healthy leader stays", &[(0, &[Leads], "")]),
        ("a sole voter stays", &[(0, &[SoleVoter, Leads], "")]),
        ("one working follower is enough", &[(0, &[Leads, LinkFault(A)], "")]),
        ("its port is blocked", &[(0, &[Leads, Unanswered(A), Unanswered(C)], STEPS_DOWN)]),
        ("its entries do not arrive", &[(0, &[Leads, LinkFault(A), LinkFault(C)], STEPS_DOWN)]),
        ("no follower could do better", &[(0, &[Leads, LinkFault(A), LinkFault(C), Isolated(A), Isolated(C)], "")]),
        ("a follower never pauses", &[(0, &[Follows(A), LinkFault(A), LinkFault(C)], "")]),
        ("a leader that removes itself does not count itself", &[(0, &[Leads, NoVote, LinkFault(A)], STEPS_DOWN)]),
        ("late pings prove nothing while heartbeats are answered", &[(5000, &[Leads, Late(A), Late(C)], "")]),
        ("only one of four followers answers, and it reaches the others", &[
            (999, &[FiveVoters, Leads, Down(C), Down(D), Down(E)], ""),
            (1000, &[FiveVoters, Leads, Down(C), Down(D), Down(E)], STEPS_DOWN),
        ]),
        ("a leader that is cut off pauses until a majority answers, and does not abstain", &[
            (2999, &[LeadsWithoutQuorum(1000), Down(A), Down(C)], ""),
            (3000, &[LeadsWithoutQuorum(1000), Down(A), Down(C)], "pause"),
            (11_000, &[LeadsWithoutQuorum(1000), Down(A), Down(C)], "pause"),
            (11_050, &[LeadsWithoutQuorum(1000), Down(C), LongerLog(A)], ""),
        ]),
    ]);
}

#[test]
#[rustfmt::skip]
fn pause_and_abstention_last_as_long_as_the_others_need() {
    const BROKEN: &[Fact] = &[Leads, LinkFault(A), LinkFault(C)];
    const STEP_DOWN: Round = (1000, BROKEN, "log pause abstain");
    check(&[
        ("without a successor, it pauses for 7 s and sends for 3 s", &[
            STEP_DOWN,
            (7999, BROKEN, "pause abstain"),
            (8000, BROKEN, "abstain"),
            (10_999, BROKEN, "abstain"),
            (11_000, BROKEN, "pause abstain"),
        ]),
        ("a false alarm ends the pause", &[STEP_DOWN, (1500, &[Leads], "abstain")]),
        ("a pause that has cost the quorum runs to its end", &[
            STEP_DOWN,
            (2500, &[LeadsWithoutQuorum(2000)], "pause abstain"),
            (7999, &[LeadsWithoutQuorum(2000)], "pause abstain"),
            (8000, &[LeadsWithoutQuorum(2000)], "abstain"),
            (11_000, &[LeadsWithoutQuorum(2000)], "abstain"),
        ]),
        ("a pause that began without a quorum ends with the evidence", &[
            STEP_DOWN,
            (1500, &[LeadsWithoutQuorum(500)], "abstain"),
        ]),
        ("a successor ends the pause, and the former leader abstains for 30 s", &[
            STEP_DOWN,
            (2500, &[Follows(A)], "abstain"),
            (30_999, &[SilentLeader(A)], "abstain"),
            (31_000, &[SilentLeader(A)], "campaign"),
        ]),
    ]);
}

#[test]
#[rustfmt::skip]
fn only_the_best_voter_campaigns_early() {
    check(&[
        ("not with a live leader", &[(2000, &[Follows(C), ShorterLog(A)], "")]),
        ("not before the others accept candidates", &[
            (1149, &[SilentLeader(A)], ""),
            (1150, &[SilentLeader(A)], "campaign"),
        ]),
        ("the smaller ID comes first", &[(2000, &[SilentLeader(C)], "")]),
        ("the longer log comes first", &[(2000, &[SilentLeader(A), LongerLog(C)], "")]),
        ("the log counts before the ID", &[(2000, &[SilentLeader(C), ShorterLog(A)], "campaign")]),
        ("a voter that abstains is no rival", &[(2000, &[SilentLeader(C), Abstains(A)], "campaign")]),
        ("an isolated voter is no rival", &[(2000, &[FiveVoters, SilentLeader(C), Isolated(A)], "campaign")]),
        ("but it is one while the cluster starts", &[(2000, &[FiveVoters, Isolated(A)], "")]),
        ("a cluster starts without waiting", &[(0, &[Down(A)], "campaign")]),
        ("a silent leader is no part of the majority", &[(2000, &[SilentLeader(A), Down(C)], "")]),
        ("not while its own work is delayed", &[(2000, &[SilentLeader(A), Slow], "")]),
        ("not without a vote", &[(2000, &[NoVote, ShorterLog(A)], "")]),
        ("not as the sole voter", &[(2000, &[SoleVoter], "")]),
        ("campaigns are half a timeout apart, or a whole one for a candidate", &[
            (0, &[Down(A)], "campaign"),
            (499, &[Down(A)], ""),
            (500, &[Down(A)], "campaign"),
            (1499, &[Down(A), Candidate], ""),
            (1500, &[Down(A), Candidate], "campaign"),
        ]),
        ("the election of a transfer is not disrupted", &[
            (0, &[Follows(A), Term(1)], ""),
            (100, &[Down(A), Term(2)], ""),
            (599, &[Down(A), Term(2)], ""),
            (600, &[Down(A), Term(2)], "campaign"),
        ]),
    ]);
}

#[test]
fn dead_leader_is_replaced_only_if_a_majority_has_lost_it() {
    // A response has the voter's ID, its last index, and the leader that is connected to it. B's last index is 10.
    type Response = (u64, u64, u64);
    // Columns: the number of voters, the responses, the voters before B.
    let cases: [(usize, &[Response], Option<u32>); 7] = [
        (3, &[(C, 10, 0)], Some(0)),
        (3, &[(C, 11, 0)], Some(1)),
        (3, &[(C, 10, A)], None),
        (3, &[], None),
        (5, &[(C, 10, 0)], None),
        (5, &[(C, 11, 0), (D, 11, 0), (E, 9, 0)], Some(2)),
        (5, &[(C, 10, 0), (D, 10, 0), (E, 10, A)], None),
    ];
    for (voters, responses, expected) in cases {
        let to_pong = |&(id, index, leader): &Response| {
            let pong = Pong {
                last: log_end(index),
                leader,
                ..Pong::default()
            };
            (id, pong)
        };
        let pongs: Vec<_> = responses.iter().map(to_pong).collect();
        let before = voters_before(rank(B, log_end(10)), A, voters, &pongs);
        assert_eq!(before, expected, "{voters} {responses:?}");
    }

    // Columns: the leader that B follows by its turn, whether B is slow, whether it campaigns.
    let turns = [
        (Some(A), false, true),
        (Some(A), true, false),
        (Some(C), false, false),
        (None, false, false),
    ];
    for (followed, is_slow, expected) in turns {
        let campaigns = replaces_dead_leader(A, followed, is_slow);
        assert_eq!(campaigns, expected, "{followed:?} {is_slow}");
    }
}

#[test]
#[rustfmt::skip]
fn unfit_leader_hands_over_but_not_back_and_forth() {
    let fit = Fitness::default();
    // Columns: the leader's fitness, the time since its last transfer, the reason to hand over.
    let cases = [
        (fit, None, None),
        (Fitness { unapplied: 1000, ..fit }, None, None),
        (Fitness { unapplied: 1001, ..fit }, None, Some("this leader has many entries left to apply")),
        (Fitness { is_damaged: true, ..fit }, None, Some("this leader's data is damaged")),
        (Fitness { is_disk_low: true, ..fit }, Some(13_999), None),
        (Fitness { is_disk_low: true, ..fit }, Some(14_000), Some("the disk of this leader is nearly full")),
        (Fitness { is_stalled: true, ..fit }, Some(500), Some("this leader is stalled")),
    ];
    for (fitness, since, expected) in cases {
        let reason = hands_over(fitness, since.map(Duration::from_millis), Timing::default());
        assert_eq!(reason, expected, "{fitness:?} {since:?}");
    }
}

#[test]
fn successor_is_fit_and_has_the_longest_log() {
    assert_eq!(successors(vec![(A, 12), (C, 9), (D, 10)]), [A, D, C]);

    // Columns: unfit, near the end of the log, can take over.
    let cases = [
        (false, true, true),
        (true, true, false),
        (false, false, false),
    ];
    for (unfit, is_near, expected) in cases {
        let pong = Pong {
            unfit,
            ..Pong::default()
        };
        assert_eq!(can_take_over(&pong, is_near), expected, "{unfit} {is_near}");
    }
}
