//! What the commands share for the tables that etcdctl does not have.

use kv_api::mvccpb::KeyValue;
use kv_cmdline::Column::{Name, Number, Text};
use kv_cmdline::terminal::Terminal;
use kv_cmdline::{Failure, Format, Table};
use kv_text::go;
use serde_json::Value;

use crate::render::{RenderOptions, hex_escapes};

/// Number of requests in progress, for a table that needs one request for each row.
pub const CONCURRENT_REQUESTS: usize = 16;

/// How a table shows keys and values, and how wide it may be.
#[derive(Clone, Copy)]
pub struct TableStyle {
    hex: bool,
    decode: bool,
    pub terminal: Option<Terminal>,
}

impl TableStyle {
    /// Returns `None` unless `kv` has been asked for a table.
    pub fn new(format: Format, options: RenderOptions) -> Option<TableStyle> {
        let terminal = match format {
            _ if !options.is_kv => return None,
            Format::Table => options.terminal,
            Format::Wide => options.terminal.map(Terminal::unlimited),
            _ => return None,
        };
        Some(TableStyle {
            hex: options.hex,
            decode: options.decode,
            terminal,
        })
    }

    /// Prints the new rows of a table. Without rows, it prints no heading either.
    pub fn print(&self, table: &mut Table) -> Result<(), Failure> {
        if table.is_empty() {
            return Ok(());
        }
        kv_cmdline::write(table.draw(self.terminal).as_bytes())
    }

    pub fn add_bytes(&self, table: &mut Table, bytes: &[u8]) {
        if self.hex {
            table.text(&hex_escapes(bytes));
        } else {
            table.bytes(bytes);
        }
    }

    pub fn add_value(&self, table: &mut Table, value: &[u8]) {
        if !self.decode {
            return self.add_bytes(table, value);
        }
        match kv_value_formats::decode(value) {
            Some(Value::String(text)) => table.text(&text),
            Some(json) => table.text(&json.to_string()),
            None => self.add_bytes(table, value),
        }
    }

    /// Prints the table of `get` and `keys`. A response to `keys_only` has neither values nor leases.
    pub fn print_keys(&self, kvs: &[KeyValue], keys_only: bool) -> Result<(), Failure> {
        let mut columns = vec![
            Name("KEY"),
            Number("VERSION"),
            Number("CREATED"),
            Number("MODIFIED"),
        ];
        if !keys_only {
            columns.insert(1, Text("VALUE"));
            columns.push(Name("LEASE"));
        }

        let mut table = Table::new(&columns);
        for kv in kvs {
            self.add_bytes(&mut table, &kv.key);
            if !keys_only {
                self.add_value(&mut table, &kv.value);
            }
            table.number(kv.version);
            table.number(kv.create_revision);
            table.number(kv.mod_revision);
            if !keys_only {
                add_lease(&mut table, kv.lease);
            }
        }
        self.print(&mut table)
    }
}

pub fn add_lease(table: &mut Table, id: i64) {
    match id {
        0 => table.text(""),
        id => table.text(&go::lease_id(id)),
    }
}
