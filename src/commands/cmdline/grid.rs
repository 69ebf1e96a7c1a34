//! Small tables of text, with the borders of `etcdctl -w table` or in the layout of [`Table`].

use std::fmt::Display;

use comfy_table::{
    Cell, CellAlignment, ContentArrangement, ContentLineStyle, LineStyle, TableStyle,
};
use kv_terminal::{Column, Table, Terminal};

/// The headings of the columns in which words for a member's state are coloured. In other columns, the same words
/// could be names.
const STATE_COLUMNS: &[&str] = &["ROLE", "STATE", "STATUS", "HEALTH", "ERRORS"];

/// Rows under a heading, drawn with box lines, or with `+-|` if `KV_TABLE=ascii`.
#[derive(Clone, Default)]
pub struct Grid {
    pub heading: &'static [&'static str],
    pub rows: Vec<Vec<String>>,
}

const BOX: TableStyle = TableStyle::new()
    .top_border(LineStyle::new('┌', '─', '┬', '┐'))
    .header_lines(ContentLineStyle::new('│', '│', '│'))
    .header_separator(LineStyle::new('├', '─', '┼', '┤'))
    .content_lines(ContentLineStyle::new('│', '│', '│'))
    .bottom_border(LineStyle::new('└', '─', '┴', '┘'));

const ASCII: TableStyle = TableStyle::new()
    .top_border(LineStyle::new('+', '-', '+', '+'))
    .header_lines(ContentLineStyle::new('|', '|', '|'))
    .header_separator(LineStyle::new('+', '-', '+', '+'))
    .content_lines(ContentLineStyle::new('|', '|', '|'))
    .bottom_border(LineStyle::new('+', '-', '+', '+'));

impl Grid {
    /// Draws the rows as a [`Table`], without a final newline.
    pub fn draw(&self, terminal: Option<Terminal>) -> String {
        let columns = Vec::from_iter((0..self.heading.len()).map(|at| self.column(at)));
        let mut table = Table::new(&columns);
        for row in &self.rows {
            (0..columns.len()).for_each(|at| table.text(cell(row, at)));
        }
        table.draw(terminal).trim_end().into()
    }

    fn column(&self, at: usize) -> Column {
        let heading = self.heading[at];
        let mut cells = self.rows.iter().map(|row| cell(row, at));

        // An empty column counts as numeric, so that it does not move when its first number appears.
        let is_numeric = cells.all(|cell| matches!(cell, "" | "-") || is_number(cell));
        if STATE_COLUMNS.contains(&heading) {
            Column::State(heading)
        } else if is_numeric {
            Column::Number(heading)
        } else {
            Column::Name(heading)
        }
    }

    /// Escapes the control characters in all cells. etcdctl prints them as they are.
    pub fn escaped(mut self) -> Grid {
        for cell in self.rows.iter_mut().flatten() {
            let raw = std::mem::take(cell);
            kv_terminal::escape(raw.as_bytes(), cell);
        }
        self
    }

    fn with_borders(&self, style: TableStyle) -> String {
        let mut table = comfy_table::Table::new();
        table.set_content_arrangement(ContentArrangement::Disabled);
        table.load_style(if self.rows.is_empty() {
            style.header_separator(LineStyle::none())
        } else {
            style
        });

        table.set_header(self.heading.iter().copied());
        let trimmed = |row: &Vec<String>| -> Vec<String> {
            row.iter().map(|cell| cell.trim().to_string()).collect()
        };
        table.add_rows(self.rows.iter().map(trimmed));

        let widths = table.column_max_content_widths();
        let heading = self.heading.iter().zip(widths);
        // Centre the heading. If the padding is odd, the extra space goes on the right.
        table.set_header(heading.map(|(name, width)| {
            let before = (usize::from(width) - name.len()) / 2;
            let after = usize::from(width) - name.len() - before;
            Cell::new(format!("{:before$}{name}{:after$}", "", ""))
                .set_alignment(CellAlignment::Left)
        }));

        for column in table.column_iter_mut() {
            column.set_cell_alignment(CellAlignment::Right);
        }
        table.to_string()
    }
}

fn cell(row: &[String], at: usize) -> &str {
    row.get(at).map_or("", |cell| cell.trim())
}

/// Returns true for a number with an optional unit, such as `7`, `25%` or `1.5 MB`.
fn is_number(cell: &str) -> bool {
    let number = cell.split([' ', '%']).next().unwrap_or_default();
    number.parse::<f64>().is_ok()
}

impl Display for Grid {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ascii = std::env::var_os("KV_TABLE").is_some_and(|style| style == "ascii");
        f.write_str(&self.with_borders(if ascii { ASCII } else { BOX }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grid(rows: &[&[&str]]) -> Grid {
        let row = |row: &&[&str]| row.iter().map(|cell| cell.to_string()).collect();
        Grid {
            heading: &["ID", "NAME", "IS LEARNER"],
            rows: rows.iter().map(row).collect(),
        }
    }

    #[test]
    fn without_borders_text_is_on_the_left_and_numbers_are_on_the_right() {
        let drawn = grid(&[&["1.5 MB", "s", "false"], &["7 B"]]).draw(None);
        let wanted = "    ID  NAME  IS LEARNER\n1.5 MB  s     false\n   7 B  -     -";
        assert_eq!(drawn, wanted);
    }

    #[test]
    fn tables_have_centred_headings_and_cells_to_the_right() {
        let drawn = grid(&[&["4bf40", "s", "false"], &["1", "", "true"]]).with_borders(BOX);
        let wanted = "\
            ┌───────┬──────┬────────────┐\n\
            │  ID   │ NAME │ IS LEARNER │\n\
            ├───────┼──────┼────────────┤\n\
            │ 4bf40 │    s │      false │\n\
            │     1 │      │       true │\n\
            └───────┴──────┴────────────┘";
        assert_eq!(drawn, wanted);
        let drawn = grid(&[]).with_borders(ASCII);
        let wanted = "\
            +----+------+------------+\n\
            | ID | NAME | IS LEARNER |\n\
            +----+------+------------+";
        assert_eq!(drawn, wanted);
    }
}
