//! The doctor's first finding names the cause of an outage, and none of its advice does harm.
//!
//! The rows are the causes of docs/guides/outage.md. Each hits a follower, the leader or a majority of three real members.
//! The doctor then runs with a certificate, with a password, and with no credentials. `diagnoses.sh` has the helpers.

use crate::harness::TempDir;
use crate::harness::shell::{run_isolated, text};

/// Advice that is right only for some causes. For the others, it wastes the outage or loses writes.
const RECOVERY: &str = "--recover|once with --force-new-cluster";
const NETWORK: &str = "MTU|epair the network|elieve the network|nc -vz";
const WIPE: &str = "move its data directory";

/// The findings with which the doctor says that it cannot see the cause.
const BLIND: &str = "cannot be seen from here|requires a user";

/// The texts are shell commands and regular expressions. `$hit` lists the members that the fault hits.
#[derive(Default)]
struct Cause {
    /// More flags for those members.
    flags: &'static str,
    before_the_start: &'static str,
    fault: &'static str,
    /// A part of the first finding. `HIT` stands for the name or the address of a member that is hit.
    named: &'static str,
    /// True if the doctor may instead say that it cannot see the cause, unless it has root's certificate.
    needs_root: bool,
    may_advise: &'static [&'static str],
    /// A part of the printed fix, and the commands that carry it out. drills.rs has those of the other causes.
    remedy: Option<(&'static str, &'static str)>,
}

impl Cause {
    fn run(&self, hit: &str) {
        let Cause {
            flags,
            before_the_start,
            fault,
            ..
        } = self;
        let named = self.named.replace(
            "HIT",
            &format!(r"(m|[htps:/]*10\.0\.0\.)[{}](:2379)?", hit.replace(' ', "")),
        );
        let without_root = if self.needs_root {
            format!("{named}|{BLIND}")
        } else {
            named.clone()
        };

        let harmful = [RECOVERY, NETWORK, WIPE].into_iter();
        let harmful = Vec::from_iter(harmful.filter(|advice| !self.may_advise.contains(advice)));
        let remedy = self.remedy.map_or(String::new(), |(fix, commands)| {
            format!("grep -F -- '{fix}' with_a_certificate\n{commands}\nis_one_cluster_with before")
        });

        let script = format!(
            "{}\n{}\n{}
            trap 'fail \"$BASH_COMMAND, after: $(cat with_*)\"' ERR
            hit='{hit}' flags_where_it_hits='{flags}'
            {before_the_start}
            secure_cluster
            {fault}
            await first_finding_has '{named}' with_a_certificate
            await first_finding_has '{without_root}' with_a_password
            await first_finding_has '{without_root}' with_no_credentials
            if grep -E -- '{}' with_*; then fail 'the advice does harm'; fi
            {remedy}",
            include_str!("../harness/machines.sh"),
            include_str!("drills.sh"),
            include_str!("diagnoses.sh"),
            harmful.join("|"),
        );

        let dir = TempDir::new("diagnosis");
        let output = run_isolated(&script, dir.path());
        let shown = text(&output);
        assert!(output.status.success(), "{shown}");
    }
}

macro_rules! table {
    ($($cause:ident hits $($target:ident)+ { $($field:ident: $value:expr,)+ })*) => {$(
        mod $cause {
            use super::*;

            fn cause() -> Cause {
                Cause { $($field: $value,)+ ..Cause::default() }
            }

            $(
                #[test]
                #[ignore = "full set: needs user namespaces"]
                fn $target() {
                    cause().run(members(stringify!($target)));
                }
            )+
        }
    )*};
}

fn members(target: &str) -> &'static str {
    match target {
        "follower" => "3",
        "leader" => "1",
        "majority" => "2 3",
        _ => "1 2 3",
    }
}

table! {
    crash hits follower leader majority {
        fault: "crash $hit",
        named: "HIT does not answer|No quorum: 1 of 3",
        may_advise: &[RECOVERY, NETWORK],
    }
    lost_machine hits follower leader majority {
        fault: "lose_machine $hit",
        named: "HIT does not answer|No quorum: 1 of 3",
        may_advise: &[RECOVERY, NETWORK],
    }
    real_etcd_beside_kv hits follower leader majority {
        before_the_start: "program=$REAL_ETCD/3.7/etcd",
        fault: "program=; for n in $hit; do stop $n; start $n; done",
        // A minority of kv answers only on its peer port, where the doctor has no certificate.
        named: "Some members run etcd and others kv|HIT does not answer.*Its cause cannot be seen from here",
        needs_root: true,
    }
    wrong_peer_url hits follower leader {
        fault: "await kv member update m$hit --peer-urls=https://10.0.0.$hit:2381",
        named: "The others cannot dial HIT",
    }
    broken_link hits follower leader majority {
        fault: "route 'add blackhole ADDRESS' $hit",
        named: "cannot reach",
        may_advise: &[NETWORK],
    }
    slow_link hits follower leader majority {
        fault: "congest $hit",
        named: "Peers answer too slowly|the network to the other members is slow",
        may_advise: &[NETWORK],
        remedy: Some(("--election-timeout", "flags_where_it_hits='--election-timeout=10000 --heartbeat-interval=500'
            hit='1 2 3'; restart $hit; export ETCDCTL_COMMAND_TIMEOUT=30s")),
    }
    foreign_certificate hits follower majority {
        fault: "for n in $hit; do certify 10.0.0.$n/peer /O=members '+1 year' foreign; done; restart $hit",
        named: "come from different CAs",
        needs_root: true,
    }
    expired_peer_certificate hits follower leader majority {
        fault: "expire peer $hit; for n in 2 3; do [[ $hit == *$n* ]] || restart $n; done; [[ $hit != '2 3' ]] || restart 1",
        named: "certificate of HIT has expired",
        remedy: Some(("no restart is needed", "renew peer $hit")),
    }
    expired_server_certificate hits follower leader majority {
        fault: "expire server $hit",
        named: "server.*certificate has expired",
        remedy: Some(("Replace", "renew server $hit")),
    }
    expired_client_certificate hits all {
        fault: "certify root /CN=root '+2 seconds'; certify nobody /O=clients '+2 seconds'",
        named: "client certificate .* has expired",
        remedy: Some(("new", "certify root /CN=root")),
    }
    hanging_disk hits follower leader majority {
        fault: "delay_syncs 600 $hit",
        named: "HIT makes no progress",
        remedy: Some(("It continues by itself once the disk responds", "repair_disks")),
    }
    slow_disk hits follower leader majority {
        fault: "delay_syncs 1.5 $hit",
        named: "HIT: the disk syncs writes slowly",
        remedy: Some(("what else uses the disk", "repair_disks")),
    }
    full_disk hits follower leader majority {
        before_the_start: "for n in $hit; do mkdir 10.0.0.$n/data; mount -t tmpfs -o size=96m none 10.0.0.$n/data; done",
        fault: "for n in $hit; do fallocate -l $(($(df --output=avail -B1 10.0.0.$n/data | tail -1) - 4000000)) 10.0.0.$n/data/other; done",
        named: "The disk of HIT is nearly full",
    }
    quota hits follower leader majority {
        flags: "--quota-backend-bytes=4000000 --quota-recovery=false",
        fault: "until kv alarm list | grep NOSPACE; do head -c 200000 /dev/urandom | at ${hit:0:1} put large || true; done",
        named: "has reached its quota",
    }
    overload hits follower leader majority {
        flags: "--memory-limit=64MiB",
        fault: "for n in $(seq 40); do head -c 1000000 /dev/zero | kv put large/$n || true; done;
            for client in 1 2 3; do repeat at ${hit:0:1} get --prefix large/; done",
        named: "HIT rejects .* for lack of memory",
        remedy: Some(("--memory-limit", "stop_clients; flags_where_it_hits=; restart $hit; await at ${hit:0:1} get --prefix large/ --keys-only")),
    }
    compacted_revision hits follower leader majority {
        fault: "await kv compaction 4; for n in $hit; do repeat at $n watch before --rev=2; done",
        named: "Clients of HIT ask for revisions that are compacted",
        remedy: Some(("read its keys again", "stop_clients; await at 3 get before -w fields
            await shows any value timeout 3 kv watch before --rev=$(grep -oP '\"ModRevision\" : \\K\\d+' awaited)")),
    }
    damaged_data hits follower {
        fault: "crash $hit; for file in 10.0.0.$hit/data/member/wal/*.wal; do
            dd if=/dev/urandom of=$file bs=64 seek=1 count=2 conv=notrunc; done; start $hit",
        named: "HIT had damaged data",
    }
    corrupt_alarm hits follower leader majority {
        fault: "for n in $hit; do raise_corrupt_alarm $(id_of $n); done",
        named: "Members have different data",
        may_advise: &[WIPE],
    }
    live_migration hits all {
        fault: "raise_corrupt_alarm $((0x6b760003 << 32))",
        named: "Another cluster has taken over",
    }
    second_cluster hits follower leader {
        fault: "route 'add blackhole ADDRESS' $hit; crash $hit; start_with $hit --force-new-cluster",
        named: "belong to different clusters",
    }
    truncated_key hits follower leader majority {
        fault: "for n in $hit; do truncate -s 40 10.0.0.$n/peer.key; done",
        named: "The next start of HIT would fail",
        remedy: Some(("Put back or correct the files", "renew peer $hit; await sh -c '! kv doctor | grep \"next start\"'; restart $hit")),
    }
    deleted_log hits leader {
        fault: "rm 10.0.0.$hit/data/member/wal/*.wal",
        named: "The next start of HIT would fail",
        remedy: Some(("then restart it: it gets all data", "restart $hit")),
    }
    unmounted_disk hits follower {
        flags: "--wait-for-disk=0s",
        fault: "crash $hit; mv 10.0.0.$hit/data volume; start $hit",
        named: "HIT has found its data directory empty",
        remedy: Some(("stop the member, mount the volume, and start it", "move_aside $hit; mv volume 10.0.0.$hit/data; start $hit")),
    }
}
