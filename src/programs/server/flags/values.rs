//! Sets flags by their current or former names.

use kv_interfaces::Reason;
use kv_text::units::Unit;

use super::former::{FORMER, Former, Now};
use super::{Flag, FlagValues, Kind, Support, Value, find, parse_value};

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

    /// Returns the unit of the flag's value. That of a number is named in its help.
    fn unit(self) -> Option<Unit> {
        let FoundFlag::Flag(flag) = self else {
            return None;
        };
        let names =
            |unit: &str| matches!(flag.kind, Kind::Int | Kind::Uint) && flag.help.contains(unit);
        match flag.kind {
            Kind::Duration => Some(Unit::Duration),
            _ if names(", in bytes") => Some(Unit::Bytes),
            _ if names(", in seconds") => Some(Unit::Seconds),
            _ if names(", in milliseconds") => Some(Unit::Milliseconds),
            _ => None,
        }
    }

    pub(crate) fn kind(self) -> Kind {
        match self {
            FoundFlag::Flag(flag) => flag.kind,
            FoundFlag::Former(former) => former.kind,
        }
    }
}

impl FlagValues {
    /// Returns the advertised peer URLs as `name=url,…`, the format of `--initial-cluster`.
    pub(crate) fn own_entries(&self, name: &str) -> String {
        let urls = self.advertise_peer.iter();
        Vec::from_iter(urls.map(|url| format!("{name}={url}"))).join(",")
    }

    /// Sets a flag to a parsed value.
    fn put(&mut self, flag: &'static Flag, value: Value) {
        (flag.mark_explicit)(self);
        match (flag.kind, value) {
            // If a flag is set to an empty list of URLs, it keeps its previous value.
            (Kind::Urls, Value::Urls(urls)) if urls.is_empty() => {}
            (Kind::Gates, Value::List(more)) => self.feature_gates.extend(more),
            (_, value) => (flag.store)(self, value),
        }
    }

    /// Parses `given`, and sets a flag by its current or former name.
    pub(crate) fn take(&mut self, known: FoundFlag, given: &str) -> Result<(), Reason> {
        let given = match known {
            FoundFlag::Flag(flag) if flag.support == Support::Ignored => "true",
            _ => given,
        };
        let plain = match known.unit().filter(|_| self.takes_units) {
            Some(unit) => &unit
                .to_plain(given)
                .map_err(|why| format!("parse error: {why}"))?,
            None => given,
        };

        self.put_known(known, parse_value(known.kind(), plain)?);
        Ok(())
    }

    /// Sets a flag to a parsed value, by its current or former name.
    pub(crate) fn put_known(&mut self, known: FoundFlag, value: Value) {
        let former = match known {
            FoundFlag::Flag(flag) => return self.put(flag, value),
            FoundFlag::Former(former) => former,
        };
        self.renamed.push(former.advice());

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
}

#[cfg(test)]
mod tests {
    use super::super::line::tests::run;
    use super::super::read_environment;

    #[test]
    fn an_empty_address_list_counts_as_given_and_keeps_the_default() {
        let typed = run("--listen-client-urls=");
        assert!(typed.explicit.listen_client);
        assert_eq!(typed.listen_client[0].to_string(), "http://localhost:2379");
    }

    #[test]
    fn gates_merge() {
        let typed = run("--feature-gates LeaseCheckpoint=true --feature-gates AllBeta=false");
        assert_eq!(
            typed.feature_gates,
            ["LeaseCheckpoint=true", "AllBeta=false"]
        );
    }

    #[test]
    fn former_names_set_the_current_flags() {
        let typed =
            run("--experimental-corrupt-check-time=1s --experimental-initial-corrupt-check");
        assert_eq!(typed.corrupt_check.as_nanos(), 1_000_000_000);
        assert_eq!(typed.feature_gates, ["InitialCorruptCheck=true"]);
        let advice = "--experimental-corrupt-check-time was renamed and still works; use --corrupt-check-time instead";
        assert_eq!(typed.renamed.first().map(String::as_str), Some(advice));
        let mut typed = run("");
        let name = "ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL".to_string();
        read_environment(&mut typed, &[(name, "5s".into())]).expect("a good value");
        assert_eq!(typed.progress_interval.as_nanos(), 5_000_000_000);
    }
}
