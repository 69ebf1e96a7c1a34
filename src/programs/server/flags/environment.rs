//! Reads flags from `ETCD_*` environment variables.

use std::collections::BTreeSet;

use kv_interfaces::Reason;
use kv_text::{go, secrets};

use super::former::FORMER;
use super::{FLAGS, Flag, FlagValues, FoundFlag};

/// Returns the name of a flag's environment variable.
fn variable(flag: &str) -> String {
    format!("ETCD_{}", flag.to_uppercase().replace('-', "_"))
}

/// An `ETCD_*` variable that was used or ignored. It is reported in the log.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Note {
    Used { name: String, value: String },
    Unknown(String),
    Unset,
}

/// An error in the environment variables.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Conflict {
    /// A flag is set both by its variable and on the command line.
    Shadowed(String),
    Invalid(Reason),
}

/// Returns the flags that have a variable. `--host` has none, because scripts set `ETCD_HOST` for clients.
fn with_variables() -> impl Iterator<Item = &'static Flag> {
    FLAGS.iter().filter(|flag| flag.name != "host")
}

/// Returns true if `name` is the variable of a flag that is on the command line.
pub(crate) fn is_shadowed(typed: &FlagValues, name: &str) -> bool {
    let mut given = with_variables().filter(|flag| (flag.is_explicit)(typed));
    given.any(|flag| variable(flag.name) == name)
}

/// Sets flags from `ETCD_` variables. Setting both a flag and its variable is an error.
pub(crate) fn read_environment(
    typed: &mut FlagValues,
    environment: &[(String, String)],
) -> Result<Vec<Note>, Conflict> {
    let mut notes = Vec::new();
    let mut known = BTreeSet::new();
    let current = with_variables().map(|flag| (flag.name, FoundFlag::Flag(flag)));
    let former = FORMER
        .iter()
        .map(|former| (former.name, FoundFlag::Former(former)));

    for (name, flag) in current.chain(former).filter(|(_, flag)| flag.is_typed()) {
        let name = variable(name);
        let value = environment.iter().find(|(key, _)| *key == name);
        known.insert(name.clone());
        let Some((_, value)) = value else { continue };

        match flag {
            FoundFlag::Flag(flag) if flag.name == "version" => notes.push(Note::Unset),
            FoundFlag::Flag(flag) if (flag.is_explicit)(typed) => {
                return Err(Conflict::Shadowed(name));
            }
            _ if value.is_empty() => {}
            // This variable belongs to a flag of an earlier release, so current etcd does not know it. If the command
            // line sets the flag that replaced it, ignore the variable without an error.
            FoundFlag::Former(former)
                if former.flag().is_some_and(|flag| (flag.is_explicit)(typed)) =>
            {
                notes.push(Note::Unknown(secrets::assignment(&name, value)));
            }
            _ => {
                let taken = typed.take(flag, value);
                taken.map_err(|reason| invalid(&name, value, reason))?;
                let value = secrets::redact(&name, value);
                notes.push(Note::Used { name, value });
            }
        }
    }

    known.extend(["ETCD_UNSUPPORTED_ARCH".into(), "ETCD_VERIFY".into()]);
    notes.extend(
        environment
            .iter()
            .filter(|(key, _)| key.starts_with("ETCD_") && !known.contains(key))
            .map(|(key, value)| Note::Unknown(secrets::assignment(key, value))),
    );
    Ok(notes)
}

fn invalid(name: &str, value: &str, reason: Reason) -> Conflict {
    let quoted = go::quote(value.as_bytes());
    Conflict::Invalid(reason.context(format!("invalid value {quoted} for {name}")))
}

#[cfg(test)]
mod tests {
    use super::super::line::tests::run;
    use super::*;

    #[test]
    fn variables_set_flags_that_were_not_given() {
        let variables = |list: &[(&str, &str)]| -> Vec<(String, String)> {
            list.iter()
                .map(|(key, value)| (key.to_string(), value.to_string()))
                .collect()
        };
        let mut typed = run("--name b");
        let notes = read_environment(
            &mut typed,
            &variables(&[
                ("ETCD_DATA_DIR", "d"),
                ("ETCD_WAL_DIR", ""),
                ("ETCD_WHAT", "1"),
                ("HOME", "/"),
            ]),
        );
        assert_eq!(typed.data_dir, "d");
        assert_eq!(
            notes,
            Ok(vec![
                Note::Used {
                    name: "ETCD_DATA_DIR".into(),
                    value: "d".into()
                },
                Note::Unknown("ETCD_WHAT=1".into()),
            ])
        );
        for value in ["", "a", "b"] {
            let conflict =
                read_environment(&mut run("--name b"), &variables(&[("ETCD_NAME", value)]));
            assert_eq!(conflict, Err(Conflict::Shadowed("ETCD_NAME".into())));
        }
        let bad = read_environment(
            &mut run(""),
            &variables(&[("ETCD_HEARTBEAT_INTERVAL", "abc")]),
        );
        let message = r#"invalid value "abc" for ETCD_HEARTBEAT_INTERVAL: parse error"#;
        assert_eq!(bad, Err(Conflict::Invalid(message.into())));
    }

    #[test]
    fn etcd_host_is_ignored() {
        let mut typed = run("");
        let notes = read_environment(&mut typed, &[("ETCD_HOST".into(), "etcd:2379".into())]);
        assert_eq!(notes, Ok(vec![Note::Unknown("ETCD_HOST=etcd:2379".into())]));
        assert!(typed.host.is_empty());
    }
}
