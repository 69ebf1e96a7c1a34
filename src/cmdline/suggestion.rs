//! Makes the commands that kv suggests address the cluster that the user has named.
//!
//! A suggested command begins a line, follows a colon and two spaces, or stands in backticks or parentheses. It ends with
//! the line, the backtick or the parenthesis, or before two spaces.

/// The suggested commands that connect to a cluster. One that contains the user's keys adds the flags itself.
const ONLINE: &[&str] = &[
    "alarm",
    "archive run",
    "auth",
    "compaction",
    "ctl",
    "defrag",
    "doctor",
    "downgrade",
    "du",
    "endpoint",
    "get",
    "health",
    "lease",
    "log",
    "member",
    "move-leader",
    "snapshot",
    "status",
    "top",
];

/// Appends `flags` to each suggested command in `text`, unless that names its own endpoints. Each flag follows a space.
pub fn with_flags(text: &str, flags: &str) -> String {
    let mut result = String::new();
    let mut copied = 0;
    for (start, _) in text.match_indices("kv ") {
        let Some(command) = command_at(text, start).filter(|_| start >= copied) else {
            continue;
        };

        let end = start + command.len();
        result += &text[copied..end];
        copied = end;
        if !command.contains("--endpoints") {
            result += flags;
        }
    }
    result + &text[copied..]
}

/// Returns the command that begins at `start`, if it is a suggested one, and connects to a cluster.
fn command_at(text: &str, start: usize) -> Option<&str> {
    let before = text[..start].rsplit('\n').next()?;
    let end = match before.chars().last() {
        Some('`') => "`",
        Some('(') => ")",
        _ if before.trim().is_empty() || before.ends_with(":  ") => "  ",
        _ => return None,
    };

    let command = text[start..].lines().next()?.split(end).next()?;
    let words = command.strip_prefix("kv ")?;
    let mut rests = ONLINE.iter().filter_map(|name| words.strip_prefix(name));
    rests
        .any(|rest| rest.is_empty() || rest.starts_with(' '))
        .then_some(command)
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
            "kv defrag --endpoints=b:1",
            "the alarm of kv doctor",
        ];
        for wanted in cases {
            assert_eq!(with_flags(&wanted.replace(" FLAGS", ""), " FLAGS"), wanted);
        }
    }
}
