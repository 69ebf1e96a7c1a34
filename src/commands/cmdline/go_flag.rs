//! The flag syntax of Go's `flag` package, which the server and the v2 commands of etcdctl use.
//!
//! clap does not accept a long flag with one dash, such as `-name`.

/// A flag as it was typed: `-name`, `--name` or either with `=value`.
pub struct GoFlag<'a> {
    pub name: &'a str,
    value: Option<&'a str>,
}

impl<'a> GoFlag<'a> {
    /// Returns `None` if `word` is a positional argument. The caller handles `--` first.
    pub fn read(word: &'a str) -> Option<GoFlag<'a>> {
        let body = word.strip_prefix('-').filter(|body| !body.is_empty())?;
        let mut parts = body.strip_prefix('-').unwrap_or(body).splitn(2, '=');
        let name = parts.next()?;
        let value = parts.next();
        Some(GoFlag { name, value })
    }

    /// Returns the value. Without `=`, a switch is true, and any other flag takes the next word from `rest`.
    pub fn value(
        &self,
        is_switch: bool,
        rest: &mut impl Iterator<Item = &'a String>,
    ) -> Result<&'a str, String> {
        let value = self.value.or(is_switch.then_some("true"));
        let value = value.or_else(|| rest.next().map(String::as_str));
        value.ok_or_else(|| format!("flag needs an argument: -{}", self.name))
    }

    /// Returns the error for a flag that the program does not have.
    pub fn undefined(&self) -> String {
        format!("flag provided but not defined: -{}", self.name)
    }
}
