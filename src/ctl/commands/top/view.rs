//! The interactive view of `top`: its state, key bindings and drawing.

use std::collections::BTreeSet;

use super::grids::members;
use super::keys::Key;
use crate::doctor::Cluster;
use kv_base::text::table::Grid;
use kv_cli::table;
use kv_cli::terminal;
use kv_cli::terminal::Colour;
use kv_cli::terminal::Terminal;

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
    /// The view counts only the changes of keys with this prefix.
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

    /// Draws the whole screen: summary, tabs, content, and the keys that work now on the last line.
    pub fn draw(&mut self, cluster: &Cluster, grid: Grid, terminal: Terminal) -> String {
        let mut text = summary(cluster, terminal) + &self.tabs() + "\n\n";
        let height = terminal::height().saturating_sub(1);
        // Reserve one line for the heading of the table.
        let rows = height.saturating_sub(text.lines().count() + 1).max(1);
        text += &self.content(grid, rows, terminal);
        let lines = text.lines().chain(std::iter::repeat("")).take(height);
        Vec::from_iter(lines).join("\n") + "\n" + &self.key_bar(terminal)
    }

    fn tabs(&self) -> String {
        let lists = [
            (List::Members, " [1] members "),
            (List::Keys, " [2] keys "),
            (List::Clients, " [3] clients "),
        ];
        let tabs = lists.map(|(list, name)| match list == self.list {
            true => table::inverse(name),
            false => name.to_string(),
        });
        let mut text = tabs.concat();
        if self.is_filtering || !self.filter.is_empty() {
            let cursor = if self.is_filtering { "_" } else { "" };
            text.push_str(&format!("  filter: {}{cursor}", self.filter));
        }
        if !self.prefix.is_empty() {
            text.push_str(&format!("  below {}", self.prefix));
        }
        text
    }

    /// Draws the help, the details of a member, or up to `rows` rows of the list.
    fn content(&mut self, mut grid: Grid, rows: usize, terminal: Terminal) -> String {
        if self.wants_help {
            return terminal::fit(HELP, terminal.width);
        }
        if let Some(name) = &self.member {
            let row = grid.rows.iter().find(|row| row[0] == *name);
            let lines = grid.heading.iter().zip(row.into_iter().flatten());
            let lines = lines.map(|(what, value)| {
                let what = Terminal::paint(Some(terminal), Colour::Bold, &format!("{what:<12}"));
                format!("{what} {}\n", if value.is_empty() { "-" } else { value })
            });
            return lines.collect();
        }
        let note = match self.list {
            _ if !grid.rows.is_empty() => "No row matches the filter.",
            List::Members => "",
            List::Keys => "No key has changed in the last second.",
            List::Clients => "No member reports any calls. They are read from /metrics.",
        };
        grid.rows = self.filtered(&grid);
        self.at = self.at.min(grid.rows.len().saturating_sub(1));
        // Scroll so that the selected row is visible.
        let first = (self.at + 1).saturating_sub(rows);
        grid.rows = grid.rows.into_iter().skip(first).take(rows).collect();
        let text = table::draw_selected(&grid, Some(terminal), Some(self.at - first));
        match grid.rows.is_empty() {
            true => text + "\n" + &terminal::fit(note, terminal.width),
            false => text,
        }
    }

    /// Lists the key bindings that have an effect in the current view, as far as they fit on the line.
    fn key_bar(&self, terminal: Terminal) -> String {
        let (quit, back) = (("q", "quit"), ("Esc", "back"));
        let mut keys = vec![quit, ("1-3", "view"), ("↑↓", "select")];
        match self.list {
            List::Members => keys.push(("Enter", "details")),
            List::Keys => keys.push(("Enter", "open")),
            List::Clients => {}
        }
        keys.extend((!self.prefix.is_empty() || !self.filter.is_empty()).then_some(back));
        keys.extend([("/", "filter"), ("?", "help")]);
        if self.is_filtering {
            keys = vec![("Enter", "apply"), ("Esc", "cancel")];
        } else if self.wants_help || self.member.is_some() {
            keys = vec![quit, back];
        }
        let mut width = 0;
        let shown = keys.into_iter().map_while(|(key, action)| {
            width += key.chars().count() + action.len() + 3;
            let key = Terminal::paint(Some(terminal), Colour::Bold, key);
            (width < terminal.width).then(|| format!("{key} {action}  "))
        });
        shown.collect()
    }
}

/// Returns the state of the cluster, and its alarms on a second line.
fn summary(cluster: &Cluster, terminal: Terminal) -> String {
    if cluster.nodes.is_empty() {
        return "Waiting for the members …\n".into();
    }
    let mut text = terminal::fit(&cluster.summary(), terminal.width);
    let alarms = cluster.alarms.iter().map(|it| it.alarm().as_str_name());
    let alarms = Vec::from_iter(BTreeSet::from_iter(alarms)).join(", ");
    if !alarms.is_empty() {
        let alarm = format!("{alarms}: writes are rejected; run kv doctor.");
        text += &(Terminal::paint(Some(terminal), Colour::Error, &alarm) + "\n");
    }
    text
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
