//! Resolves `--feature-gates`.

use super::FlagValues;
use crate::flags::GATES;

/// The feature gates that change kv's behaviour. Each field is named after etcd's gate.
#[derive(Clone, Debug)]
pub(crate) struct Gates {
    pub(crate) compact_hash_check: bool,
    pub(crate) initial_corrupt_check: bool,
    pub(crate) lease_checkpoint: bool,
    pub(crate) set_member_local_addr: bool,
    /// True if the member reports that it is not serving during a defragmentation.
    pub(crate) stop_grpc_service_on_defrag: bool,
    /// The name, stage and state of all of etcd's gates, for the metrics.
    pub(crate) reported: Vec<(&'static str, &'static str, bool)>,
}

/// Returns the state of every gate. A gate set by name overrides `AllAlpha` and `AllBeta`.
pub(crate) fn read(typed: &FlagValues) -> Result<Gates, String> {
    let given = |gate: &str| {
        let last_first = typed.feature_gates.iter().rev();
        let mut pairs = last_first.filter_map(|item| item.split_once('='));
        pairs.find_map(|(name, on)| (name == gate).then_some(on == "true"))
    };

    let mut gates = GATES.to_vec();
    for (name, stage, on) in &mut gates {
        let all = match *stage {
            "ALPHA" => given("AllAlpha"),
            "BETA" => given("AllBeta"),
            _ => None,
        };
        *on = given(name).or(all).unwrap_or(*on);
    }

    let is_on = |gate: &str| gates.iter().any(|&(name, _, on)| name == gate && on);
    if is_on("LeaseCheckpointPersist") && !is_on("LeaseCheckpoint") {
        return Err(
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint"
                .into(),
        );
    }

    Ok(Gates {
        compact_hash_check: is_on("CompactHashCheck"),
        initial_corrupt_check: is_on("InitialCorruptCheck"),
        lease_checkpoint: is_on("LeaseCheckpoint"),
        set_member_local_addr: is_on("SetMemberLocalAddr"),
        stop_grpc_service_on_defrag: is_on("StopGRPCServiceOnDefrag"),
        reported: gates,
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
