//! The completion protocol of each shell.
//!
//! A shell's script only passes the line to the program: `NAME __words SHELL LINE`. All logic is in the program, so it
//! is the same for every shell and can be tested without a shell.
//!
//! The line is not split by `shlex`, because that crate rejects the open quote of an unfinished word.

use super::Candidate;

/// The hidden command that this program's completion scripts call.
pub const COMPLETE_COMMAND: &str = "__words";

/// The hidden command that cobra's completion scripts call, followed by the words of the line.
pub const COBRA_COMPLETE_COMMAND: &str = "__complete";

const SHELLS: &[(&str, &str)] = &[
    ("bash", include_str!("script.bash")),
    ("zsh", include_str!("script.zsh")),
    ("fish", include_str!("script.fish")),
    ("powershell", include_str!("script.ps1")),
];

/// The characters that can end quotes, or that a shell expands within quotes or backticks. Their escapes depend on the
/// context of the word, which only the shell knows. So a candidate with one of them is not offered.
const ACTIVE_IN_QUOTES: [char; 6] = ['$', '`', '!', '\\', '"', '\''];

/// Returns the completion script of `program`, or `None` for an unknown shell.
pub fn script(shell: &str, program: &str) -> Option<String> {
    let (_, script) = SHELLS.iter().find(|(name, _)| *name == shell)?;
    // The zsh script must keep its own first line, `#compdef`.
    let first = match shell {
        "zsh" => String::new(),
        _ => format!("# {shell} completion for {program:<36} -*- shell-script -*-\n"),
    };
    Some(first + &script.replace("PROGRAM", program))
}

/// The command line up to the cursor, split into words by shell rules.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PartialLine {
    /// The program and its arguments. The last word is unfinished and may be empty.
    pub words: Vec<String>,
    /// The quote that is open at the end.
    quote: Option<char>,
    /// Number of characters of the last word as typed, including quotes and escapes.
    pub width: usize,
}

impl PartialLine {
    pub fn read(line: &str) -> PartialLine {
        let mut typed = PartialLine::default();
        let mut word = String::new();
        let mut is_word = false;

        let mut letters = line.chars();
        while let Some(letter) = letters.next() {
            typed.width += 1;
            match (typed.quote, letter) {
                (Some(quote), _) if letter == quote => typed.quote = None,
                (Some('\''), _) => word.push(letter),
                (_, '\\') => {
                    let next = letters.next();
                    typed.width += usize::from(next.is_some());
                    word.extend(next);
                }
                (None, '\'' | '"') => typed.quote = Some(letter),
                (None, _) if letter.is_whitespace() => {
                    if std::mem::take(&mut is_word) {
                        typed.words.push(std::mem::take(&mut word));
                    }
                    typed.width = 0;
                    continue;
                }
                _ => word.push(letter),
            }
            is_word = true;
        }
        typed.words.push(word);

        // Skip variable assignments before the program name.
        let is_variable = |word: &String| {
            let name = word.split_once('=').map_or("-", |(name, _)| name);
            name.chars().all(|c| c.is_alphanumeric() || c == '_')
        };
        let variables = typed.words.iter().take_while(|word| is_variable(word));
        let variables = variables.count().min(typed.words.len() - 1);
        typed.words.drain(..variables);
        typed
    }
}

/// Formats the candidates for a shell. `asked` holds the shell's name, the line, and any shell-specific arguments.
pub fn answer(asked: &[String], typed: &PartialLine, mut candidates: Vec<Candidate>) -> String {
    let shell = &asked[0][..];
    let more = asked.get(2..).unwrap_or_default();
    candidates.retain(|candidate| match shell {
        // PowerShell inserts a candidate without quoting it.
        "powershell" => candidate.word.chars().all(is_plain),
        _ => !candidate.word.contains(ACTIVE_IN_QUOTES),
    });

    if shell == "bash" {
        let text = more.first().map_or("", String::as_str);
        // Bash passes COMP_TYPE: 33, 63 and 64 list the candidates; 9, 37 and 42 insert them.
        let lists = more
            .get(1)
            .is_some_and(|kind| matches!(&kind[..], "33" | "63" | "64"));
        return for_bash(typed, text, candidates, lists);
    }

    let line = |candidate: Candidate| match shell {
        "zsh" => {
            let mark = if candidate.is_partial() { '+' } else { '-' };
            let word = candidate.word.replace('\\', "\\\\").replace(':', "\\:");
            format!("{mark}{word}:{}\n", candidate.about)
        }
        _ => format!("{}\t{}\n", candidate.word, candidate.about),
    };
    candidates.into_iter().map(line).collect()
}

/// Formats the candidates for cobra's scripts. The final `:4` is cobra's directive that disables file completion.
pub fn for_cobra(typed: &str, candidates: &[Candidate]) -> String {
    // Strip the `--flag=` prefix from the candidates, because cobra's script adds it itself.
    let flag = typed.strip_prefix("--").and(typed.find('='));
    let from = flag.map_or(0, |at| at + 1);
    let line = |candidate: &Candidate| {
        let line = format!("{}\t{}", &candidate.word[from..], candidate.about);
        format!("{}\n", line.trim_end())
    };

    // Cobra's scripts pass the candidates to `eval` and `compgen -W`, which run substitutions.
    let plain = candidates
        .iter()
        .filter(|candidate| candidate.word.chars().all(is_plain));
    plain.map(line).collect::<String>() + ":4\n"
}

/// Formats the candidates for bash, which replaces `text`, a suffix of the last word, with a candidate verbatim.
fn for_bash(typed: &PartialLine, text: &str, candidates: Vec<Candidate>, lists: bool) -> String {
    let last = typed.words.last().map_or("", String::as_str);
    let text = match typed.quote {
        None => PartialLine::read(text).words.pop().unwrap_or_default(),
        Some(_) => text.to_string(),
    };
    let kept = last.strip_suffix(&text[..]).map_or(0, str::len);
    let several = candidates.len() > 1;

    let line = |candidate: Candidate| {
        let is_partial = candidate.is_partial() || typed.quote.is_some();
        let word = candidate.word.get(kept..).unwrap_or_default();
        let word = match typed.quote {
            None => quoted(word),
            Some(_) => word.to_string(),
        };
        match lists && several {
            true if !candidate.about.is_empty() => format!("{word}  ({})\n", candidate.about),
            false if !is_partial => format!("{word} \n"),
            _ => format!("{word}\n"),
        }
    };
    candidates.into_iter().map(line).collect()
}

/// Returns true for a character that needs no escape.
fn is_plain(letter: char) -> bool {
    letter.is_alphanumeric() || "/._-+=:,@%~^".contains(letter)
}

/// Escapes shell metacharacters with backslashes.
fn quoted(word: &str) -> String {
    word.chars().fold(String::new(), |mut quoted, letter| {
        quoted.extend((!is_plain(letter)).then_some('\\'));
        quoted.push(letter);
        quoted
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_split_by_shell_rules() {
        let cases: &[(&str, &[&str], Option<char>)] = &[
            ("kv get /a", &["kv", "get", "/a"], None),
            ("kv get ", &["kv", "get", ""], None),
            ("kv", &["kv"], None),
            (r"kv get a\ b", &["kv", "get", "a b"], None),
            (r#"kv get "a b"#, &["kv", "get", "a b"], Some('"')),
            (r"kv get 'a\ ' b", &["kv", "get", r"a\ ", "b"], None),
            (r#"kv put "" "#, &["kv", "put", "", ""], None),
            ("A=1 B=x:2 kv get", &["kv", "get"], None),
            ("A=1", &["A=1"], None),
        ];
        for (line, words, quote) in cases {
            let typed = PartialLine::read(line);
            assert_eq!(
                (&typed.words[..], typed.quote),
                (
                    &words.iter().map(|w| w.to_string()).collect::<Vec<_>>()[..],
                    *quote
                ),
                "{line}"
            );
        }
    }

    #[test]
    fn cobra_scripts_get_values_without_the_flag_prefix() {
        let candidates = [Candidate::new("--order=ASCEND", "")];
        assert_eq!(for_cobra("--order=A", &candidates), "ASCEND\n:4\n");
        let candidates = [Candidate::new("get", "reads")];
        assert_eq!(for_cobra("g", &candidates), "get\treads\n:4\n");
    }

    #[test]
    fn bash_gets_only_the_suffix_that_it_replaces() {
        let cases = [
            ("kv get --order=AS", "AS", "--order=ASCEND", "ASCEND \n"),
            (
                "kv get --endpoints=http:",
                "",
                "--endpoints=http://a:1",
                "//a:1 \n",
            ),
            ("kv get a", "a", "a b", "a\\ b \n"),
            (r"kv get a\ ", r"a\ ", "a b", "a\\ b \n"),
            ("kv get 'a ", "a ", "a b", "a b\n"),
            ("kv get /a", "/a", "/a/", "/a/\n"),
        ];
        for (line, text, word, wanted) in cases {
            let candidate = Candidate::new(word, "what it is");
            let answer = for_bash(&PartialLine::read(line), text, vec![candidate], true);
            assert_eq!(answer, wanted, "{line}");
        }
        let two = vec![
            Candidate::new("get", "reads"),
            Candidate::new("get-all", ""),
        ];
        let answer = for_bash(&PartialLine::read("kv g"), "g", two, true);
        assert_eq!(answer, "get  (reads)\nget-all\n");
    }

    #[test]
    fn scripts_that_do_not_quote_get_only_plain_words() {
        let candidates = ["a/b", "a;b", "a b", "a(b)", "a$b"].map(|word| Candidate::new(word, ""));
        assert_eq!(for_cobra("a", &candidates), "a/b\n:4\n");

        let typed = PartialLine::read("kv get a");
        assert_eq!(
            answer(&["powershell".into()], &typed, candidates.into()),
            "a/b\t\n"
        );
    }
}
