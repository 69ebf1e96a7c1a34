//! Parses the command line of etcdctl v2. Flags can be in any position, with one or two dashes.
//!
//! clap does not accept a long flag with one dash.

use std::fmt::Write;

use kv_cmdline::GoFlag;
use kv_text::go;

/// A flag definition. Values are stored under the first of its names.
#[derive(Debug)]
struct Flag {
    names: &'static [&'static str],
    takes_value: bool,
    help: &'static str,
}

const fn switch(names: &'static [&'static str], help: &'static str) -> Flag {
    Flag {
        names,
        takes_value: false,
        help,
    }
}

const fn value(names: &'static [&'static str], help: &'static str) -> Flag {
    Flag {
        names,
        takes_value: true,
        help,
    }
}

const GLOBALS: &[Flag] = &[
    switch(&["debug"], "show each request as a curl command"),
    switch(
        &["no-sync"],
        "do not update the endpoints from the member list first",
    ),
    value(&["output", "o"], "simple, extended or json"),
    value(
        &["discovery-srv", "D"],
        "domain whose SRV records contain the members",
    ),
    switch(&["insecure-discovery"], "accept SRV records without TLS"),
    value(&["peers", "C"], "the old name of --endpoints"),
    value(&["endpoint"], "the old name of --endpoints"),
    value(
        &["endpoints"],
        "client URLs of members, separated by commas",
    ),
    value(&["cert-file"], "client certificate"),
    value(&["key-file"], "private key of the client certificate"),
    value(&["ca-file"], "CA certificates to verify the server"),
    value(
        &["username", "u"],
        "name[:password]; asks for a missing password",
    ),
    value(&["timeout"], "timeout for a request (2s)"),
    value(&["total-timeout"], "timeout for the whole command (5s)"),
    switch(&["help", "h"], "show help"),
    switch(&["version", "v"], "print the version"),
];

/// A command definition.
#[derive(Debug)]
struct Command {
    name: &'static str,
    args: &'static str,
    help: &'static str,
    flags: &'static [Flag],
}

const fn command(
    name: &'static str,
    args: &'static str,
    help: &'static str,
    flags: &'static [Flag],
) -> Command {
    Command {
        name,
        args,
        help,
        flags,
    }
}

const SORT: Flag = switch(&["sort"], "sort the result");
const QUORUM: Flag = switch(&["quorum", "q"], "read from a quorum");
const TTL: Flag = value(&["ttl"], "time to live, in seconds");
const RECURSIVE: Flag = switch(&["recursive", "r"], "include everything below");
const AFTER: Flag = value(&["after-index"], "changes after this index");
const ROLES: Flag = value(&["roles"], "roles, separated by commas");
const ACCESS: &[Flag] = &[
    value(&["path"], "key, or a prefix followed by *"),
    switch(&["read"], "read permission"),
    switch(&["write"], "write permission"),
    switch(&["readwrite", "rw"], "read and write permission"),
];

const COMMANDS: &[Command] = &[
    command("backup", "", "explain how to save the data", BACKUP),
    command(
        "cluster-health",
        "",
        "check every member",
        &[switch(&["forever", "f"], "repeat every 10 seconds")],
    ),
    command(
        "mk",
        "KEY [VALUE]",
        "create a new key",
        &[
            switch(
                &["in-order"],
                "create it below KEY, with the next number as its name",
            ),
            TTL,
        ],
    ),
    command("mkdir", "KEY", "create a directory", &[TTL]),
    command(
        "rm",
        "KEY",
        "remove a key or a directory",
        &[
            switch(&["dir"], "allow an empty directory"),
            RECURSIVE,
            value(&["with-value"], "only if it has this value"),
            value(&["with-index"], "only if it has this index"),
        ],
    ),
    command("rmdir", "KEY", "remove an empty directory", &[]),
    command("get", "KEY", "print the value of a key", &[SORT, QUORUM]),
    command(
        "ls",
        "[KEY]",
        "list a directory",
        &[
            SORT,
            RECURSIVE,
            switch(&["p"], "print a slash after directories"),
            QUORUM,
        ],
    ),
    command(
        "set",
        "KEY [VALUE]",
        "set the value of a key",
        &[
            TTL,
            value(&["swap-with-value"], "only if it has this value"),
            value(&["swap-with-index"], "only if it has this index"),
        ],
    ),
    command("setdir", "KEY", "create a directory", &[TTL]),
    command("update", "KEY [VALUE]", "change an existing key", &[TTL]),
    command(
        "updatedir",
        "KEY",
        "change the time to live of a directory",
        &[TTL],
    ),
    command(
        "watch",
        "KEY",
        "wait for a change",
        &[
            switch(&["forever", "f"], "continue after the first change"),
            AFTER,
            RECURSIVE,
        ],
    ),
    command(
        "exec-watch",
        "KEY -- COMMAND [ARG…]",
        "run a command for each change",
        &[AFTER, RECURSIVE],
    ),
    command("member list", "", "list the members", &[]),
    command("member add", "NAME PEER-URL", "add a member", &[]),
    command("member remove", "ID", "remove a member", &[]),
    command(
        "member update",
        "ID PEER-URLS",
        "change the peer URLs of a member",
        &[],
    ),
    command("user add", "NAME[:PASSWORD]", "add a user", &[]),
    command("user get", "NAME", "show a user", &[]),
    command("user list", "", "list the users", &[]),
    command("user remove", "NAME", "remove a user", &[]),
    command("user grant", "NAME", "grant roles to a user", &[ROLES]),
    command("user revoke", "NAME", "revoke roles from a user", &[ROLES]),
    command("user passwd", "NAME", "change a password", &[]),
    command("role add", "NAME", "add a role", &[]),
    command("role get", "NAME", "show a role", &[]),
    command("role list", "", "list the roles", &[]),
    command("role remove", "NAME", "remove a role", &[]),
    command("role grant", "NAME", "grant a permission to a role", ACCESS),
    command(
        "role revoke",
        "NAME",
        "revoke a permission from a role",
        ACCESS,
    ),
    command("auth enable", "", "enable authentication", &[]),
    command("auth disable", "", "disable authentication", &[]),
];

const BACKUP: &[Flag] = &[
    value(&["data-dir"], ""),
    value(&["wal-dir"], ""),
    value(&["backup-dir"], ""),
    value(&["backup-wal-dir"], ""),
    switch(&["with-v3"], ""),
];

/// A parsed command with its arguments and flags.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Line {
    pub(crate) command: &'static str,
    pub(crate) args: Vec<String>,
    flags: Vec<(&'static str, String)>,
}

impl Line {
    /// Returns the last value of a flag.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let found = self.flags.iter().rfind(|(flag, _)| *flag == name);
        found.map(|(_, value)| value.as_str())
    }

    pub(crate) fn is_on(&self, name: &str) -> bool {
        self.get(name).and_then(go::boolean).unwrap_or(false)
    }

    /// Returns all values of a list flag, which may be comma-separated or repeated.
    pub(crate) fn list(&self, name: &str) -> Vec<String> {
        let given = self.flags.iter().filter(|(flag, _)| *flag == name);
        let items = given.flat_map(|(_, value)| value.split(','));
        let items = items.map(str::trim).filter(|item| !item.is_empty());
        items.map(str::to_string).collect()
    }
}

/// The action that a command line requests.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Run(Line),
    Help(String),
    Version,
}

/// An invalid command line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ParseError {
    Command(String),
    Flag(String),
}

fn group_of(name: &str) -> &str {
    name.split(' ').next().unwrap_or_default()
}

/// Parses the arguments after the program name.
pub(crate) fn parse(words: Vec<String>) -> Result<Action, ParseError> {
    let mut line = Line::default();
    let mut command: Option<&'static Command> = None;
    let mut group: Option<&'static str> = None;
    let mut rest = words.iter();
    while let Some(word) = rest.next() {
        if word == "--" {
            line.args.extend(rest.by_ref().cloned());
            break;
        }

        if let Some(written) = GoFlag::read(word) {
            let own = command.map_or(&[][..], |command| command.flags);
            let mut known = own.iter().chain(GLOBALS);
            let flag = known.find(|flag| flag.names.contains(&written.name));
            let flag = flag.ok_or_else(|| ParseError::Flag(written.undefined()))?;
            let given = written.value(!flag.takes_value, &mut rest);
            let given = given.map_err(ParseError::Flag)?;
            if !flag.takes_value && go::boolean(given).is_none() {
                let name = written.name;
                return Err(ParseError::Flag(format!(
                    "invalid boolean value {} for -{name}: parse error",
                    go::quote_text(given)
                )));
            }

            line.flags.push((flag.names[0], given.into()));
            continue;
        }

        if command.is_some() {
            line.args.push(word.clone());
            // The remaining arguments belong to the command that `exec-watch` runs.
            if line.command == "exec-watch" && line.args.len() == 2 {
                line.args.extend(rest.by_ref().cloned());
            }
            continue;
        }

        let name = match group {
            Some(group) => format!("{group} {word}"),
            None => word.clone(),
        };
        if let Some(found) = COMMANDS.iter().find(|command| command.name == name) {
            command = Some(found);
            line.command = found.name;
        } else if let Some(found) = COMMANDS
            .iter()
            .find(|command| group_of(command.name) == name)
        {
            group = Some(group_of(found.name));
        } else if name != "help" && name != "h" {
            return Err(ParseError::Command(name));
        }
    }

    if line.is_on("version") && command.is_none() {
        return Ok(Action::Version);
    }
    match command {
        Some(command) if line.is_on("help") => Ok(Action::Help(help_of(command))),
        Some(_) => Ok(Action::Run(line)),
        None => Ok(Action::Help(help(group))),
    }
}

fn help(group: Option<&str>) -> String {
    let shown = group.map_or_else(String::new, |group| format!("{group} "));
    let mut out = format!(
        "NAME:\n   etcdctl - read and change a cluster through the v2 API\n\nUSAGE:\n   etcdctl [global options] {shown}command [command options] [arguments...]\n\nCOMMANDS:\n"
    );

    let commands = COMMANDS.iter();
    for command in
        commands.filter(|command| group.is_none_or(|group| group_of(command.name) == group))
    {
        let _ = writeln!(out, "   {:16}{}", command.name, command.help);
    }

    out.push_str("\nGLOBAL OPTIONS:\n");
    add_flags(&mut out, GLOBALS);
    out
}

fn help_of(command: &Command) -> String {
    let mut out = format!(
        "NAME:\n   etcdctl {name} - {}\n\nUSAGE:\n   etcdctl {name} [command options] {}\n",
        command.help,
        command.args,
        name = command.name
    );
    if !command.flags.is_empty() {
        out.push_str("\nOPTIONS:\n");
        add_flags(&mut out, command.flags);
    }
    out
}

fn add_flags(out: &mut String, flags: &[Flag]) {
    for flag in flags {
        let names = flag.names.iter().map(|name| match name.len() {
            1 => format!("-{name}"),
            _ => format!("--{name}"),
        });
        let names: Vec<String> = names.collect();
        let value = if flag.takes_value { " value" } else { "" };
        let names = names.join(", ") + value;
        let _ = writeln!(out, "   {names:28}{}", flag.help);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(text: &str) -> Result<Action, ParseError> {
        parse(text.split_whitespace().map(str::to_string).collect())
    }

    #[test]
    fn flags_are_accepted_anywhere_except_in_the_exec_command() {
        let cases = [
            ("-C x get /a --quorum", "get", "/a", "peers=x quorum=true"),
            ("mk /a v --ttl 1", "mk", "/a v", "ttl=1"),
            (
                "--output=json rm -r /a",
                "rm",
                "/a",
                "output=json recursive=true",
            ),
            ("set -- /a -1", "set", "/a -1", ""),
            (
                "user grant bob --roles a,b",
                "user grant",
                "bob",
                "roles=a,b",
            ),
            (
                "exec-watch -r /k -- sh -c x",
                "exec-watch",
                "/k sh -c x",
                "recursive=true",
            ),
            ("exec-watch /k sh -c x", "exec-watch", "/k sh -c x", ""),
        ];
        for (text, command, args, flags) in cases {
            let Ok(Action::Run(line)) = run(text) else {
                panic!("{text}");
            };
            let given = line
                .flags
                .iter()
                .map(|(name, value)| format!("{name}={value}"));
            let given: Vec<String> = given.collect();
            assert_eq!(
                (line.command, line.args.join(" "), given.join(" ")),
                (command, args.into(), flags.into()),
                "{text}"
            );
        }
    }

    #[test]
    fn switches_accept_only_the_booleans_of_go() {
        for (values, is_on) in [
            ("1 t T true True TRUE", true),
            ("0 f F false False FALSE", false),
        ] {
            for value in values.split(' ') {
                let Ok(Action::Run(line)) = run(&format!("rm --recursive={value} /a")) else {
                    panic!("{value}");
                };
                assert_eq!(line.is_on("recursive"), is_on, "{value}");
            }
        }

        let refusal = r#"invalid boolean value "no" for -r: parse error"#;
        assert_eq!(run("rm -r=no /a"), Err(ParseError::Flag(refusal.into())));
    }

    #[test]
    fn unknown_commands_and_flags_are_named_in_the_error() {
        assert_eq!(run("nosuch"), Err(ParseError::Command("nosuch".into())));
        assert_eq!(
            run("user nosuch"),
            Err(ParseError::Command("user nosuch".into()))
        );
        let flag = ParseError::Flag("flag provided but not defined: -x".into());
        assert_eq!(run("get -x /a"), Err(flag));
        assert_eq!(run("--version"), Ok(Action::Version));
        assert!(matches!(run("member"), Ok(Action::Help(text)) if text.contains("member add")));
    }
}
