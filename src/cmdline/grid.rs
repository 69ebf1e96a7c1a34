//! Tables in the format of `etcdctl -w table`. `cmdline/table.rs` draws the same data for `kv`.

use std::fmt::Display;

use comfy_table::{
    Cell, CellAlignment, ContentArrangement, ContentLineStyle, LineStyle, Table, TableStyle,
};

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
    fn draw(&self, style: TableStyle) -> String {
        let mut table = Table::new();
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

impl Display for Grid {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ascii = std::env::var_os("KV_TABLE").is_some_and(|style| style == "ascii");
        f.write_str(&self.draw(if ascii { ASCII } else { BOX }))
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
    fn tables_have_centred_headings_and_cells_to_the_right() {
        let drawn = grid(&[&["4bf40", "s", "false"], &["1", "", "true"]]).draw(BOX);
        let wanted = "\
            ┌───────┬──────┬────────────┐\n\
            │  ID   │ NAME │ IS LEARNER │\n\
            ├───────┼──────┼────────────┤\n\
            │ 4bf40 │    s │      false │\n\
            │     1 │      │       true │\n\
            └───────┴──────┴────────────┘";
        assert_eq!(drawn, wanted);
        let drawn = grid(&[]).draw(ASCII);
        let wanted = "\
            +----+------+------------+\n\
            | ID | NAME | IS LEARNER |\n\
            +----+------+------------+";
        assert_eq!(drawn, wanted);
    }
}
