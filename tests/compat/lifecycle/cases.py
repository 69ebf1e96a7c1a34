"""The fixed plans, and the cases in which kv is expected to end worse than etcd."""

from dataclasses import dataclass

from plans import Plan, generate_copies


@dataclass
class Difference:
    # A regular expression for kv's logs and its failed step, which shows that this is the cause.
    evidence: str
    # The beginning of its entry in docs/differences.md.
    entry: str


# Only a plan with a mistake or a second failure may end worse, and only with one of these causes. If the evidence
# of several matches, the last one counts.
DIFFERENCES = {
    "first-start": Difference("cannot join the cluster yet|this member has no data; waiting", "A member without data cannot supply the quorum"),
    "missed-restore": Difference("other members belong to another cluster", "A member that has missed a restore"),
    "same-token": Difference("the cluster of this member runs already", "A founder does not start a new cluster"),
    "other-token": Difference('"fatal".*founded with another --initial-cluster-token', "A lone founder with the default token"),
    "founded-again": Difference("the cluster of this member runs without it", "A lone member that has stored nothing exits"),
    "restored-alone": Difference("this member is a cluster of its own", "A member that was restored alone does not start"),
    "force-refused": Difference("would become a second cluster", "A member with `--force-new-cluster` does not start"),
    "recovered": Difference("the cluster was recovered without this member", "A member exits if a cluster that was recovered from its data"),
    "copy": Difference("has the data of member .* belongs to member", "A copy of a data directory does not start"),
    "old-image": Difference("replaced by an older copy.*cannot replace it", "A member with an old disk image stops"),
    "dead-learner": Difference(
        r'(?s)"learner-id":"(\w+)".*member \1 is unreachable.*failed step: promote', "`member promote` needs a learner that responds"
    ),
    "db-is-a-directory": Difference("failed step: has-db", "`member/snap/db` is a directory"),
}

# The only cause for which such a plan may end with more histories than in etcd.
REPORTED = {"reported": Difference("another cluster runs beside this one", "a member of etcd exits, and one of kv keeps serving")}


def add(machine):
    return f"announce:{machine} start:{machine}"


def learn(machine):
    return f"announce-learner:{machine} start:{machine} promote:{machine}"


def fail_over(survivor, fenced):
    """Pacemaker's agent writes its file again for each start, and does not restart the survivor."""
    return f"kill:{fenced} flags:{survivor} force:{survivor} unforce:{survivor} drop:{fenced} {learn(fenced)} check"


THREE = "found:123 check"
KUBEADM = f"found:1 {add(2)} {add(3)} check"
LEARNERS = f"found:1 {learn(2)} {learn(3)} check"
PACEMAKER = "file:12 found:12 check"

# What the programs that manage etcd do with it. docs/reference/works-with.md lists them.
MANAGERS = {
    "bitnami-disaster-recovery": f"{THREE} save stop:123 restore:12/123 start:12 check restore:3/123 start:3 check",
    "bitnami-late-pod": f"found:12/123 check remove:3 {add(3)} check",
    "bitnami-lost-volume": f"{THREE} wipe:3 remove:3 {add(3)} check",
    "bitnami-restart": f"{THREE} stop:3 trial:3 start:3 stop:1 trial:1 start:1 check",
    "bitnami-shrink-grow": f"{THREE} {add(4)} check remove:4 stop:4 trial:4 {add(4)} check",
    "bitnami-stale-volume": f"{THREE} stop:123 wipe:12 token found:12/123 check flags:3/123 trial:3 remove:3 {add(3)} check",
    "debian-install-configure": "found:1 check restart:1 check wipe:1 found:123 check",
    "k0s-join-leave": f"{LEARNERS} restart:1 remove:1 check",
    "k0s-restore": f"{LEARNERS} save wipe:123 etcd:1 restore:1 migrate:1 start:1 {learn(2)} {learn(3)} check",
    "kubespray-grow": f"found:1 check existing:2/123 start:2 {add(2)} existing:3/123 start:3 {add(3)} check",
    "kubespray-recover-member": f"{THREE} wipe:3 remove:3 existing:123 start:3 {add(3)} check",
    "kubespray-recover-quorum": f"{THREE} save wipe:23 restore:1 existing:1 start:1 {add(2)} {add(3)} check",
    "kubespray-replace-first-node": f"{THREE} remove:1 stop:1 {add(4)} existing:234 restart:2 restart:3 check",
    "openshift-power-cut": f"{LEARNERS} kill:123 existing:1 existing:2 existing:3 start:123 check",
    "openshift-quorum-restore": f"{LEARNERS} kill:23 force:1 unforce:1 start:23 check drop:23 {learn(2)} {learn(3)} restart:1 check",
    "openshift-restore": f"{LEARNERS} save stop:123 token restore:1 start:1 check drop:23 {learn(2)} {learn(3)} check",
    "openshift-restore-single-node": "found:1 check save check restore:1/bare existing:1 start:1 check",
    "pacemaker-after-etcd": f"etcd:12 {PACEMAKER} stop:12 migrate:12 start:12 check {fail_over(1, 2)}",
    "pacemaker-failover-alternating": f"{PACEMAKER} {fail_over(1, 2)} {fail_over(2, 1)}",
    "pacemaker-failover-twice": f"{PACEMAKER} {fail_over(1, 2)} {fail_over(1, 2)}",
    "pacemaker-reboot": f"{PACEMAKER} remove:2 drop:2 {learn(2)} check restart:12 check",
    "pacemaker-restore": f"{PACEMAKER} save stop:12 restore:1 {fail_over(1, 2)}",
}

# Plans in which kv once ended worse. Some have a mistake, but none has an excuse.
FINDINGS = {
    "old-members-return-after-a-force": "found:123 check kill:123 force:1 start:23 check",
    "abandoned-recovery": (
        f"{THREE} save kill:123 force:1 unforce:1 announce-learner:2 kill:1 token restore:23/123 flags:23/123 start:23 check start:1 check"
    ),
    "old-majority-returns-beside-a-restored-member": f"{THREE} save kill:123 restore:1 start:1 check start:23 check",
    "force-after-a-restore-of-three": f"{THREE} save kill:123 restore:1/123 force:1 check",
    "forgotten-force-flag": f"{THREE} kill:123 force:1 wipe:23 {add(2)} {add(3)} check kill:123 start:1 start:23 check",
    "empty-founder-after-a-force": f"found:1 {add(2)} check kill:1 force:2 wipe:1 start:1 check",
    "empty-founder-before-a-force": f"found:1 {add(2)} check kill:2 wipe:1 start:1 force:2 check",
    "backup-beside-a-member-that-was-forced-once": (
        f"{THREE} kill:123 force:1 unforce:1 wipe:2 {add(2)} check remove:2 kill:2 restart:1 save token restore:2 flags:2 start:2 check"
    ),
    "new-token-beside-an-old-member": "found:12/123 check wipe:2 token found:23/123 check",
    "new-token-beside-a-grown-cluster": f"found:1 {add(2)} check wipe:2 token found:23/123 check",
    "force-on-a-copy": f"{THREE} kill:123 copy:12 force:2 check",
    "old-members-return-after-a-recovery": "join:123 init:1 start:123 check:123 kill:123 recover:1 start:1 start:23 check:1",
    "old-majority-runs-before-the-recovered-member": "found:123 check:123 kill:123 recover:1 start:23 start:1 check:1",
    "emptied-members-start-first": "found:123 check:123 kill:1 wipe:23 recover:1 start:23 start:1 check:123",
    "restore-beside-a-waiting-founder": "found:123 check:123 save wipe:123 start:1 recover-from:1 check:1 start:23 check:123",
    "restore-beside-a-founder-without-a-quorum": "found:123 check:123 save wipe:123 recover-from:3 start:1 start:2 wipe:2 start:3 start:2 check:123",
    "restore-on-kubeadms-third": f"{KUBEADM}:123 save wipe:123 recover-from:3 start:3 start:1 start:2 check:123",
    "kubeadms-first-starts-before-the-restore": f"{KUBEADM}:123 save wipe:123 recover-from:3 start:1 wait:2 start:3 start:2 check:123",
    "recovery-beside-a-forced-process": f"found:1 check:1 force:1 unforce:1 {add(2)} check:12 wipe:2 recover:1 start:2 check:12",
    "old-members-return-after-a-force-on-a-restore": f"{THREE} save kill:123 restore:1/123 force:1 check start:23 check",
    "restore-on-a-machine-that-was-replaced-once": f"{THREE}:123 wipe:1 start:1 check:123 save kill:123 wipe:1 recover-from:1 start:23 start:1 check:1",
    "unrelated-cluster-removes-the-same-id": "found:1 check stop:1 found:23/123 check start:1 check remove:1 check",
    "copy-of-a-lone-member": "found:1 check stop:1 copy:12 start:1 announce-learner:2 start:2 check",
    "return-to-etcd-beside-an-empty-member": "etcd:123 found:123 check stop:1 migrate:1 start:1 wipe:3 migrate:3 start:3 wait:4 stop:13 etcd:1 start:1 check",
    "return-to-etcd-beside-an-empty-founder": (
        f"etcd:123 found:1 {add(2)} {add(3)} check stop:2 migrate:2 start:2 wipe:1 migrate:1 start:1 wait:4 stop:12 etcd:2 start:2 check"
    ),
    "return-to-etcd-after-a-trial": "etcd:123 found:123 check stop:1 migrate:1 start:1 wait:2 stop:1 etcd:1 start:1 check",
    "recovery-on-a-member-that-no-founder-lists": "found:123 check:123 wipe:4 move:14 check:234 wipe:23 recover:4 start:2 start:3 check:234",
    "restore-on-a-member-that-an-added-one-does-not-list": f"found:1 {add(2)} {add(3)} remove:1 kill:1 check:23 save wipe:23 recover-from:3/23 start:3 start:2 check:23",
    "unrelated-forced-cluster-waits-at-the-same-address": (
        "found:34 wipe:3 force:4 unforce:4 announce-learner:3 token found:123 check stop:12 wipe:3 start:3 start:12 check"
    ),
    "unrelated-forced-cluster-waits-for-an-added-member": (
        "found:34 wipe:3 force:4 unforce:4 announce-learner:3 token found:12 check announce:3 stop:12 start:3 start:12 check"
    ),
    "recovery-after-all-founders-were-replaced": (
        f"found:1 {add(2)} remove:1 kill:1 {add(3)} {add(4)} remove:2 kill:2 check:34 wipe:3 recover:4 relist:4 start:3 check:34"
    ),
    "joining-member-calls-kubeadms-first": f"{KUBEADM}:123 stop:123 wipe:12 recover:3 start:123 check:123",
    "recovery-with-an-old-list": f"found:123 check:123 remove:3 kill:3 {add(4)} check:124 kill:1 wipe:24 recover:1 start:1 start:24 check:124",
}

# Nothing on a spare machine stops a cluster that serves.
BYSTANDERS = {
    "abandoned-recovery-boots-again": (
        "found:125 check:12 stop:125 force:5 unforce:5 stop:5 start:12 remove:5 announce:3 start:3 check:123 aside start:5 check:123"
    ),
    "forced-backup-with-a-members-flags": f"{THREE}:123 save check:123 aside flags:5/523 restore:5/523 force:5 check:123",
    "production-adds-a-machine-that-runs-a-forced-backup": (
        f"{THREE}:123 save check:123 aside flags:5/523 restore:5/523 force:5 back announce-learner:5 check:123"
    ),
    "image-from-before-a-promotion": (
        "found:1 announce-learner:2 start:2 check:1 keep:1 promote:2 check:12 aside flags:5 putback:1/5 start:5 restart:5 write:5 check:12"
    ),
    "image-from-before-a-promotion-starts-first": (
        "found:1 announce-learner:2 start:2 check:1 keep:1 promote:2 check:12 aside stop:12 flags:5 putback:1/5 start:5 restart:5 restart:5 "
        "start:12 wait:4 stop:5 check:12"
    ),
    "test-cluster-adds-the-address-of-its-source": (
        "found:1 check:1 save check:1 aside token flags:56 recover-from:5 start:5 start:6 announce-learner:1 check:1 restart:1 check:1"
    ),
}

# Random plans of that kind, in which members of production once exited.
COPY_SEEDS = [3, 17, 18, 19]

# One plan for each expected difference. It must end worse, with that cause.
WORSE = {
    "first-start": "found:12 check announce:3 kill:2 start:3 check",
    "same-token": f"found:1 {add(2)} check wipe:2 found:23/123 check",
    "other-token": f"found:1 {add(2)} check save kill:12 token restore:12 start:12 check wipe:1 start:1 check",
    "founded-again": f"found:1 {add(2)} check kill:12 wipe:1 start:1 start:2 check",
    "restored-alone": f"{THREE} save wipe:123 start:123 check stop:1 restore:1 start:1 check",
    "force-refused": f"{THREE} force:1 check",
    "missed-restore": "found:123 save kill:123 restore:13/123 start:13 check check start:2 check",
    "recovered": f"{THREE} save check kill:123 token restore:1 force:1 unforce:1 announce-learner:2 start:23 check",
    "copy": f"{THREE} kill:123 copy:12 start:23 check",
    "old-image": "found:12 check keep:1 check putback:1 start:1 check",
    "dead-learner": f"{THREE} announce-learner:4 start:4 check kill:4 wait:1 promote:4 check",
    "db-is-a-directory": "found:1 check has-db:1 check",
    "reported": f"{THREE} save kill:123 restore:123 start:23 check kill:23 force:1 start:23 check",
}

CASES = [Plan(name, line) for name, line in (MANAGERS | FINDINGS | BYSTANDERS).items()]
CASES += map(generate_copies, COPY_SEEDS)
CASES += [Plan(name, line, is_correct=False) for name, line in WORSE.items()]
