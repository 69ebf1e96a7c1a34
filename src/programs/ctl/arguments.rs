//! Checks the number of positional arguments, which are fields of their command.

use clap::builder::{OsStringValueParser, TypedValueParser};
use kv_cmdline::parse::Line;
use kv_cmdline::{Failure, definition, parse};

/// Returns the parser of an argument that is text. It replaces bytes that are not UTF-8.
pub(crate) fn text() -> impl TypedValueParser<Value = String> {
    OsStringValueParser::new().map(|word| word.to_string_lossy().into_owned())
}

/// Fails with etcdctl's message if the command has too few or too many arguments.
pub(crate) fn check(line: &Line<'_>) -> Result<(), Failure> {
    parse::check_extra_words(line)?;
    if definition::arity(line.command()).contains(&line.words.len()) {
        return Ok(());
    }

    let name = definition::names(&line.path[1..]);
    let too_few = are_missing(line);
    let message = match name.as_str() {
        "alarm disarm" | "alarm list" => &format!("{name} command accepts no arguments"),
        "auth disable" | "auth enable" | "auth status" => {
            &format!("{name} command does not accept any arguments")
        }
        "compaction" | "lease revoke" | "move-leader" => {
            &format!("{name} command needs 1 argument")
        }
        "del" => "del command needs one argument as key and an optional argument as range_end",
        "downgrade enable" | "downgrade validate" if too_few => "TARGET_VERSION not provided",
        "downgrade enable" | "downgrade validate" => "too many arguments",
        "elect" => "elect takes one election name argument and an optional proposal argument",
        "history" => "history needs a key as its argument",
        "lease grant" => "lease grant command needs TTL argument",
        "lease keep-alive" | "lease timetolive" => {
            &format!("{name} command needs lease ID as argument")
        }
        "lock" => "lock takes a lock name argument and an optional command to execute",
        "make-mirror" => "make-mirror takes one destination argument",
        "member add" => "member name not provided",
        "member promote" | "member remove" | "member update" => "member ID is not provided",
        "role add" | "role delete" | "role get" => {
            &format!("{name} command requires role name as its argument")
        }
        "role grant-permission" if too_few => {
            "role grant command requires role name, permission type, and key [endkey] as its argument"
        }
        "role list" | "user list" => &format!("{name} command requires no arguments"),
        "role revoke-permission" if too_few => {
            "role revoke-permission command requires role name and key [endkey] as its argument"
        }
        "snapshot save" => "snapshot save expects one argument <filename>",
        "txn" => "txn command does not accept argument",
        "user add" | "user delete" | "user get" | "user passwd" => {
            &format!("{name} command requires user name as its argument")
        }
        "user grant-role" => "user grant command requires user name and role name as its argument",
        "user revoke-role" => "user revoke-role requires user name and role name as its argument",
        // etcdctl ignores the extra arguments of all other commands.
        _ => return Ok(()),
    };
    Err(Failure::args(message))
}

/// Returns true if the line has fewer arguments than its command expects.
pub(crate) fn are_missing(line: &Line<'_>) -> bool {
    line.words.len() < *definition::arity(line.command()).start()
}

#[cfg(test)]
mod tests {
    use kv_cmdline::Voice;

    /// clap would hide the flag from that command.
    #[test]
    fn no_argument_has_the_id_of_a_global_flag() {
        let root = crate::program(Voice::Own);
        let mut commands = vec![&root];
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands());
            for id in command.get_positionals().map(clap::Arg::get_id) {
                let is_free = root.get_arguments().all(|flag| flag.get_id() != id);
                assert!(is_free, "{id} of {command}");
            }
        }
    }
}
