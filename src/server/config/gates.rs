//! Resolves `--feature-gates`.

use std::collections::BTreeMap;

use super::FlagValues;
use crate::server::flags::GATES;

/// Returns the state of every gate. A gate set by name overrides `AllAlpha` and `AllBeta`.
pub fn read(typed: &FlagValues) -> Result<BTreeMap<&'static str, bool>, String> {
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
    Ok(gates)
}

#[cfg(test)]
mod tests {
    use super::super::tests::config;

    #[test]
    fn gates_follow_their_stage_unless_named() {
        let gates =
            config("--feature-gates AllAlpha=true,PriorityRequest=false,AllBeta=false").gates;
        assert!(gates["LeaseCheckpoint"] && !gates["PriorityRequest"]);
        assert!(!gates["FastLeaseKeepAlive"]);
    }
}
