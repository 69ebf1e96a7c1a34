//! The values of all flags from all sources, stored under their current names.

use std::collections::{BTreeMap, BTreeSet};

use kv_net::Url;

use super::former::{FORMER, Former, Now};
use super::{FLAGS, Flag, Kind, Support, Value, find, parse_value};

/// A flag, found by its current or a former name.
#[derive(Clone, Copy)]
pub(crate) enum FoundFlag {
    Flag(&'static Flag),
    Former(&'static Former),
}

impl FoundFlag {
    pub(crate) fn find(name: &str) -> Option<FoundFlag> {
        let former = || FORMER.iter().find(|former| former.name == name);
        find(name)
            .map(FoundFlag::Flag)
            .or_else(|| former().map(FoundFlag::Former))
    }

    /// Returns true if the flag is allowed on the command line.
    pub(super) fn is_typed(self) -> bool {
        !matches!(self, FoundFlag::Flag(flag) if flag.support == Support::InFiles)
    }

    pub(crate) fn kind(self) -> Kind {
        match self {
            FoundFlag::Flag(flag) => flag.kind,
            FoundFlag::Former(former) => former.kind,
        }
    }
}

/// The values of all flags. Each is type-checked, but not otherwise validated.
#[derive(Clone, Debug)]
pub struct FlagValues {
    values: BTreeMap<&'static str, Value>,
    explicit: BTreeSet<&'static str>,
    /// The flags that were given under a name from an earlier etcd release.
    former: Vec<&'static Former>,
}

impl Default for FlagValues {
    fn default() -> FlagValues {
        let values = FLAGS.iter().map(|flag| {
            let value = parse_value(flag.kind, flag.default);
            (flag.name, value.expect("the defaults of the table parse"))
        });
        FlagValues {
            values: values.collect(),
            explicit: BTreeSet::new(),
            former: Vec::new(),
        }
    }
}

impl FlagValues {
    /// Sets a flag to a parsed value.
    fn put(&mut self, flag: &'static Flag, value: Value) {
        self.explicit.insert(flag.name);
        match (flag.kind, value) {
            // If a flag is set to an empty list of URLs, it keeps its previous value.
            (Kind::Urls, Value::Urls(urls)) if urls.is_empty() => {}
            (Kind::Gates, Value::List(more)) => {
                if let Some(Value::List(gates)) = self.values.get_mut(flag.name) {
                    gates.extend(more);
                }
            }
            (_, value) => {
                self.values.insert(flag.name, value);
            }
        }
    }

    /// Parses `given`, and sets a flag by its current or former name.
    pub(crate) fn take(&mut self, known: FoundFlag, given: &str) -> Result<(), String> {
        let given = match known {
            FoundFlag::Flag(flag) if flag.support == Support::Ignored => "true",
            _ => given,
        };
        self.put_known(known, parse_value(known.kind(), given)?);
        Ok(())
    }

    /// Sets a flag to a parsed value, by its current or former name.
    pub(crate) fn put_known(&mut self, known: FoundFlag, value: Value) {
        let former = match known {
            FoundFlag::Flag(flag) => return self.put(flag, value),
            FoundFlag::Former(former) => former,
        };
        self.former.push(former);
        let (name, value) = match (former.now, value) {
            (Now::Flag(name), value) => (name, value),
            (Now::Gate(gate), value) => {
                let on = value == Value::Bool(true);
                ("feature-gates", Value::List(vec![format!("{gate}={on}")]))
            }
            (Now::With(name, switch), value) => {
                // As in earlier etcd releases, a non-empty value for this renamed flag also turns on the boolean flag
                // of its feature.
                if value != Value::Text(String::new()) {
                    let switch = find(switch).expect("a flag of the table");
                    self.put(switch, Value::Bool(true));
                }
                (name, value)
            }
            (Now::Means(name, text), Value::Bool(true)) => (name, Value::Text(text.into())),
            (Now::Means(..) | Now::Nothing(_), _) => return,
        };
        self.put(find(name).expect("a flag of the table"), value);
    }

    /// Returns a warning for each former name that was used.
    pub(crate) fn renamed(&self) -> impl Iterator<Item = String> {
        self.former.iter().map(|former| former.advice())
    }

    /// Replaces a value without marking it as given by the user.
    pub(crate) fn replace(&mut self, name: &'static str, value: Value) {
        self.values.insert(name, value);
    }

    /// Returns true if the user set this flag, even if to its default.
    pub fn is_explicit(&self, name: &str) -> bool {
        self.explicit.contains(name)
    }

    fn value(&self, name: &str) -> &Value {
        self.values.get(name).expect("a flag of the table")
    }

    pub fn text(&self, name: &str) -> &str {
        match self.value(name) {
            Value::Text(text) => text,
            other => panic!("--{name} is not text but {other:?}"),
        }
    }

    pub fn bool(&self, name: &str) -> bool {
        match self.value(name) {
            Value::Bool(on) => *on,
            other => panic!("--{name} is not a boolean but {other:?}"),
        }
    }

    pub(crate) fn int(&self, name: &str) -> i64 {
        match self.value(name) {
            Value::Int(number) => *number,
            other => panic!("--{name} is not an integer but {other:?}"),
        }
    }

    pub(crate) fn uint(&self, name: &str) -> u64 {
        match self.value(name) {
            Value::Uint(number) => *number,
            other => panic!("--{name} is not a number but {other:?}"),
        }
    }

    /// Returns the value of a duration flag in nanoseconds.
    pub(crate) fn duration(&self, name: &str) -> i64 {
        match self.value(name) {
            Value::Duration(nanos) => *nanos,
            other => panic!("--{name} is not a duration but {other:?}"),
        }
    }

    pub(crate) fn urls(&self, name: &str) -> &[Url] {
        match self.value(name) {
            Value::Urls(urls) => urls,
            other => panic!("--{name} is not a list of URLs but {other:?}"),
        }
    }

    pub(crate) fn list(&self, name: &str) -> &[String] {
        match self.value(name) {
            Value::List(items) => items,
            other => panic!("--{name} is not a list but {other:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::line::tests::run;
    use super::super::read_environment;

    #[test]
    fn an_empty_address_list_counts_as_given_and_keeps_the_default() {
        let typed = run("--listen-client-urls=");
        assert!(typed.is_explicit("listen-client-urls"));
        assert_eq!(
            typed.urls("listen-client-urls")[0].to_string(),
            "http://localhost:2379"
        );
    }

    #[test]
    fn gates_merge() {
        let typed = run("--feature-gates LeaseCheckpoint=true --feature-gates AllBeta=false");
        assert_eq!(
            typed.list("feature-gates"),
            ["LeaseCheckpoint=true", "AllBeta=false"]
        );
    }

    #[test]
    fn former_names_set_the_current_flags() {
        let typed =
            run("--experimental-corrupt-check-time=1s --experimental-initial-corrupt-check");
        assert_eq!(typed.duration("corrupt-check-time"), 1_000_000_000);
        assert_eq!(typed.list("feature-gates"), ["InitialCorruptCheck=true"]);
        let advice = "--experimental-corrupt-check-time was renamed and still works; use --corrupt-check-time instead";
        assert_eq!(typed.renamed().next().as_deref(), Some(advice));
        let mut typed = run("");
        let name = "ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL".to_string();
        read_environment(&mut typed, &[(name, "5s".into())]).expect("a good value");
        assert_eq!(
            typed.duration("watch-progress-notify-interval"),
            5_000_000_000
        );
    }
}
