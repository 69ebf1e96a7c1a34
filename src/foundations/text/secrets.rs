//! Hides passwords in flags and environment variables before they are logged.

const HIDDEN: &str = "***";

/// Parts of the names of secret settings. They also match unknown variables, such as `ETCD_ROOT_PASSWORD`.
const SECRET_NAMES: [&str; 6] = ["PASS", "PW", "SECRET", "CREDENTIAL", "JWT", "ACCESS_KEY"];

/// Returns the value of the flag or variable `name`, without its secret part.
pub fn redact(name: &str, value: &str) -> String {
    let name = name.to_uppercase();
    let is_login = name.contains("USER") && value.contains(':');
    let is_secret = is_login || SECRET_NAMES.iter().any(|part| name.contains(part));
    if is_secret && !value.is_empty() {
        return HIDDEN.into();
    }

    if let Some((scheme, rest)) = value.split_once("://")
        && let Some((_, host)) = rest.rsplit_once('@')
    {
        return format!("{scheme}://{HIDDEN}@{host}");
    }
    value.into()
}

/// Formats `name=value`, without the secret part of the value.
pub fn assignment(name: &str, value: &str) -> String {
    format!("{name}={}", redact(name, value))
}

/// Returns the words of a command line, without the secret parts of flag values.
pub fn redact_arguments(words: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut shown = Vec::new();
    let mut open_flag = String::new();
    for word in words {
        let word = redact(&std::mem::take(&mut open_flag), &word);
        match word.split_once('=') {
            _ if !word.starts_with('-') => shown.push(word),
            Some((name, value)) => shown.push(assignment(name, value)),
            None => {
                open_flag.clone_from(&word);
                shown.push(word);
            }
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_secret_flag_values_are_hidden() {
        for (line, shown) in [
            (
                "kv -name=pass --auth-token simple",
                "kv -name=pass --auth-token simple",
            ),
            ("--discovery-password=x", "--discovery-password=***"),
            ("--discovery-password -x=y b", "--discovery-password *** b"),
            ("-discovery-user u:p", "-discovery-user ***"),
            (
                "--discovery-proxy=http://u:p@a",
                "--discovery-proxy=http://***@a",
            ),
        ] {
            assert_eq!(
                redact_arguments(line.split(' ').map(String::from)).join(" "),
                shown
            );
        }
    }
}
