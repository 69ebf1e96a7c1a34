//! Rows of measurements, which a table shows rounded and with units, and JSON as plain numbers.

use kv_cmdline::terminal::Terminal;
use kv_cmdline::{Column, Table};
use kv_text::human_size;
use serde_json::Value;

/// A column: its kind and heading in the table, its field in JSON, and the unit of its numbers.
pub(crate) type Figure = (Column, &'static str, Unit);

#[derive(Clone, Copy)]
pub(crate) enum Unit {
    /// A text, or a number that the table rounds to a whole one.
    Plain,
    Average,
    Bytes,
    Seconds,
    /// A share of one, which the table shows as a percentage.
    Share,
}

impl Unit {
    fn format(self, value: &Value) -> String {
        let Some(number) = value.as_f64() else {
            return value.as_str().unwrap_or_default().into();
        };
        match self {
            Unit::Plain => format!("{number:.0}"),
            Unit::Average => format!("{number:.1}"),
            Unit::Bytes => human_size(number as u64),
            Unit::Seconds => format!("{:.0} ms", number * 1000.0),
            Unit::Share => format!("{:.0}%", number * 100.0),
        }
    }
}

pub(crate) struct Sheet {
    /// The field of the rows in JSON.
    pub(crate) name: &'static str,
    pub(crate) figures: &'static [Figure],
    /// An unknown value is `null`, or is missing at the end of its row.
    pub(crate) rows: Vec<Vec<Value>>,
}

impl Sheet {
    pub(crate) fn draw(&self, terminal: Option<Terminal>) -> String {
        let columns = Vec::from_iter(self.figures.iter().map(|(column, ..)| *column));
        let mut table = Table::new(&columns);
        for row in &self.rows {
            for (at, (.., unit)) in self.figures.iter().enumerate() {
                table.text(&unit.format(row.get(at).unwrap_or(&Value::Null)));
            }
        }
        table.draw(terminal)
    }

    pub(crate) fn json(&self) -> Value {
        let object = |row: &Vec<Value>| {
            let fields = self.figures.iter().map(|(_, field, _)| *field);
            Value::from_iter(fields.zip(row.iter().cloned()))
        };
        self.rows.iter().map(object).collect()
    }
}
