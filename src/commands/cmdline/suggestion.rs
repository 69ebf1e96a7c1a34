//! Makes the commands that kv suggests address the cluster that the user has named.
//!
//! A suggested command begins a line, follows a colon and two spaces, or stands in backticks or parentheses. It ends with
//! the line, the backtick or the parenthesis, or before two spaces.

/// The commands that connect to a cluster with the client's flags.
const ONLINE: &[&str] = &[
    "adopt follow",
    "adopt plan",
    "alarm",
    "archive run",
    "auth",
    "backup",
    "blame",
    "check",
    "compaction",
    "console",
    "ctl",
    "defrag",
    "del",
    "doctor",
    "downgrade",
    "du",
    "elect",
    "endpoint",
    "get",
    "health",
    "history",
    "keys",
    "lease",
    "lock",
    "log",
    "make-mirror",
    "member",
    "move-leader",
    "put",
    "role",
    "snapshot",
    "status",
    "top",
    "txn",
    "undo",
    "user",
    "watch",
];

/// The flags that say where the cluster is.
const ADDRESS_FLAGS: &[&str] = &["--endpoints", "--discovery-srv", "--discovery-srv-name"];

/// A command reads no flags after one of these words.
const END_OF_FLAGS: &[&str] = &["--", "|", "&&", "<", ">", "#"];

/// Adds `flags` to each suggested command in `text` that connects to a cluster, as [`add_flags`] does.
pub fn with_flags(text: &str, flags: &str) -> String {
    let mut result = String::new();
    let mut copied = 0;
    for (start, command) in find(text) {
        if start >= copied && is_online(command) {
            result += &text[copied..start];
            result += &add_flags(command, flags);
            copied = start + command.len();
        }
    }
    result + &text[copied..]
}

/// Adds to `command` each of `flags` that it does not have. Each flag follows a space.
///
/// For example, a command that names one member keeps its `--endpoints`, but gets the certificates and the user.
pub fn add_flags(command: &str, flags: &str) -> String {
    let all = words(command);
    let end = all.iter().position(|word| END_OF_FLAGS.contains(word));
    let (own, rest) = all.split_at(end.unwrap_or(all.len()));

    let has = |name: &str| own.iter().any(|word| flag_name(word) == name);
    let mut added = words(flags);
    added.retain(|flag| match flag_name(flag) {
        "" => false,
        name if ADDRESS_FLAGS.contains(&name) => !has(name) && !has("--endpoints"),
        name => !has(name),
    });
    [own, &added, rest].concat().join(" ")
}

/// Returns `flags` with root in place of their user.
pub fn as_root(flags: &str) -> String {
    // The variable has the password of the other user. An empty flag overrides it, so that the command prompts.
    let login = match std::env::var_os("ETCDCTL_PASSWORD") {
        Some(_) => " --user=root --password=",
        None => " --user=root",
    };
    add_flags(login, flags)
}

/// Returns a space and a flag with its quoted value, or nothing for an empty value.
pub fn flag(name: &str, value: &str) -> String {
    match value {
        "" => String::new(),
        _ => format!(" --{name}={}", kv_text::quote_for_shell(value)),
    }
}

/// Returns a space and a quoted key, as the last argument of a command. Returns nothing for an empty key.
pub fn key(key: &[u8]) -> String {
    match key {
        [] => String::new(),
        [b'-', ..] => format!(" -- {}", kv_text::quote_bytes_for_shell(key)),
        _ => format!(" {}", kv_text::quote_bytes_for_shell(key)),
    }
}

/// Returns each text that begins with `kv` in the position of a suggested command, with its offset.
pub fn find(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let starts = text.match_indices("kv ");
    starts.filter_map(|(start, _)| Some((start, command_at(text, start)?)))
}

fn command_at(text: &str, start: usize) -> Option<&str> {
    let before = text[..start].rsplit('\n').next()?;
    let end = match before.chars().last() {
        Some('`') => "`",
        Some('(') => ")",
        _ if before.trim().is_empty() || before.ends_with("  ") && before.contains(":  ") => "  ",
        _ => return None,
    };

    let line = text[start..].lines().next()?;
    let length = unquoted(line).find(|at| line[*at..].starts_with(end));
    Some(&line[..length.unwrap_or(line.len())])
}

fn is_online(command: &str) -> bool {
    let typed = words(command);
    let mut names = ONLINE.iter();
    !typed.contains(&"--help") && names.any(|name| typed[1..].starts_with(&words(name)))
}

fn flag_name(word: &str) -> &str {
    word.split('=').next().unwrap_or_default()
}

/// Splits a command at each space outside of quotes. The words keep their quotes.
pub fn words(command: &str) -> Vec<&str> {
    let spaces = unquoted(command).filter(|at| command[*at..].starts_with(' '));
    let mut start = 0;
    let words = spaces.chain([command.len()]).map(|end| {
        let word = &command[start..end];
        start = end + 1;
        word
    });
    words.collect()
}

/// Returns the offsets of the characters that a shell reads outside of quotes, and not after a backslash.
fn unquoted(text: &str) -> impl Iterator<Item = usize> {
    let mut open = None;
    text.char_indices().filter_map(move |(at, letter)| {
        match (open, letter) {
            (None, '\'' | '"' | '\\') => open = Some(letter),
            (None, _) => return Some(at),
            (Some(quote), _) if quote == letter || quote == '\\' => open = None,
            (Some(_), _) => {}
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_suggested_command_gets_the_flags() {
        let cases = [
            "To delete them:  kv compaction 3 FLAGS\nThen:  kv defrag --cluster FLAGS\n",
            "Steps:\n  kv ctl lease list FLAGS   lists the leases",
            "check it with `kv doctor FLAGS`, or look (kv top --keys FLAGS) and wait",
            "kv does not support this. Start one:  kv server",
            "the alarm of kv doctor",
            r"Delete it:  kv del 'a  b'\'' -- c' FLAGS",
            "Read it:  kv get FLAGS -- -a",
            "see `kv ctl get --help`",
        ];
        for wanted in cases {
            assert_eq!(with_flags(&wanted.replace(" FLAGS", ""), " FLAGS"), wanted);
        }
    }

    #[test]
    fn command_keeps_its_own_flags_and_gets_the_others() {
        let flags = " --endpoints=a:1 --discovery-srv=a --cacert='my ca' --user=bob";
        assert_eq!(
            with_flags("kv defrag --endpoints=b:1 --user=root", flags),
            "kv defrag --endpoints=b:1 --user=root --cacert='my ca'"
        );

        let complete = with_flags("kv defrag", flags);
        assert_eq!(with_flags(&complete, flags), complete);
    }
}
