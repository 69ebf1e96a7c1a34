//! Finds the suggested commands in the source, and parses each with the parser of its program.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use kv_cmdline::{Voice, definition, parse, suggestion};
use kv_interfaces::{RECOVER_LOSS, RESTORE_LOSS};

/// Texts that name a command, but do not ask the reader to run it as it stands.
const MENTIONS: &[&str] = &["kv local", "kv server [flags]", "kv utl export"];

/// The beginnings of the texts that name a flag for a recovery, but do not suggest it.
const RECOVERY_MENTIONS: &[&str] = &[
    "--recover and --recover-from exclude",
    "--recover-from excludes",
    "--recover needs the data directory",
    "restarting this member, because --recover needs",
    "Refuse --recover and --recover-from unless",
    "- --recover-strict",
];

/// The value of each placeholder. It is valid as a text, a number and a duration.
const VALUE: &str = "0";

#[test]
fn each_suggestion_in_the_source_parses_and_gets_the_connection_flags() {
    let parser = Parser::new();
    let mut count = 0;
    let mut problems = Vec::new();

    for file in source_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src")) {
        for text in texts(&file) {
            for command in parser.suggestions(&text) {
                count += 1;
                if let Err(problem) = parser.check(&fill(command)) {
                    problems.push(format!("{}: `{command}`: {problem}", file.display()));
                }
            }
        }
    }

    assert!(problems.is_empty(), "{}", problems.join("\n"));
    assert!(count > 100, "only {count} suggestions were found");
}

#[test]
fn each_suggestion_of_a_recovery_says_which_writes_it_loses() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let files = source_files(&root.join("src"));
    let mut all = Vec::from_iter(files.iter().flat_map(|file| texts(file)));

    // Help texts can be doc comments. These pages are generated from them.
    for (page, separator) in [("commands.md", "\n\n"), ("flags.md", "\n- ")] {
        let page = std::fs::read_to_string(root.join("docs/reference").join(page)).expect("text");
        let items = page.split(separator).map(|item| {
            let words = Vec::from_iter(item.split_whitespace());
            format!("- {}", words.join(" ").replace('`', ""))
        });
        all.extend(items);
    }

    all.retain(|text| text.contains("--recover") && text != "--recover");
    all.retain(|text| {
        !RECOVERY_MENTIONS
            .iter()
            .any(|start| text.starts_with(start))
    });
    assert!(all.len() > 15, "only {} suggestions were found", all.len());

    all.retain(|text| !names_its_loss(text));
    assert!(all.is_empty(), "no loss is named in:\n{}", all.join("\n"));
}

/// Returns true if `text` has the sentence for each kind of recovery that it suggests.
fn names_its_loss(text: &str) -> bool {
    let text = text
        .replace("{RECOVER_LOSS}", RECOVER_LOSS)
        .replace("{RESTORE_LOSS}", RESTORE_LOSS)
        .replace("Like --recover", "");
    let restores = text.matches("--recover-from").count();
    let recoveries = text.matches("--recover").count() - restores;
    (recoveries == 0 || text.contains(RECOVER_LOSS))
        && (restores == 0 || text.contains(RESTORE_LOSS))
}

#[test]
fn broken_suggestions_are_rejected() {
    let parser = Parser::new();
    for command in [
        "kv delete KEY",
        "kv member",
        "kv member add",
        "kv snapshot save --format=etcd",
        "kv get KEY --revision=1",
        "kv defrag now",
        "kv cert rotate add",
        "kv archive status",
        "kv utl snapshot restore",
        "kv server --prot=1",
    ] {
        assert!(parser.check(command).is_err(), "{command}");
    }
}

/// The definitions of all programs.
struct Parser {
    client: clap::Command,
    programs: Vec<(&'static str, clap::Command)>,
}

impl Parser {
    fn new() -> Parser {
        Parser {
            client: kv_ctl::program(Voice::Own),
            programs: vec![
                ("adopt", kv_adopt::command()),
                ("archive", kv_archive::command()),
                ("bench", kv_bench::command()),
                ("cert", kv_cert::command()),
                ("discovery", kv_server::discovery::serve::command()),
                ("local", kv_local::command()),
                ("proxy", kv_proxy::command()),
                (
                    "utl",
                    <kv_utl::Utl as clap::CommandFactory>::command().name("kv utl"),
                ),
            ],
        }
    }

    /// Returns the suggestions in `text`, without sentences that begin with "kv", and without names of commands.
    fn suggestions<'a>(&self, text: &'a str) -> Vec<&'a str> {
        let is_suggestion = |(start, command): &(usize, &str)| {
            let word = command.split([' ', '{']).nth(1).unwrap_or_default();
            if word.is_empty() || MENTIONS.contains(command) {
                return false;
            }
            if text[..*start]
                .trim_end_matches(' ')
                .ends_with(['`', '(', ':'])
            {
                return true;
            }

            let is_name = command.len() == text.len() && !command.contains(['-', '{']);
            let is_program = self.programs.iter().any(|(name, _)| *name == word);
            !is_name
                && (is_program
                    || ["ctl", "server", "restore"].contains(&word)
                    || kv_ctl::is_command(word))
        };
        let found = suggestion::find(text).filter(is_suggestion);
        found.map(|(_, command)| command).collect()
    }

    fn check(&self, command: &str) -> Result<(), String> {
        let command = command.replacen("kv restore", "kv utl snapshot restore", 1);
        let words = suggestion::words(&command);
        let words = words
            .iter()
            .take_while(|word| !["|", ">", "&&"].contains(word));
        let words = Vec::from_iter(words.map(|word| word.trim_matches('\'').to_string()));
        let args = Vec::from_iter(words.iter().map(OsString::from));

        let program = self.programs.iter().find(|(name, _)| *name == words[1]);
        match (&words[1][..], program) {
            ("--help" | "--version" | "man" | "completions", _) => Ok(()),
            ("server", _) => match kv_server::flags::parse_with_port(&words[2..], &[]) {
                Ok(_) => Ok(()),
                Err(_) => Err("the server rejects it".into()),
            },
            // clap parses these programs by itself.
            ("cert" | "discovery" | "local", Some((_, program))) => {
                let matches = program.clone().try_get_matches_from(&words[1..]);
                matches.map(drop).map_err(|error| error.to_string())
            }
            (_, Some((_, program))) => check_line(program, &args[1..]),
            (word, None) => {
                let args = &args[usize::from(word == "ctl")..];
                check_line(&self.client, &kv_ctl::expand_alias(&self.client, args))?;

                let is_addressed =
                    suggestion::with_flags(&command, " --cacert=ca").contains("--cacert");
                let is_help = command.ends_with("--help") || word == "options";
                (is_addressed || is_help)
                    .then_some(())
                    .ok_or("it gets no connection flags".into())
            }
        }
    }
}

fn check_line(program: &clap::Command, args: &[OsString]) -> Result<(), String> {
    let text = |failure: kv_cmdline::Failure| failure.text().to_string();
    let line = parse::parse(program, args).map_err(text)?;
    if line.flags.contains_key("help") {
        return Ok(());
    }
    parse::check_required(&line).map_err(text)?;

    let name = definition::names(&line.path);
    let arity = match &name[..] {
        "kv utl snapshot restore" | "kv utl snapshot status" => 1..=1,
        "kv ctl undo" if line.flags.contains_key("revision") => 0..=2,
        _ => definition::arity(line.command()),
    };
    if line.lacks_command && line.path.len() > 1 || !arity.contains(&line.words.len()) {
        return Err(format!("wrong number of arguments for `{name}`"));
    }
    Ok(())
}

/// Fills in the fields of `format!`, and the upper-case placeholders.
fn fill(command: &str) -> String {
    let mut parts = command.split('{');
    let mut filled = parts.next().unwrap_or_default().to_string();
    for part in parts {
        // A field directly after a word holds further words, such as flags.
        if filled.ends_with([' ', '=']) {
            filled += VALUE;
        }
        filled += part.split_once('}').map_or(part, |(_, rest)| rest);
    }

    let fill_word = |word: &str| match word.split_once('=') {
        Some(("--port", _)) => "--port=1".into(),
        Some((flag, value)) if value.starts_with(char::is_uppercase) => format!("{flag}={VALUE}"),
        _ => word.to_string(),
    };
    Vec::from_iter(filled.trim_end().split(' ').map(fill_word)).join(" ")
}

/// Returns the Rust and JavaScript files below `dir`, without tests.
fn source_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path
            .file_stem()
            .is_some_and(|stem| stem == "tests" || stem == "testing")
        {
            continue;
        }
        if path.is_dir() {
            files.extend(source_files(&path));
        } else if path
            .extension()
            .is_some_and(|end| end == "rs" || end == "js")
        {
            files.push(path);
        }
    }
    files
}

/// Returns the string literals of a Rust file, or the commands that a page of the console shows.
fn texts(file: &Path) -> Vec<String> {
    let source = std::fs::read_to_string(file).expect("text");
    if file.extension().is_some_and(|end| end == "js") {
        let commands = source.split("<${Command} text=\"").skip(1);
        let commands = commands.filter_map(|rest| rest.split('"').next());
        return commands.map(|command| format!("`{command}`")).collect();
    }

    let mut rest = source.split("\nmod tests {").next().unwrap_or_default();
    let mut literals = Vec::new();
    while let Some(at) = rest.find(['"', '/', '\'']) {
        let (before, token) = rest.split_at(at);
        let after = |end: &str| token[1..].split_once(end).map_or("", |(_, after)| after);
        rest = match token.as_bytes() {
            [b'/', b'/', ..] => after("\n"),
            [b'\'', b'"', b'\'', ..] => &token[3..],
            [b'\'', b'\\', _, b'\'', ..] => &token[4..],
            [b'"', ..] if before.ends_with("r#") => after("\"#"),
            [b'"', ..] if before.ends_with('r') => after("\""),
            [b'"', ..] => {
                let (literal, after) = read_literal(&token[1..]);
                literals.push(literal);
                after
            }
            _ => &token[1..],
        };
    }
    literals
}

/// Reads a string literal after its opening quote. Also returns the source that follows it.
fn read_literal(mut source: &str) -> (String, &str) {
    let mut literal = String::new();
    loop {
        let (plain, rest) = source.split_at(source.find(['"', '\\']).expect("a closing quote"));
        literal += plain;

        let (escaped, after) = match rest.as_bytes() {
            [b'"', ..] => return (literal, &rest[1..]),
            [_, b'\n', ..] => ("", rest[1..].trim_start()),
            [_, b'n', ..] => ("\n", &rest[2..]),
            [_, b'x', b'2', b'0', ..] => (" ", &rest[4..]),
            _ => (&rest[1..2], &rest[2..]),
        };
        literal += escaped;
        source = after;
    }
}
