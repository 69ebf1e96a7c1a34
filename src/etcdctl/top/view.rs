//! The interactive view of `top`: its state, key bindings and drawing.

use std::collections::BTreeSet;

use super::grids::members;
use super::keys::Key;
use crate::cli::terminal;
use crate::cli::terminal::Colour;
use crate::cli::terminal::Terminal;
use crate::etcdctl::doctor::Cluster;
use crate::text::table::Grid;

/// Screen lines used above and below the rows of a list.
const FRAME_LINES: usize = 7;

const HELP: &str = "\
1, 2, 3     show members, changed keys or clients
up, down    select a row (also k and j)
Enter       show all values of a member, or the keys below a prefix
Esc         go back
/           show only rows that contain a text
q           quit
";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum List {
    #[default]
    Members,
    Keys,
    Clients,
}

/// The state of the view.
#[derive(Debug, Default)]
pub struct View {
    pub list: List,
    /// Index of the selected row.
    at: usize,
    /// The member whose details are shown.
    member: Option<String>,
    /// Only keys with this prefix are counted.
    pub prefix: String,
    filter: String,
    is_filtering: bool,
    wants_help: bool,
}

impl View {
    /// Handles a key press. Returns false to quit.
    pub fn press(&mut self, key: Key, cluster: &Cluster, keys: &Grid) -> bool {
        if self.is_filtering {
            match key {
                Key::Letter(letter) => self.filter.push(letter),
                Key::Backspace => drop(self.filter.pop()),
                Key::Enter => self.is_filtering = false,
                Key::Escape | Key::Interrupt => {
                    self.filter.clear();
                    self.is_filtering = false;
                }
                _ => {}
            }
            self.at = 0;
            return true;
        }
        match key {
            Key::Letter('q') | Key::Interrupt | Key::EndOfInput => return false,
            Key::Letter('?') => self.wants_help = !self.wants_help,
            Key::Letter('/') => self.is_filtering = true,
            Key::Letter('1') => self.switch_to(List::Members),
            Key::Letter('2') => self.switch_to(List::Keys),
            Key::Letter('3') => self.switch_to(List::Clients),
            Key::Letter('j') | Key::Down => self.at += 1,
            Key::Letter('k') | Key::Up => self.at = self.at.saturating_sub(1),
            Key::Home => self.at = 0,
            Key::Enter => {
                let all = match self.list {
                    List::Members => members(cluster),
                    _ => keys.clone(),
                };
                let rows = self.filtered(&all);
                let row = rows.get(self.at.min(rows.len().saturating_sub(1)));
                match (self.list, row) {
                    (List::Members, Some(row)) => self.member = Some(row[0].clone()),
                    (List::Keys, Some(row)) if row[2].ends_with(['/', ':']) => {
                        self.prefix = row[2].clone();
                        self.at = 0;
                    }
                    _ => {}
                }
            }
            Key::Escape | Key::Backspace | Key::Left => self.go_back(),
            _ => {}
        }
        true
    }

    fn switch_to(&mut self, list: List) {
        *self = View {
            list,
            ..View::default()
        };
    }

    fn go_back(&mut self) {
        self.wants_help = false;
        if self.member.take().is_some() {
            return;
        }
        if !self.filter.is_empty() {
            return self.filter.clear();
        }
        let above = self.prefix.trim_end_matches(['/', ':']).rfind(['/', ':']);
        self.prefix
            .truncate(above.filter(|at| *at > 0).map_or(0, |at| at + 1));
    }

    /// Returns the rows that match the filter.
    fn filtered(&self, grid: &Grid) -> Vec<Vec<String>> {
        let fits = |row: &&Vec<String>| row.iter().any(|cell| cell.contains(&self.filter));
        grid.rows.iter().filter(fits).cloned().collect()
    }

    pub fn draw(&mut self, cluster: &Cluster, mut grid: Grid, terminal: Terminal) -> String {
        let lists = [
            (List::Members, "[1] members"),
            (List::Keys, "[2] keys"),
            (List::Clients, "[3] clients"),
        ];
        let names = lists.map(|(list, name)| {
            let colour = if list == self.list {
                Colour::Bold
            } else {
                Colour::Faint
            };
            Terminal::paint(Some(terminal), colour, name)
        });
        let mut summary = match cluster.nodes.is_empty() {
            true => "Waiting for the members …".into(),
            false => cluster.summary(),
        };
        if !cluster.alarms.is_empty() {
            let alarms = cluster
                .alarms
                .iter()
                .map(|alarm| alarm.alarm().as_str_name());
            let alarms = Vec::from_iter(alarms.collect::<BTreeSet<_>>()).join(", ");
            let text = format!(" {alarms}: writes are rejected; run kv doctor.");
            summary += &Terminal::paint(Some(terminal), Colour::Error, &text);
        }
        let mut text = format!("{summary}\n{}   ? help   q quit", names.join("  "));
        if self.is_filtering || !self.filter.is_empty() {
            text.push_str(&format!("   /{}", self.filter));
        }
        if !self.prefix.is_empty() {
            text.push_str(&format!("   below {}", self.prefix));
        }
        text.push('\n');
        if self.wants_help {
            return text + "\n" + HELP;
        }
        if let Some(name) = &self.member {
            let row = grid.rows.iter().find(|row| row[0] == *name);
            let cells = row.into_iter().flatten();
            let lines = grid.heading.iter().zip(cells);
            let lines = lines.map(|(what, value)| format!("  {what:<12} {value}\n"));
            return text + "\n" + &lines.collect::<String>();
        }
        grid.rows = self.filtered(&grid);
        self.at = self.at.min(grid.rows.len().saturating_sub(1));
        // Scroll so that the selected row is visible.
        let visible_rows = terminal::height().saturating_sub(FRAME_LINES).max(1);
        let first = (self.at + 1).saturating_sub(visible_rows);
        grid.rows = grid
            .rows
            .into_iter()
            .skip(first)
            .take(visible_rows)
            .collect();
        let marked = 3 + self.at - first;
        for (number, line) in grid.within(Some(terminal.width)).lines().enumerate() {
            match number == marked {
                true => text.push_str(&format!("\x1b[7m{line}\x1b[0m\n")),
                false => text.push_str(&format!("{line}\n")),
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_move_through_the_lists() {
        let cluster = Cluster::default();
        let row = |prefix: &str| vec!["1".to_string(), "9 B".to_string(), prefix.to_string()];
        let keys = Grid {
            heading: &["CHANGES", "SIZE", "KEY PREFIX"],
            rows: vec![row("/a/b/"), row("/c/d/")],
        };
        let mut view = View::default();
        let mut press = |typed: &str| {
            let pressed = typed.chars().map(|letter| match letter {
                '\n' => Key::Enter,
                '<' => Key::Escape,
                letter => Key::Letter(letter),
            });
            let goes_on = pressed.fold(true, |_, key| view.press(key, &cluster, &keys));
            (
                goes_on,
                view.list,
                view.at,
                view.prefix.clone(),
                view.filter.clone(),
            )
        };
        let at =
            |list, at, prefix: &str, filter: &str| (true, list, at, prefix.into(), filter.into());
        assert_eq!(press("2j\n"), at(List::Keys, 0, "/c/d/", ""));
        assert_eq!(press("<"), at(List::Keys, 0, "/c/", ""));
        assert_eq!(press("<"), at(List::Keys, 0, "", ""));
        assert_eq!(press("/d/\n"), at(List::Keys, 0, "", "d/"));
        assert_eq!(press("\n"), at(List::Keys, 0, "/c/d/", "d/"));
        assert!(!press("1q").0);
    }
}
