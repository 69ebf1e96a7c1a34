//! Parses the command line with the syntax and error messages of Go's `flag` package.

use kv_cmdline::GoFlag;
use kv_cmdline::parse::closest;
use kv_interfaces::{Reason, reason};
use kv_text::go;

use super::{FLAGS, FlagValues, FoundFlag, Kind};

/// The action that a command line requests.
#[derive(Debug)]
pub enum Request {
    Run(Box<FlagValues>),
    Version,
    Help,
    ShortHelp,
}

/// An invalid command line.
#[derive(Debug, PartialEq, Eq)]
pub enum UsageError {
    /// A syntax error. It is printed with the usage, and the exit code is 2.
    Syntax(Reason),
    /// An argument that is not a flag. The error is logged, and the exit code is 1.
    Stray(Reason),
}

/// Parses the arguments after the program name.
pub fn parse(args: &[String]) -> Result<Request, UsageError> {
    parse_into(FlagValues::default(), args)
}

/// Like [`parse`], but sizes and times can have units.
pub(super) fn parse_with_units(args: &[String]) -> Result<Request, UsageError> {
    let defaults = FlagValues {
        takes_units: true,
        ..FlagValues::default()
    };
    parse_into(defaults, args)
}

fn parse_into(mut typed: FlagValues, args: &[String]) -> Result<Request, UsageError> {
    let mut rest = args.iter();
    let mut stray = None;
    while let Some(word) = rest.next() {
        if word == "--" {
            stray = rest.next();
            break;
        }
        let Some(written) = GoFlag::read(word) else {
            stray = Some(word);
            break;
        };

        let name = written.name;
        if name.is_empty() || name.starts_with('-') {
            return Err(UsageError::Syntax(reason!("bad flag syntax: {word}")));
        }
        let Some(flag) = FoundFlag::find(name).filter(|flag| flag.is_typed()) else {
            match name {
                "help" => return Ok(Request::Help),
                "h" => return Ok(Request::ShortHelp),
                _ => {}
            }
            let text = written.undefined() + &suggestion(name);
            return Err(UsageError::Syntax(text.into()));
        };

        let kind = flag.kind();
        let given = written.value(kind == Kind::Bool, &mut rest);
        let given = given.map_err(|text| UsageError::Syntax(text.into()))?;
        typed.take(flag, given).map_err(|reason| {
            let what = if kind == Kind::Bool { "boolean " } else { "" };
            let link = if kind == Kind::Bool { "" } else { "flag " };
            let given = go::quote(given.as_bytes());
            let context = format!("invalid {what}value {given} for {link}-{name}");
            UsageError::Syntax(reason.context(context))
        })?;
    }

    match stray {
        Some(word) => Err(UsageError::Stray(reason!(
            "{} is not a valid flag",
            go::quote_text(word)
        ))),
        None if typed.version => Ok(Request::Version),
        None => Ok(Request::Run(Box::new(typed))),
    }
}

/// Returns a second line for the error about an unknown flag, if a known flag has a similar name.
fn suggestion(name: &str) -> String {
    let known = FLAGS.iter().filter(|flag| flag.is_suggested());
    let likely = closest(name, known.map(|flag| flag.name));
    likely.map_or(String::new(), |flag| format!("\n  Did you mean --{flag}?"))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split_whitespace().map(str::to_string).collect()
    }

    /// Parses a command line that must be valid.
    pub(crate) fn run(line: &str) -> FlagValues {
        match parse(&words(line)) {
            Ok(Request::Run(typed)) => *typed,
            other => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn one_or_two_dashes_with_or_without_equals_are_the_same() {
        for line in [
            "-name x",
            "--name x",
            "-name=x",
            "--name=x",
            "--name y --name x",
        ] {
            assert_eq!(run(line).name, "x", "{line}");
        }
        assert!(run("").name == "default" && !run("").explicit.name);
        assert!(!run("--pre-vote=F").pre_vote);
        assert!(run("-unsafe-no-fsync").unsafe_no_fsync);
        assert!(run("-v -vv --snapshot=whatever").explicit.snapshot);
    }

    #[test]
    fn syntax_errors_have_go_messages() {
        let cases = [
            ("--foo", "flag provided but not defined: -foo"),
            (
                "--data-dri=x",
                "flag provided but not defined: -data-dri\n  Did you mean --data-dir?",
            ),
            ("---name=x", "bad flag syntax: ---name=x"),
            ("-=x", "bad flag syntax: -=x"),
            ("--name", "flag needs an argument: -name"),
            (
                "--heartbeat-interval=abc",
                r#"invalid value "abc" for flag -heartbeat-interval: parse error"#,
            ),
            (
                "--election-timeout=-1",
                r#"invalid value "-1" for flag -election-timeout: parse error"#,
            ),
            (
                "--max-request-bytes=99999999999999999999",
                r#"invalid value "99999999999999999999" for flag -max-request-bytes: value out of range"#,
            ),
            (
                "--corrupt-check-time 5",
                r#"invalid value "5" for flag -corrupt-check-time: parse error"#,
            ),
            (
                "--pre-vote=maybe",
                r#"invalid boolean value "maybe" for -pre-vote: parse error"#,
            ),
            (
                "--initial-cluster-state=old",
                r#"invalid value "old" for flag -initial-cluster-state: invalid value"#,
            ),
            (
                "--v2-deprecation not-yet",
                r#"invalid value "not-yet" for flag -v2-deprecation: invalid value "not-yet""#,
            ),
            (
                "--feature-gates Foo=true",
                r#"invalid value "Foo=true" for flag -feature-gates: unrecognized feature gate: Foo"#,
            ),
            (
                "--feature-gates LeaseCheckpoint",
                r#"invalid value "LeaseCheckpoint" for flag -feature-gates: missing bool value for LeaseCheckpoint"#,
            ),
            (
                "--cors=x",
                r#"invalid value "x" for flag -cors: URL scheme must be http, https, unix, or unixs: x"#,
            ),
            (
                "--listen-client-urls=bad",
                r#"invalid value "bad" for flag -listen-client-urls: URL scheme must be http, https, unix, or unixs: bad"#,
            ),
        ];
        for (line, message) in cases {
            let cause = message
                .contains("URL scheme")
                .then_some(kv_interfaces::LocalCause::UrlScheme);
            assert_eq!(
                parse(&words(line)).err(),
                Some(UsageError::Syntax(Reason::new(cause, message))),
                "{line}"
            );
        }
    }

    #[test]
    fn positional_arguments_are_rejected() {
        let cases = [
            ("foo", r#""foo" is not a valid flag"#),
            ("--pre-vote true", r#""true" is not a valid flag"#),
            ("--name n1 extra --foo", r#""extra" is not a valid flag"#),
            ("-- --name", r#""--name" is not a valid flag"#),
            ("--version extra", r#""extra" is not a valid flag"#),
        ];
        for (line, message) in cases {
            assert_eq!(
                parse(&words(line)).err(),
                Some(UsageError::Stray(message.into())),
                "{line}"
            );
        }
        assert!(matches!(
            parse(&words("--name x --version")),
            Ok(Request::Version)
        ));
        assert!(matches!(parse(&words("-h")), Ok(Request::ShortHelp)));
        assert!(matches!(parse(&words("--help foo")), Ok(Request::Help)));
    }
}
