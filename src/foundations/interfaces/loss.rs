//! What a recovery loses. Each message that suggests one includes its sentence, which `tests/cli/suggestions` checks.

/// For `--recover` and `--force-new-cluster`.
pub const RECOVER_LOSS: &str = "A recovery loses the writes that only the other members have";

/// For `--recover-from`.
pub const RESTORE_LOSS: &str = "A restore loses all writes after the snapshot";
