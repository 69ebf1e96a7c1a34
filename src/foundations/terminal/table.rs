//! The tables of `kv`: columns without borders, and one line for each row.
//!
//! At a terminal, a table fits the width. `…` ends a shortened cell, and ends the heading if columns are dropped. In a
//! pipe, nothing is cut. Every cell is escaped, because keys, values and names come from other clients.
//!
//! comfy-table cannot drop columns to fit the width, or draw rows as they arrive.

use std::fmt::Write;
use std::iter::repeat_n;
use std::ops::Range;

use crate::escape::{escape, printed_width};
use crate::{Colour, Terminal};

/// Number of spaces between two columns.
const GAP: usize = 2;

/// The text for an empty cell. It is visible, so that scripts can count the columns of a row.
const EMPTY: &str = "-";

const CUT: char = '…';

/// A [`Column::Text`] keeps this width, which is enough to recognize a value.
const MIN_TEXT_WIDTH: usize = 16;

/// In a table that cuts nothing, a wider cell shifts the rest of its own row. Otherwise one value of a megabyte would
/// add a megabyte of spaces to every row.
const MAX_PADDED_WIDTH: usize = 256;

/// The kind of a column, with its heading.
#[derive(Clone, Copy)]
pub enum Column {
    /// A key, a name or an ID. It is shortened only if it needs more than half of the terminal.
    Name(&'static str),
    /// A value or a sentence. It is shortened before any column is dropped.
    Text(&'static str),
    /// A number, which is aligned to the right.
    Number(&'static str),
    /// A word for a state, which has a colour.
    State(&'static str),
}

impl Column {
    fn heading(self) -> &'static str {
        let (Column::Name(heading)
        | Column::Text(heading)
        | Column::Number(heading)
        | Column::State(heading)) = self;
        heading
    }

    fn is_text(self) -> bool {
        matches!(self, Column::Text(_))
    }

    fn colour(self, cell: &str) -> Option<Colour> {
        let Column::State(heading) = self else {
            return None;
        };
        match cell {
            EMPTY | "follower" => None,
            "leader" => Some(Colour::Leader),
            "healthy" | "running" | "started" => Some(Colour::Success),
            "learner" | "unstarted" | "starting" | "stopping" | "stopped" | "risk" => {
                Some(Colour::Warning)
            }
            "unhealthy" | "no leader" | "no reply" | "killed" | "failed" | "broken" => {
                Some(Colour::Error)
            }
            _ => matches!(heading, "ERRORS" | "ALARM").then_some(Colour::Error),
        }
    }
}

/// A table that is filled cell by cell, from left to right.
pub struct Table {
    columns: Vec<Column>,
    /// The width of each column's widest cell, including the rows that are already drawn.
    widest: Vec<usize>,
    /// The cells that are not drawn yet.
    cells: Vec<Cell>,
    /// The escaped text of those cells.
    text: String,
    /// The heading line for the rows that were drawn last.
    heading: Option<String>,
}

struct Cell {
    text: Range<usize>,
    width: usize,
}

impl Table {
    /// The most important columns must come first, because the last ones may be dropped.
    pub fn new(columns: &[Column]) -> Table {
        let widths = columns.iter().map(|column| column.heading().len());
        Table {
            columns: columns.to_vec(),
            widest: widths.collect(),
            cells: Vec::new(),
            text: String::new(),
            heading: None,
        }
    }

    /// Widens a column for rows that arrive later, so that the columns after it seldom move.
    pub fn reserve(&mut self, heading: &str, width: usize) {
        for (column, widest) in self.columns.iter().zip(&mut self.widest) {
            if column.heading() == heading {
                *widest = width.max(*widest);
            }
        }
    }

    pub fn bytes(&mut self, cell: &[u8]) {
        let cell = if cell.is_empty() {
            EMPTY.as_bytes()
        } else {
            cell
        };
        let start = self.text.len();
        let width = escape(cell, &mut self.text);
        self.end_cell(start, width);
    }

    pub fn text(&mut self, cell: &str) {
        self.bytes(cell.as_bytes());
    }

    pub fn number(&mut self, cell: i64) {
        let start = self.text.len();
        let _ = write!(self.text, "{cell}");
        self.end_cell(start, self.text.len() - start);
    }

    fn end_cell(&mut self, start: usize, width: usize) {
        let column = self.cells.len() % self.columns.len();
        self.widest[column] = self.widest[column].max(width);

        let text = start..self.text.len();
        self.cells.push(Cell { text, width });
    }

    /// Returns true if there is no row to draw.
    pub fn is_empty(&self) -> bool {
        self.cells.is_empty()
    }

    /// Draws and removes the rows. The first call begins with the heading. At a terminal, so does a later call if the
    /// columns have moved.
    pub fn draw(&mut self, terminal: Option<Terminal>) -> String {
        debug_assert_eq!(
            self.cells.len() % self.columns.len(),
            0,
            "a row is incomplete"
        );
        let limit = terminal.and_then(Terminal::limit);
        let widths = match limit {
            Some(limit) => self.fit(limit),
            None => Vec::from_iter(self.widest.iter().map(|width| MAX_PADDED_WIDTH.min(*width))),
        };

        let mut out = String::new();
        let heading = self.heading_line(&widths);
        let has_moved = self.heading.as_ref() != Some(&heading);
        if self.heading.is_none() || (has_moved && terminal.is_some()) {
            out = Terminal::paint(terminal, Colour::Bold, &heading) + "\n";
        }
        self.heading = Some(heading);

        for row in self.cells.chunks(self.columns.len()) {
            let mut line = Line::new(&mut out, terminal);
            for ((cell, column), width) in row.iter().zip(&self.columns).zip(&widths) {
                line.add(*column, *width, (&self.text[cell.text.clone()], cell.width));
            }
            out.push('\n');
        }

        self.cells.clear();
        self.text.clear();
        out
    }

    fn heading_line(&self, widths: &[usize]) -> String {
        let mut out = String::new();
        let mut line = Line::new(&mut out, None);
        for (column, width) in self.columns.iter().zip(widths) {
            let heading = column.heading();
            line.add(*column, *width, (heading, heading.len()));
        }

        if widths.len() < self.columns.len() {
            out.extend([' ', CUT]);
        }
        out
    }

    /// Returns the widths of the columns that fit into `limit`.
    fn fit(&self, limit: usize) -> Vec<usize> {
        let narrowest = |(column, widest): (&Column, &usize)| {
            let kept = if column.is_text() {
                MIN_TEXT_WIDTH
            } else {
                limit / 2
            };
            kept.clamp(column.heading().len(), *widest)
        };
        let total = |widths: &[usize]| {
            let gaps = GAP * widths.len().saturating_sub(1);
            let mark = if widths.len() < self.columns.len() {
                GAP
            } else {
                0
            };
            widths.iter().sum::<usize>() + gaps + mark
        };

        let mut widths = Vec::from_iter(self.columns.iter().zip(&self.widest).map(narrowest));
        while widths.len() > 1 && total(&widths) > limit {
            widths.pop();
        }

        // Share the remaining width among the shortened columns. Names come before texts.
        for _ in total(&widths)..limit {
            let shortened = (0..widths.len()).filter(|&at| widths[at] < self.widest[at]);
            match shortened.min_by_key(|&at| (self.columns[at].is_text(), widths[at])) {
                Some(at) => widths[at] += 1,
                None => break,
            }
        }
        widths
    }
}

/// Writes the cells of one row.
struct Line<'a> {
    out: &'a mut String,
    terminal: Option<Terminal>,
    /// The spaces after the previous cell. They are written with the next one, so that no line ends with padding.
    spaces: usize,
}

impl<'a> Line<'a> {
    fn new(out: &'a mut String, terminal: Option<Terminal>) -> Line<'a> {
        Line {
            out,
            terminal,
            spaces: 0,
        }
    }

    /// Adds a cell, given as its text and the width of that text.
    fn add(&mut self, column: Column, width: usize, (text, used): (&str, usize)) {
        let colour = column.colour(text);
        let is_cut = used > width && self.terminal.and_then(Terminal::limit).is_some();
        let (text, used) = if is_cut {
            prefix(text, width - 1)
        } else {
            (text, used)
        };

        let padding = width.saturating_sub(used + usize::from(is_cut));
        let before = if matches!(column, Column::Number(_)) {
            padding
        } else {
            0
        };
        self.out.extend(repeat_n(' ', self.spaces + before));
        self.spaces = padding - before + GAP;

        match colour {
            Some(colour) => self
                .out
                .push_str(&Terminal::paint(self.terminal, colour, text)),
            None => self.out.push_str(text),
        }
        if is_cut {
            self.out.push(CUT);
        }
    }
}

/// Returns the longest prefix of `text` that fits into `limit` columns, and its width.
fn prefix(text: &str, limit: usize) -> (&str, usize) {
    let mut width = 0;
    for (at, letter) in text.char_indices() {
        let wider = width + printed_width(letter).unwrap_or_default();
        if wider > limit {
            return (&text[..at], width);
        }
        width = wider;
    }
    (text, width)
}

#[cfg(test)]
mod tests {
    use unicode_width::UnicodeWidthStr;

    use super::Column::*;
    use super::*;

    fn table(rows: &[[&str; 3]]) -> Table {
        let mut table = Table::new(&[Name("KEY"), Text("VALUE"), Number("SIZE")]);
        rows.iter().flatten().for_each(|cell| table.text(cell));
        table
    }

    fn plain(width: usize) -> Option<Terminal> {
        Some(Terminal {
            width,
            colours: false,
        })
    }

    #[test]
    fn wide_and_escaped_text_keeps_the_columns_straight() {
        let wanted = "\
            KEY   VALUE    SIZE\n\
            北京  a\\nb   1.5 MB\n\
            a     -         7 B\n";
        let rows = [["北京", "a\nb", "1.5 MB"], ["a", "", "7 B"]];
        assert_eq!(table(&rows).draw(None), wanted);
    }

    #[test]
    fn a_narrow_table_marks_shortened_cells_and_dropped_columns() {
        let rows = [["a-long-key", "一二三四五六七八九十", "1"]];
        let shortened = "\
            KEY         VALUE             SIZE\n\
            a-long-key  一二三四五六七…      1\n";
        assert_eq!(table(&rows).draw(plain(34)), shortened);

        let dropped = "\
            KEY         VALUE …\n\
            a-long-key  一二三四五六七八九…\n";
        assert_eq!(table(&rows).draw(plain(33)), dropped);
    }

    #[test]
    fn a_table_fits_every_terminal() {
        let long = "键\x1b".repeat(60);
        for width in crate::MIN_WIDTH..400 {
            let text = table(&[[&long, &long, "1"]]).draw(plain(width));
            assert!(text.lines().all(|line| line.width() <= width), "{text}");
        }
    }

    #[test]
    fn a_pipe_gets_a_large_value_whole_and_other_rows_stay_short() {
        let large = "x".repeat(100_000);
        let text = table(&[["a", &large, "1"], ["b", "small", "2"]]).draw(None);
        assert!(text.contains(&large));
        assert!(text.len() < large.len() + 1000);
    }

    #[test]
    fn only_a_terminal_gets_the_heading_again_when_columns_move() {
        for (terminal, wanted) in [(None, [1, 0, 0, 0]), (plain(80), [1, 0, 1, 0])] {
            let mut table = table(&[]);
            let headings = ["a", "b", "longer", "c"].map(|key| {
                table.text(key);
                table.text("value");
                table.number(1);
                table.draw(terminal).matches("KEY").count()
            });
            assert_eq!(headings, wanted);
        }
    }

    #[test]
    fn states_have_colours_but_names_do_not() {
        let mut table = Table::new(&[Name("NAME"), State("ROLE")]);
        table.text("leader");
        table.text("leader");

        let text = table.draw(Some(Terminal {
            width: 80,
            colours: true,
        }));
        assert!(
            text.ends_with("\nleader  \x1b[36mleader\x1b[0m\n"),
            "{text:?}"
        );
    }
}
