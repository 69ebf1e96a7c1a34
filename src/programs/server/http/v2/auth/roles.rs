//! The JSON format of v2 roles, and the permission check for a role.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{HttpError, ROOT, conflict};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Role {
    pub(crate) role: String,
    pub(crate) permissions: Permissions,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) grant: Option<Permissions>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) revoke: Option<Permissions>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Permissions {
    pub(crate) kv: Patterns,
}

/// Key patterns: an exact key, or a prefix followed by `*`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Patterns {
    pub(crate) read: Option<BTreeSet<String>>,
    pub(crate) write: Option<BTreeSet<String>>,
}

const ALL_KEYS: &str = "/*";

impl Permissions {
    pub(crate) fn all() -> Permissions {
        let all = || Some(BTreeSet::from([ALL_KEYS.to_string()]));
        let kv = Patterns {
            read: all(),
            write: all(),
        };
        Permissions { kv }
    }

    /// Removes the patterns of [`Permissions::all`].
    pub(crate) fn remove_all_keys(&mut self) {
        for patterns in [&mut self.kv.read, &mut self.kv.write]
            .into_iter()
            .flatten()
        {
            patterns.remove(ALL_KEYS);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        let empty = |set: &Option<BTreeSet<String>>| set.as_ref().is_none_or(BTreeSet::is_empty);
        empty(&self.kv.read) && empty(&self.kv.write)
    }
}

impl Role {
    pub(crate) fn root() -> Role {
        Role {
            role: ROOT.into(),
            permissions: Permissions::all(),
            ..Role::default()
        }
    }

    /// Returns true if the role permits access to the key. With `recursive`, it must permit all keys with that prefix.
    pub(crate) fn covers(&self, key: &str, writes: bool, recursive: bool) -> bool {
        let kv = &self.permissions.kv;
        let patterns = if writes { &kv.write } else { &kv.read };
        let fits = |pattern: &String| match pattern.strip_suffix('*') {
            Some(prefix) => key.starts_with(prefix),
            None => !recursive && key == pattern,
        };
        self.role == ROOT || patterns.iter().flatten().any(fits)
    }

    /// Applies the grants of `change`, then its revocations.
    pub(crate) fn merge(mut self, change: &Role) -> Result<Role, HttpError> {
        let kv = &mut self.permissions.kv;
        if let Some(Permissions { kv: granted }) = &change.grant {
            grant(&mut kv.read, &granted.read, "read")?;
            grant(&mut kv.write, &granted.write, "write")?;
        }
        if let Some(Permissions { kv: revoked }) = &change.revoke {
            revoke(&mut kv.read, &revoked.read);
            revoke(&mut kv.write, &revoked.write);
        }
        Ok(self)
    }
}

type Set = Option<BTreeSet<String>>;

fn grant(to: &mut Set, patterns: &Set, kind: &str) -> Result<(), HttpError> {
    let to = to.get_or_insert_default();
    for pattern in patterns.iter().flatten() {
        if !to.insert(pattern.clone()) {
            let text = format!("Granting duplicate {kind} permission {pattern}");
            return Err(conflict(text));
        }
    }
    Ok(())
}

fn revoke(from: &mut Set, patterns: &Set) {
    let from = from.get_or_insert_default();
    from.retain(|pattern| {
        patterns
            .as_ref()
            .is_none_or(|revoked| !revoked.contains(pattern))
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_exact_keys_or_prefixes() {
        let patterns = ["/a", "/b/*"].map(str::to_string);
        let role = Role {
            role: "r".into(),
            permissions: Permissions {
                kv: Patterns {
                    read: Some(patterns.into()),
                    write: None,
                },
            },
            ..Role::default()
        };
        let cases = [
            // Columns: key, writes, recursive, expected result.
            ("/a", false, false, true),
            ("/a", false, true, false),
            ("/a/x", false, false, false),
            ("/b/x/y", false, true, true),
            ("/b", false, false, false),
            ("/b/x", true, false, false),
        ];
        for (key, writes, recursive, covered) in cases {
            assert_eq!(
                role.covers(key, writes, recursive),
                covered,
                "{key} {writes} {recursive}"
            );
            assert!(Role::root().covers(key, writes, recursive));
        }
    }
}
