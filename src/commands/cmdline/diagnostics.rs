//! Details that only `kv` adds to an error message.

use kv_client::Cause;

/// Facts that explain why a command failed, such as the members that do not respond.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diagnostics {
    pub text: String,
    pub cause: Option<Cause>,
    /// Values for the upper-case placeholders in advice, such as 57 for `REVISION`.
    pub names: Vec<(&'static str, String)>,
}

impl Diagnostics {
    pub fn new(text: impl Into<String>) -> Diagnostics {
        Diagnostics {
            text: text.into(),
            ..Diagnostics::default()
        }
    }

    pub fn with_cause(self, cause: Option<Cause>) -> Diagnostics {
        Diagnostics { cause, ..self }
    }

    pub fn with(mut self, name: &'static str, value: impl ToString) -> Diagnostics {
        self.names.push((name, value.to_string()));
        self
    }

    /// Replaces the known placeholders in `advice`.
    pub(crate) fn fill(&self, advice: &str) -> String {
        let known = |advice: String, (name, value): &(&str, String)| advice.replace(name, value);
        self.names.iter().fold(advice.to_string(), known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_placeholders_in_advice_are_replaced() {
        let diagnostics = Diagnostics::new("").with("REVISION", 57);
        assert_eq!(
            diagnostics.fill("kv compaction REVISION"),
            "kv compaction 57"
        );
    }
}
