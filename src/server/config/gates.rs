//! Resolves `--feature-gates`.

use std::collections::BTreeMap;

use super::FlagValues;
use crate::server::flags::GATES;

/// The feature gates that change kv's behaviour. Each field is named after etcd's gate.
#[derive(Clone, Debug)]
pub struct Gates {
    pub compact_hash_check: bool,
    pub initial_corrupt_check: bool,
    pub lease_checkpoint: bool,
    pub set_member_local_addr: bool,
    /// True if the member reports that it is not serving during a defragmentation.
    pub stop_grpc_service_on_defrag: bool,
    /// The name, stage and state of all of etcd's gates, for the metrics.
    pub reported: Vec<(&'static str, &'static str, bool)>,
}

/// Returns the state of every gate. A gate set by name overrides `AllAlpha` and `AllBeta`.
pub fn read(typed: &FlagValues) -> Result<Gates, String> {
    let mut gates: BTreeMap<&'static str, bool> =
        GATES.iter().map(|(name, _, on)| (*name, *on)).collect();
    let given: Vec<(&str, bool)> = typed
        .list("feature-gates")
        .iter()
        .filter_map(|gate| gate.split_once('='))
        .map(|(name, on)| (name, on == "true"))
        .collect();
    for (all, stage) in [("AllAlpha", "ALPHA"), ("AllBeta", "BETA")] {
        if let Some((_, on)) = given.iter().rev().find(|(name, _)| *name == all) {
            let staged = GATES.iter().filter(|(_, of, _)| *of == stage);
            gates.extend(staged.map(|(name, ..)| (*name, *on)));
        }
    }
    for (name, on) in given {
        if let Some((gate, ..)) = GATES.iter().find(|(gate, ..)| *gate == name) {
            gates.insert(gate, on);
        }
    }
    if gates["LeaseCheckpointPersist"] && !gates["LeaseCheckpoint"] {
        return Err(
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint"
                .into(),
        );
    }
    let reported = GATES
        .iter()
        .map(|&(name, stage, _)| (name, stage, gates[name]));
    Ok(Gates {
        compact_hash_check: gates["CompactHashCheck"],
        initial_corrupt_check: gates["InitialCorruptCheck"],
        lease_checkpoint: gates["LeaseCheckpoint"],
        set_member_local_addr: gates["SetMemberLocalAddr"],
        stop_grpc_service_on_defrag: gates["StopGRPCServiceOnDefrag"],
        reported: reported.collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::super::tests::config;

    #[test]
    fn gates_follow_their_stage_unless_named() {
        let gates =
            config("--feature-gates AllAlpha=true,PriorityRequest=false,AllBeta=false").gates;
        assert!(gates.lease_checkpoint);
        assert!(
            gates
                .reported
                .contains(&("PriorityRequest", "ALPHA", false))
        );
        assert!(
            gates
                .reported
                .contains(&("FastLeaseKeepAlive", "BETA", false))
        );
    }
}
