//! The examples in the help of `kv`, from `examples.txt`.

const EXAMPLES: &str = include_str!("examples.txt");

/// Returns the example lines of a command such as `kv ctl lease grant`.
///
/// A group of commands without its own section has the examples of its commands.
pub(crate) fn of(command: &str) -> Vec<&'static str> {
    let name = command.trim_start_matches("kv ");
    let name = name.trim_start_matches("ctl ");
    let lines = |is_wanted: &dyn Fn(&str) -> bool| {
        let sections = EXAMPLES
            .split("\n[")
            .filter_map(|section| section.split_once("]\n"));
        let wanted = sections.filter(|(section, _)| is_wanted(section));
        Vec::from_iter(wanted.flat_map(|(_, text)| text.lines()))
    };

    match lines(&|section| section == name) {
        own if own.is_empty() => {
            let mut all = lines(&|section| section.starts_with(&format!("{name} ")));
            // Drop the `#` comment lines from the examples of a command group. In the combined list, a comment would
            // seem to apply to the following commands too.
            all.retain(|line| !line.starts_with('#'));
            all
        }
        own => own,
    }
}

/// Returns an empty line and the `Examples:` section for a command's help. Returns an empty string if the command has
/// no examples.
pub fn section(command: &str) -> String {
    let lines = of(command).into_iter().map(|line| format!("  {line}\n"));
    match String::from_iter(lines) {
        lines if lines.is_empty() => lines,
        lines => format!("\nExamples:\n{lines}"),
    }
}

/// Returns a hint with the first example that runs `command`, for an error about its arguments.
pub fn hint(command: &str) -> String {
    let short = command.replacen("kv ctl ", "kv ", 1);
    let first = of(command)
        .into_iter()
        .find(|line| line.contains(&short) && !line.starts_with('#'));
    first.map_or(String::new(), |line| format!("For example:  {line}"))
}
