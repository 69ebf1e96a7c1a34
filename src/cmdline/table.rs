//! The tables of `kv`: columns without borders, text on the left, and numbers on the right.
//!
//! At a terminal, the heading is bold, states have colours, and the table fits the width. In a pipe, it is plain text
//! with all columns. etcd's format for `-w table` is in [`crate::grid`].

use crate::grid::Grid;
use crate::terminal::{Colour, Terminal};

const GAP: &str = "  ";

/// The text for an empty cell. It is visible, so that scripts can count the columns of a row.
const EMPTY: &str = "-";

/// The headings of the table columns in which words for a member's state are coloured. In other columns, the same words
/// could be names.
const STATE_COLUMNS: &[&str] = &["ROLE", "STATE", "STATUS", "HEALTH", "ERRORS"];

struct Column {
    heading: &'static str,
    width: usize,
    is_numeric: bool,
}

/// Draws a table without a final newline. The most important columns must come first: the last ones may be dropped.
pub fn draw(grid: &Grid, terminal: Option<Terminal>) -> String {
    let columns = columns(grid, terminal.map(|terminal| terminal.width));
    let heading = Vec::from_iter(columns.iter().map(|column| column.pad(column.heading)));
    let mut text = Terminal::paint(terminal, Colour::Bold, heading.join(GAP).trim_end());
    for row in &grid.rows {
        let cells = columns.iter().enumerate().map(|(at, column)| {
            let (cell, padded) = (cell(row, at), column.pad(cell(row, at)));
            match colour(column.heading, cell) {
                Some(colour) => Terminal::paint(terminal, colour, &padded),
                None => padded,
            }
        });
        let line = Vec::from_iter(cells).join(GAP);
        text.push('\n');
        text.push_str(line.trim_end());
    }
    text
}

fn cell(row: &[String], at: usize) -> &str {
    let cell = row.get(at).map(|cell| cell.trim());
    cell.filter(|cell| !cell.is_empty()).unwrap_or(EMPTY)
}

/// Measures the columns. If they exceed `limit`, shortens the very wide ones, and then drops the last ones.
fn columns(grid: &Grid, limit: Option<usize>) -> Vec<Column> {
    let measure = |(at, heading): (usize, &&'static str)| {
        let cells = || grid.rows.iter().map(|row| cell(row, at));
        // An empty column counts as numeric, so that it does not move when its first number appears.
        let mut filled = cells().filter(|cell| *cell != EMPTY);
        let widths = cells().map(|cell| cell.chars().count());
        Column {
            heading,
            width: widths.fold(heading.len(), usize::max),
            is_numeric: !STATE_COLUMNS.contains(heading) && filled.all(is_number),
        }
    };
    let mut columns: Vec<Column> = grid.heading.iter().enumerate().map(measure).collect();
    let total = |columns: &[Column]| {
        let widths = columns.iter().map(|column| column.width + GAP.len());
        widths.sum::<usize>().saturating_sub(GAP.len())
    };
    if let Some(limit) = limit.filter(|limit| total(&columns) > *limit) {
        for column in &mut columns {
            column.width = column.width.min(limit / 2);
        }
        while total(&columns) > limit {
            columns.pop();
        }
    }
    columns
}

impl Column {
    fn pad(&self, cell: &str) -> String {
        let width = self.width;
        match self.is_numeric {
            _ if cell.chars().count() > width => format!("{cell:.0$}…", width - 1),
            true => format!("{cell:>width$}"),
            false => format!("{cell:<width$}"),
        }
    }
}

/// Returns true for a number with an optional unit, such as `7`, `25%` or `1.5 MB`.
fn is_number(cell: &str) -> bool {
    let number = cell.split([' ', '%']).next().unwrap_or_default();
    number.parse::<f64>().is_ok()
}

fn colour(heading: &str, cell: &str) -> Option<Colour> {
    match cell {
        _ if !STATE_COLUMNS.contains(&heading) => None,
        EMPTY | "follower" => None,
        "leader" => Some(Colour::Leader),
        "healthy" | "running" | "started" => Some(Colour::Success),
        "learner" | "unstarted" | "starting" | "stopping" | "stopped" => Some(Colour::Warning),
        "unhealthy" | "no leader" | "no reply" | "killed" | "failed" => Some(Colour::Error),
        _ => (heading == "ERRORS").then_some(Colour::Error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drawn(name: &str, terminal: Option<(usize, bool)>) -> String {
        let rows = [[name, "leader", "1.5 MB"], ["leader", "", "7 B"]];
        let grid = Grid {
            heading: &["NAME", "ROLE", "SIZE"],
            rows: rows.map(|row| row.map(String::from).to_vec()).to_vec(),
        };
        draw(
            &grid,
            terminal.map(|(width, colours)| Terminal { width, colours }),
        )
    }

    #[test]
    fn text_is_on_the_left_and_numbers_are_on_the_right() {
        let wanted = "\
            NAME    ROLE      SIZE\n\
            a       leader  1.5 MB\n\
            leader  -          7 B";
        assert_eq!(drawn("a", None), wanted);
    }

    #[test]
    fn a_narrow_table_shortens_long_cells_and_drops_its_last_columns() {
        let wanted = "\
            NAME        ROLE\n\
            a-very-lo…  leader\n\
            leader      -";
        assert_eq!(drawn("a-very-long-name", Some((20, false))), wanted);
    }

    #[test]
    fn states_have_colours_but_names_do_not() {
        let text = drawn("a", Some((80, true)));
        let wanted = "\na       \x1b[36mleader\x1b[0m  1.5 MB\nleader  -";
        assert!(text.contains(wanted), "{text:?}");
    }
}
