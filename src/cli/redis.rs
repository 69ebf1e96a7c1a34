//! Advice for users who type the commands and patterns of Redis.

use crate::parse::Line;

/// Redis commands, and the `kv` command that does the same. The table includes names that `kv` also has, such as `get`,
/// because a Redis user may type `GET`, which `kv` does not accept.
const COMMANDS: &[(&[&str], &str)] = &[
    (&["set", "mset", "hset", "publish"], "kv put KEY VALUE"),
    (&["get", "mget", "hget"], "kv get KEY"),
    (&["del", "unlink"], "kv del KEY"),
    (&["ttl", "pttl"], "kv ttl KEY"),
    (&["keys", "scan"], "kv keys PREFIX"),
    (&["hgetall"], "kv get PREFIX --prefix"),
    (&["setex"], "kv put KEY VALUE --ttl=60"),
    (&["expire"], "kv put KEY --ignore-value --ttl=60"),
    (&["persist"], "kv put KEY --ignore-value"),
    (&["exists"], "kv get KEY --keys-only"),
    (&["subscribe"], "kv watch KEY"),
    (&["psubscribe", "monitor"], "kv watch PREFIX --prefix"),
    (&["multi", "setnx", "incr", "decr"], "kv txn --help"),
    (&["flushall", "flushdb"], "kv del '' --prefix"),
    (&["ping"], "kv health"),
    (&["info", "dbsize"], "kv status"),
    (&["save", "bgsave"], "kv backup FILE"),
];

/// Returns a line with the `kv` command for `word`, if that is a command of Redis.
pub fn equivalent(word: &str) -> Option<String> {
    let word = word.to_lowercase();
    let (_, own) = COMMANDS.iter().find(|(names, _)| names.contains(&&*word))?;
    Some(format!(
        "Instead of {} in Redis, use:  {own}",
        word.to_uppercase()
    ))
}

/// Returns a note if a command takes a trailing `*` literally, although the user probably means a pattern.
pub fn wildcard_note(line: &Line<'_>) -> Option<String> {
    let ([_, command], [key]) = (&line.path[..], &line.words[..]) else {
        return None;
    };
    let name = command.get_name();
    let prefix = key.to_str()?.strip_suffix('*')?.replace('\'', r"'\''");
    let note = format!("Note: * is not a wildcard. For a prefix:  kv {name} '{prefix}' --prefix");
    matches!(name, "get" | "del" | "watch").then_some(note)
}
