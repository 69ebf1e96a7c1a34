//! Drills for a bad day. Each breaks a cluster, checks what `kv health` and `kv doctor` say, and does what kv has printed.
//! At the end there must be one healthy cluster, with each acknowledged write that the remedy has promised to keep.
//!
//! The steps are shell commands, as an operator types them. `drills.sh` has their helpers.

use crate::harness::TempDir;
use crate::harness::shell::{run_isolated, text};

struct Drill {
    fault: &'static str,
    /// The exit code of `kv health`.
    health: u8,
    /// A part of the doctor's report. The remedy finds the whole report in the file `doctor`.
    doctor: &'static str,
    remedy: &'static str,
    /// The keys that each member must have afterwards.
    keeps: &'static str,
}

impl Drill {
    fn run(&self) {
        let Drill {
            fault,
            health,
            doctor,
            remedy,
            keeps,
        } = self;
        let script = format!(
            "{}\n{}
            trap 'fail \"$BASH_COMMAND, after: $(cat printed)\"' ERR; touch printed
            {fault}
            await shows {health} '' kv health
            await shows any '{doctor}' kv doctor; cp printed doctor
            {remedy}
            is_one_cluster_with {keeps}",
            include_str!("../harness/machines.sh"),
            include_str!("drills.sh"),
        );

        let dir = TempDir::new("drill");
        let output = run_isolated(&script, dir.path());
        let shown = text(&output);
        assert!(output.status.success(), "{shown}");
    }
}

macro_rules! drills {
    ($($name:ident: $drill:expr,)*) => {$(
        #[test]
        #[ignore = "full set: needs user namespaces"]
        fn $name() {
            $drill.run();
        }
    )*};
}

drills! {
    member_is_down: Drill {
        fault: "cluster $join; crash 3; write 1 meanwhile",
        health: 1,
        doctor: "with the same command as always",
        remedy: "start 3",
        keeps: "before meanwhile",
    },
    disk_is_lost: Drill {
        fault: "cluster $founders; lose_disk 3; write 1 meanwhile",
        health: 1,
        doctor: "If it has lost its disk, it gets the data from the others",
        remedy: "start 3",
        keeps: "before meanwhile",
    },
    machine_is_lost: Drill {
        fault: "cluster $join; lose_machine 3; write 1 meanwhile",
        health: 1,
        doctor: "members.md#replace-a-lost-machine",
        remedy: "start 4; ETCDCTL_ENDPOINTS=10.0.0.1:2379,10.0.0.2:2379,10.0.0.4:2379
            write 4 replaced; await kv member remove m3",
        keeps: "before meanwhile replaced",
    },
    quorum_is_down: Drill {
        fault: "cluster $join; crash 2 3",
        health: 1,
        doctor: "Start the members that are down",
        remedy: "start 2 3",
        keeps: "before",
    },
    quorum_is_gone_for_good: Drill {
        fault: "cluster $join; write 1 last; lose_machine 2 3",
        health: 1,
        doctor: "--recover",
        remedy: "logs 1 ' --recover'; paste_on 1 1.log recover
            grep -F 'Waiting up to 10s for http://10.0.0.2:2380' printed
            start 4; ETCDCTL_ENDPOINTS=10.0.0.1:2379,10.0.0.4:2379
            await shows any 'has been compacted' timeout 5 kv watch before --rev=2",
        keeps: "before last",
    },
    survivor_with_the_newest_data_has_restarted: Drill {
        fault: "cluster $join; start 4; write 4 joined; crash 2; write 1 last; crash 1 3 4; start 2; logs 2 'no quorum'",
        health: 1,
        doctor: "that line has its revision",
        remedy: r#"start 1; logs 1 'no quorum'; revision() { grep 'no quorum' $1.log | grep -oP '"revision":\K\d+' | tail -n 1; }
            (($(revision 1) >= $(revision 2))); move_aside 2 3; paste_on 1 1.log recover; start 2 3"#,
        keeps: "before joined last",
    },
    quorum_of_founders_loses_its_disks: Drill {
        fault: "ln -s $(which kv) 10.0.0.1/etcd; ln -s $(which kv) 10.0.0.2/etcd; ln -s $(which kv) 10.0.0.3/etcd
            program=./etcd; cluster $founders; write 1 last; lose_disk 2 3",
        health: 1,
        doctor: "--recover",
        remedy: "logs 1 ' --recover'; paste_on 1 1.log recover; write 1 recovered; start 2 3",
        keeps: "before last recovered",
    },
    founders_are_replaced_at_new_addresses: Drill {
        fault: "cluster $founders; lose_machine 2 3",
        health: 1,
        doctor: "--recover",
        remedy: "once 1 --recover; cp printed steps; write 1 recovered
            for n in 2 3; do grep -F \"$n:2380 is gone\" steps >step; await ssh 10.0.0.1 \"$(suggestion step remove)\"; done
            await at 1 member add m4 --peer-urls=http://10.0.0.4:2380; export $(grep ^ETCD_INITIAL_CLUSTER awaited | tr -d '\"')
            flags=; start 4; ETCDCTL_ENDPOINTS=10.0.0.1:2379,10.0.0.4:2379",
        keeps: "before recovered",
    },
    first_member_lists_only_itself: Drill {
        fault: "cluster $founders; for n in 1 2 3; do stop $n; done; flags=",
        health: 1,
        doctor: "10.0.0.1",
        remedy: "start 2; logs 2 'no quorum'; once 1 --recover && fail accepted; grep -F 'at http://10.0.0.2:2380 has data' printed
            move_aside 2 3; once 1 --recover; start 1; flags=$(grep '^ *--initial-cluster=' printed)
            start 2 3",
        keeps: "before",
    },
    emptied_members_start_before_the_recovered_one: Drill {
        fault: "cluster $founders; crash 1 2 3; once 1 --recover; move_aside 2 3; start 2 3; write 2 stray
            start 1; for n in 1 2 3; do logs $n 'another cluster runs beside this one'; done",
        health: 1,
        doctor: "belong to different clusters",
        remedy: "move_aside 2 3; write 1 recovered; start 2 3",
        keeps: "before recovered",
    },
    founders_are_gone_for_good: Drill {
        fault: "cluster $founders; lose_machine 2 3",
        health: 1,
        doctor: "--recover",
        remedy: "once 1 --recover; cp printed steps; ETCDCTL_ENDPOINTS=10.0.0.1:2379
            for n in 2 3; do grep -F \"$n:2380 is gone\" steps >step; await ssh 10.0.0.1 \"$(suggestion step remove)\"; done",
        keeps: "before",
    },
    old_member_returns_after_a_recovery: Drill {
        fault: "cluster $founders; crash 1 2 3; once 1 --recover; start 1; write 1 recovered; start 2",
        health: 1,
        doctor: "has never started",
        remedy: "logs 2 'move its data directory aside, and start it as always'; move_aside 2 3; start 2 3",
        keeps: "before recovered",
    },
    old_majority_returns_after_a_recovery: Drill {
        fault: "cluster $join; crash 1 2 3; once 1 --recover; start 1; write 1 recovered
            start 2 3; for n in 2 3; do logs $n 'permanently removed'; await is_stopped $n; done",
        health: 1,
        doctor: "10.0.0.2",
        remedy: "logs 2 'move its data directory aside, and start it as always'; move_aside 2 3; start 2 3",
        keeps: "before recovered",
    },
    old_majority_cannot_reach_the_recovered_member: Drill {
        fault: "cluster $join; crash 1 2 3; once 1 --recover; start 1; write 1 recovered
            for n in 2 3; do ip -n 10.0.0.$n route add blackhole 10.0.0.1; done; start 2 3; write 2 stray",
        health: 1,
        doctor: "different clusters",
        remedy: "paste doctor cluster-1; paste doctor cluster-2
            move_aside 2 3; for n in 2 3; do ip -n 10.0.0.$n route del blackhole 10.0.0.1; done; start 2 3",
        keeps: "before recovered",
    },
    old_member_returns_after_a_forced_start: Drill {
        fault: "cluster $founders; crash 1 2 3; start_with 1 --force-new-cluster; write 1 forced; start 2",
        health: 1,
        doctor: "10.0.0.2:2379",
        remedy: "logs 2 'it first needs a `member add`'; move_aside 2
            await kv member add m2 --peer-urls=http://10.0.0.2:2380; export $(grep ^ETCD_INITIAL_CLUSTER awaited | tr -d '\"')
            flags=; start 2; ETCDCTL_ENDPOINTS=10.0.0.1:2379,10.0.0.2:2379",
        keeps: "before forced",
    },
    two_members_are_recovered: Drill {
        fault: "cluster $founders; crash 1 2 3; once 1 --recover; once 2 --recover
            start 1; write 1 recovered; start 2; for n in 1 2; do logs $n 'another cluster runs beside this one'; done",
        health: 1,
        doctor: "belong to different clusters",
        remedy: "move_aside 2 3; start 2 3",
        keeps: "before recovered",
    },
    force_flag_stays_in_a_unit: Drill {
        fault: "cluster $join; lose_disk 2 3; crash 1; start_with 1 --force-new-cluster --raise-revision
            start 2 3; write 2 joined; write 3 joined; logs 1 'removes all other members at each start'",
        health: 0,
        doctor: "m1 runs with --force-new-cluster",
        remedy: "crash 1; start 1",
        keeps: "before joined",
    },
    quorum_is_lost_again_after_a_forced_start: Drill {
        fault: "cluster $join; lose_disk 2 3; crash 1; start_with 1 --force-new-cluster
            start 2 3; write 2 joined; write 3 joined; write 1 last; lose_disk 2 3",
        health: 1,
        doctor: "No quorum",
        remedy: "crash 1; start_with 1 --force-new-cluster; start 2 3",
        keeps: "before joined last",
    },
    backup_is_restored_over_old_data: Drill {
        fault: "cluster $founders --initial-cluster-token=other; await kv snapshot save backup.db --format=etcd --endpoints=10.0.0.1:2379
            crash 1 2 3",
        health: 1,
        doctor: "10.0.0.1",
        remedy: "once 1 --recover-from=../backup.db || paste_on 1 printed mv; once 1 --recover-from=../backup.db
            start 1; await shows any 'has been compacted' timeout 5 kv watch before --rev=2; move_aside 2 3; start 2 3",
        keeps: "before",
    },
    members_are_restored_one_by_one: Drill {
        fault: "cluster $founders; await kv snapshot save backup.db --endpoints=10.0.0.1:2379; lose_disk 1 2 3
            for n in 1 2 3; do kv restore backup.db --data-dir=10.0.0.$n/data 2>printed; done
            grep -F 'they would be three clusters' printed
            start 1; write 1 restored; start 2 3; for n in 2 3; do logs $n 'a cluster of its own'; await is_stopped $n; done",
        health: 1,
        doctor: "10.0.0.2",
        remedy: "logs 2 'add --recover once'; crash 1; once 1 --recover; start 1; write 1 recovered; move_aside 2 3
            flags=$(grep '^ *--initial-cluster=' printed); start 2 3",
        keeps: "before restored recovered",
    },
    scratch_server_does_not_stop_a_restored_member: Drill {
        fault: "cluster $founders; await kv snapshot save backup.db --endpoints=10.0.0.1:2379; lose_disk 1 2 3
            for n in 1 2; do kv restore backup.db --data-dir=10.0.0.$n/data 2>printed; done
            flags= start_with 2 --name=scratch; flags= start 3; write 2 scratch; write 3 unrelated; start 1; write 1 restored",
        health: 1,
        doctor: "different clusters",
        remedy: "crash 2 3; ETCDCTL_ENDPOINTS=10.0.0.1:2379",
        keeps: "before restored",
    },
    addresses_are_swapped: Drill {
        fault: "cluster $join; crash 1; write 2 last; crash 2 3
            swap() { mv 10.0.0.2/data swapped; mv 10.0.0.3/data 10.0.0.2; mv swapped 10.0.0.3/data; }
            swap; start 1 2 3; for n in 2 3; do logs $n 'has the data of member'; await is_stopped $n; done",
        health: 1,
        doctor: "10.0.0.2",
        remedy: "grep 'at its former address.*only copy.*move it aside' 2.log; swap; start 2 3",
        keeps: "before last",
    },
    majority_is_reverted_to_older_images: Drill {
        // The restarts give the reverted members a later term than the third one has.
        fault: "cluster $join; crash 1 2 3; for n in 1 3; do cp -a 10.0.0.$n/data image$n; done
            start 1 2 3; for n in $(seq 40); do write 2 last; done; crash 1 2 3
            for n in 1 3; do rm -r 10.0.0.$n/data; mv image$n 10.0.0.$n/data; done
            for round in 1 2 3 4 5; do crash 1 3; start 1 3; write 1 stray; done
            start 2; logs 2 'committed entries that the leader lacks'; await is_stopped 2
            crash 1 3; rm 2.log; start 2; logs 2 'committed entries that the leader lacks'; await is_stopped 2; start 1 3",
        health: 1,
        doctor: "m2 does not answer",
        remedy: "logs 2 'add --recover once'; move_aside 1 3; once 2 --recover; start 2; write 2 recovered; start 1 3",
        keeps: "before last recovered",
    },
    link_is_broken: Drill {
        fault: "cluster $join; for n in 1 3; do ip -n 10.0.0.$n route add blackhole 10.0.0.2; done; write 3 meanwhile",
        health: 1,
        doctor: "m2 cannot reach m1 or m3",
        remedy: "for n in 1 3; do ip -n 10.0.0.$n route del blackhole 10.0.0.2; done",
        keeps: "before meanwhile",
    },
    peer_url_is_wrong: Drill {
        fault: "cluster $join; await kv member update m2 --peer-urls=https://10.0.0.2:2380",
        health: 0,
        doctor: "The others cannot dial m2",
        remedy: "paste doctor 'member update'; write 2 corrected; crash 2; start 2",
        keeps: "before corrected",
    },
    member_has_a_foreign_key: Drill {
        fault: "kv cert init key; kv cert init foreign; export ETCDCTL_CLUSTER_KEY_FILE=key
            ETCDCTL_ENDPOINTS=https://10.0.0.1:2379,https://10.0.0.2:2379,https://10.0.0.3:2379
            cluster $join --cluster-key-file=../key; crash 3; start_with 3 --cluster-key-file=../foreign; write 1 meanwhile",
        health: 1,
        doctor: "come from different CAs",
        remedy: "crash 3; start 3",
        keeps: "before meanwhile",
    },
    disks_are_full: Drill {
        fault: "for n in 1 2 3; do mkdir 10.0.0.$n/data; mount -t tmpfs -o size=96m none 10.0.0.$n/data; done; cluster $join
            for n in 1 2 3; do fallocate -l $(($(df --output=avail -B1 10.0.0.$n/data | tail -1) - 4000000)) 10.0.0.$n/data/other; done",
        health: 1,
        doctor: "is nearly full, and writes fail",
        remedy: "rm 10.0.0.?/data/other",
        keeps: "before",
    },
    health_passes_once_writes_succeed_beside_a_full_disk: Drill {
        fault: "for n in 1 2; do mkdir 10.0.0.$n/data; mount -t tmpfs -o size=96m none 10.0.0.$n/data; done; cluster $join
            for n in 1 2; do fallocate -l $(($(df --output=avail -B1 10.0.0.$n/data | tail -1) - 8000000)) 10.0.0.$n/data/other; done
            await shows any 'writes fail' curl 10.0.0.1:2379/health; crash 2 3; start 3; write 1 meanwhile
            await sh -c '! curl 10.0.0.1:2379/health | grep \"writes fail\"'",
        health: 1,
        doctor: "The disk of m1 is nearly full",
        remedy: "rm 10.0.0.?/data/other; start 2",
        keeps: "before meanwhile",
    },
    quota_is_reached: Drill {
        fault: "cluster $join --quota-backend-bytes=4000000 --quota-recovery=false
            until kv alarm list | grep NOSPACE; do head -c 200000 /dev/urandom | kv put large || true; done",
        health: 1,
        doctor: "has reached its quota",
        remedy: "paste doctor compaction; paste doctor defrag; paste doctor disarm",
        keeps: "before",
    },
    data_is_damaged: Drill {
        fault: "cluster $join; write 3 last; crash 3; for file in 10.0.0.3/data/member/wal/*.wal; do
            dd if=/dev/urandom of=$file bs=64 seek=1 count=2 conv=notrunc; done; start 3; write 3 repaired",
        health: 0,
        doctor: "m3 had damaged data",
        remedy: "",
        keeps: "before last repaired",
    },
    corrupt_alarm_is_raised: Drill {
        fault: r#"cluster $join; id=$(kv member list -w fields | grep -B1 '"m3"' | grep -oP '"ID" : \K\d+')
            await curl -f 10.0.0.1:2379/v3/maintenance/alarm -d '{"action":"ACTIVATE","alarm":"CORRUPT","memberID":"'$id'"}'"#,
        health: 1,
        doctor: "alarm CORRUPT of m3",
        remedy: "await sh -c \"$(suggestion doctor save | sed 's/ITS_URL/10.0.0.3:2379/')\"
            move_aside 3; start 3; logs 3 'ready to serve'; paste doctor disarm",
        keeps: "before",
    },
    all_disks_are_lost_beside_an_archive: Drill {
        fault: "cluster $founders; TMPDIR=. kv archive run backups --interval=100ms 2>archive.log &
            await grep passed archive.log; lose_disk 1 2 3; start 1 2 3; write 1 stray
            await sh -c 'test $(kv archive status backups | grep -c \": tested\") = 2'; kill %1",
        health: 0,
        doctor: "3 of 3 members answer",
        remedy: "await shows any 'The archive has earlier data' kv doctor --archive=backups
            await shows 1 'began empty' kv archive restore backups backup.db; paste printed 'archive restore'
            cp awaited steps; cp backup.db 10.0.0.1; move_aside 1 2 3
            once 1 $(suggestion steps recover-from | cut -d' ' -f3); start 1; write 1 restored; start 2 3",
        keeps: "before restored",
    },
    keys_are_deleted: Drill {
        fault: "cluster $join; await kv del before",
        health: 0,
        doctor: "3 of 3 members answer",
        remedy: "await kv undo before --yes",
        keeps: "before",
    },
}
