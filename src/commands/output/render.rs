//! Renders replies in each `--write-out` format.

use std::fmt::Display;
use std::io::Write;

use kv_api::etcdserverpb::ResponseHeader;
use kv_api::json;
use kv_api::json::{Escape, ShowBytes};
use kv_api::mvccpb::KeyValue;
use kv_cmdline::terminal::{Colour, Terminal, escaped};
use kv_cmdline::{Failure, Format, Grid};
use kv_text::{go, human_size};
use prost::Message;
use serde::Serialize;
use serde_json::Value;

/// Output options other than the format.
#[derive(Clone, Copy, Debug, Default)]
pub struct RenderOptions {
    /// False under etcd's names.
    pub is_kv: bool,
    pub hex: bool,
    /// Set if the output is a terminal. Control characters are then escaped.
    pub terminal: Option<Terminal>,
    /// If true, values are decoded (JSON, gzip, Kubernetes objects) instead of printed as raw bytes.
    pub decode: bool,
    /// True if the user has not chosen a format. On a terminal, the reply is then printed as a table, if it supports
    /// that.
    pub is_default_format: bool,
}

/// How a reply is converted to a JSON value.
#[derive(Clone, Copy)]
pub struct JsonStyle {
    /// If true, the IDs of members and clusters are hexadecimal.
    hex: bool,
    show: ShowBytes,
}

impl JsonStyle {
    pub(crate) fn new(format: Format, options: RenderOptions) -> JsonStyle {
        let show: ShowBytes = match format {
            Format::Json => json::to_base64,
            _ if options.decode => |bytes| {
                kv_value_formats::decode(bytes).unwrap_or_else(|| kv_value_formats::readable(bytes))
            },
            _ => kv_value_formats::readable,
        };
        let hex = options.hex;
        JsonStyle { hex, show }
    }

    /// Converts a key or a value.
    pub fn bytes(self, bytes: &[u8]) -> Value {
        (self.show)(bytes)
    }

    /// Converts the `etcdserverpb` message `name`.
    pub fn message(self, name: &str, message: &impl Message) -> Value {
        let mut value = json::to_value(name, message, self.show);
        // etcdctl applies `--hex` only to the responses of the `member` commands.
        if self.hex && name.starts_with("Member") {
            ids_to_hex(&mut value);
        }
        value
    }
}

/// Converts the IDs in `json` to hexadecimal.
fn ids_to_hex(json: &mut Value) {
    match json {
        Value::Object(fields) => {
            for (name, value) in fields {
                match (name.as_str(), value.as_u64()) {
                    ("cluster_id" | "member_id" | "ID", Some(id)) => {
                        *value = format!("{id:x}").into()
                    }
                    _ => ids_to_hex(value),
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(ids_to_hex),
        _ => {}
    }
}

/// Returns a list, or `null` if it is empty, like a nil slice in Go.
pub fn list_or_null(items: Vec<Value>) -> Value {
    (!items.is_empty()).then_some(items).into()
}

/// A reply that can be printed in the formats that `formats` returns.
pub trait Render {
    fn formats(&self) -> &'static [Format] {
        use Format::*;
        &[Simple, Json, Fields, Protobuf]
    }

    /// By default, writes the rows of the table, with commas between the cells.
    fn simple(&self, page: &mut Page) {
        for row in self.table().rows {
            page.line(row.join(", "));
        }
    }

    fn json(&self, style: JsonStyle) -> Value;

    /// Returns the text of [`Render::json`] in one of the JSON formats. A large reply writes it without a tree of values.
    fn json_text(&self, style: JsonStyle, format: Format) -> String {
        encode(&self.json(style), format)
    }

    fn fields(&self, _: &mut Page) {}

    fn table(&self) -> Grid {
        Grid::default()
    }

    /// The table for a terminal. The most important columns come first, because columns that do not fit are
    /// dropped from the right.
    fn brief(&self) -> Grid {
        self.table()
    }

    /// The table for `-w wide`.
    fn wide(&self) -> Grid {
        self.table()
    }

    fn protobuf(&self) -> Vec<u8> {
        Vec::new()
    }
}

/// Renders a reply.
///
/// If the reply does not have `format`, etcd's programs fail. `kv` prints the simple format, because the command may
/// already have changed data.
pub fn render(
    reply: &dyn Render,
    format: Format,
    options: RenderOptions,
) -> Result<Vec<u8>, Failure> {
    let has = |format: Format| reply.formats().contains(&format.base());
    let prefers_table = options.terminal.is_some() && options.is_default_format;
    let format = if prefers_table && has(Format::Table) {
        Format::Table
    } else if has(format) {
        format
    } else if options.is_kv {
        Format::Simple
    } else {
        let message = format!("{} not supported as output format", format.name());
        return Err(Failure::feature(message));
    };

    let terminal = options.terminal;
    let mut page = Page::new(options);
    match format {
        Format::Simple => reply.simple(&mut page),
        Format::Fields => reply.fields(&mut page),
        Format::Json | Format::PrettyJson | Format::Yaml => {
            let style = JsonStyle::new(format, options);
            page.text = reply.json_text(style, format).into_bytes();
        }
        Format::Table if terminal.is_some() => page.line(reply.brief().draw(terminal)),
        Format::Table if options.is_kv => page.line(reply.table().escaped()),
        Format::Table => page.line(reply.table()),
        Format::Wide => page.line(reply.wide().draw(terminal.map(Terminal::unlimited))),
        Format::Protobuf => page.text = reply.protobuf(),
    }
    Ok(page.text)
}

/// Encodes a value in one of the JSON formats, with a final newline.
pub(crate) fn encode(value: &impl Serialize, format: Format) -> String {
    match format {
        Format::Yaml => yaml(value),
        Format::PrettyJson => serde_json::to_string_pretty(value).unwrap_or_default() + "\n",
        _ => json::to_string(value, Escape::Html) + "\n",
    }
}

/// Formats a key or a value for `--hex`.
pub(crate) fn hex_escapes(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(4 * bytes.len());
    for byte in bytes {
        go::push_hex_escape(*byte, &mut text);
    }
    text
}

fn yaml(json: &impl Serialize) -> String {
    yaml_serde::to_string(json).unwrap_or_default()
}

/// On a terminal, a binary key or value of up to this many bytes is printed with escapes. A longer one is replaced by a
/// description.
const MAX_ESCAPED_BYTES: usize = 64;

/// An output buffer. It may hold bytes that are not UTF-8.
pub struct Page {
    text: Vec<u8>,
    options: RenderOptions,
}

impl Page {
    pub(crate) fn new(options: RenderOptions) -> Page {
        Page {
            text: Vec::new(),
            options,
        }
    }

    pub fn line(&mut self, text: impl Display) {
        // Writing to memory does not fail.
        let _ = writeln!(self.text, "{text}");
    }

    /// Writes a key or value on its own line. With `--hex`, escapes every byte.
    pub fn raw(&mut self, bytes: &[u8]) {
        if self.options.hex {
            self.line(hex_escapes(bytes));
        } else {
            self.verbatim(bytes);
        }
    }

    /// Writes bytes unchanged on their own line. Binary data is escaped only on a terminal.
    pub fn verbatim(&mut self, bytes: &[u8]) {
        match self.options.terminal {
            Some(_) if kv_value_formats::text(bytes).is_none() => self.line(escape_binary(bytes)),
            _ => {
                self.text.extend_from_slice(bytes);
                self.text.push(b'\n');
            }
        }
    }

    /// Returns a key as a part of a line. A terminal gets escapes, so that a binary key does not spoil the line.
    pub fn key_in_line(&self, key: &[u8]) -> Vec<u8> {
        match self.options.terminal {
            Some(_) => escaped(key).into_bytes(),
            None => key.to_vec(),
        }
    }

    /// Writes a value, decoded if requested.
    pub fn value(&mut self, bytes: &[u8]) {
        let content = if self.options.decode {
            kv_value_formats::decode(bytes)
        } else {
            None
        };
        match content {
            Some(Value::String(text)) => self.verbatim(text.as_bytes()),
            Some(json) if kv_value_formats::is_object(bytes) => {
                self.text.extend(yaml(&json).bytes())
            }
            Some(json) => self.line(format_args!("{json:#}")),
            None => self.raw(bytes),
        }
    }

    pub fn key_value(&mut self, kv: &KeyValue) {
        match (self.options.terminal, kv_value_formats::text(&kv.key)) {
            (Some(terminal), Some(key)) if !self.options.hex => {
                self.line(Terminal::paint(Some(terminal), Colour::Bold, key));
            }
            _ => self.raw(&kv.key),
        }
        self.value(&kv.value);
    }

    /// Writes one line of the `fields` format.
    pub fn field(&mut self, name: impl Display, value: impl Display) {
        self.line(format_args!("\"{name}\" : {value}"));
    }

    pub fn quoted(&mut self, name: impl Display, value: impl AsRef<[u8]>) {
        self.field(name, go::quote(value.as_ref()));
    }

    /// Writes an ID in decimal, or in hexadecimal with `--hex`.
    pub fn id(&mut self, name: &str, id: u64) {
        if self.options.hex {
            self.field(name, format_args!("{id:016x}"));
        } else {
            self.field(name, id);
        }
    }

    /// Like [`Page::id`], but for a lease ID, which is signed.
    pub fn lease(&mut self, name: impl Display, id: i64) {
        if self.options.hex {
            self.field(name, go::lease_id(id));
        } else {
            self.field(name, id);
        }
    }

    pub fn header(&mut self, header: &Option<ResponseHeader>) {
        let header = header.unwrap_or_default();
        self.id("ClusterID", header.cluster_id);
        self.id("MemberID", header.member_id);
        if header.revision != 0 {
            self.field("Revision", header.revision);
        }
        self.field("RaftTerm", header.raft_term);
    }

    /// Writes the fields of a key-value pair, with `prefix` before each name.
    pub fn pair(&mut self, prefix: &str, kv: &KeyValue) {
        self.quoted(format_args!("{prefix}Key"), &kv.key);
        self.field(format_args!("{prefix}CreateRevision"), kv.create_revision);
        self.field(format_args!("{prefix}ModRevision"), kv.mod_revision);
        self.field(format_args!("{prefix}Version"), kv.version);
        self.quoted(format_args!("{prefix}Value"), &kv.value);
        self.lease(format_args!("{prefix}Lease"), kv.lease);
    }
}

/// Escapes or describes binary data, which a terminal could interpret as control sequences.
fn escape_binary(bytes: &[u8]) -> String {
    if bytes.len() <= MAX_ESCAPED_BYTES {
        return escaped(bytes);
    }
    let kind = kv_value_formats::kind(bytes);
    let size = human_size(bytes.len() as u64);
    format!("({kind}, {size}; to show it, use --decode=auto or --hex)")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_print_in_the_simple_and_fields_formats() {
        let kv = KeyValue {
            key: "a\n".into(),
            value: vec![0xff].into(),
            lease: 1,
            ..Default::default()
        };
        let mut page = Page::new(RenderOptions {
            hex: true,
            ..RenderOptions::default()
        });
        page.key_value(&kv);
        page.pair("Prev", &kv);
        let wanted = "\\x61\\x0a\n\\xff\n\"PrevKey\" : \"a\\n\"\n\"PrevCreateRevision\" : 0\n\
            \"PrevModRevision\" : 0\n\"PrevVersion\" : 0\n\"PrevValue\" : \"\\xff\"\n\
            \"PrevLease\" : 0000000000000001\n";
        assert_eq!(String::from_utf8(page.text).unwrap(), wanted);
    }

    #[test]
    fn terminal_output_escapes_binary_data_and_decodes_on_request() {
        let terminal = Some(Terminal {
            width: 80,
            colours: false,
        });
        let kv = |value: &[u8]| KeyValue {
            key: "k".into(),
            value: value.to_vec().into(),
            ..Default::default()
        };
        let shown = |value: &[u8], decode| {
            let mut page = Page::new(RenderOptions {
                terminal,
                decode,
                ..RenderOptions::default()
            });
            page.key_value(&kv(value));
            String::from_utf8(page.text).unwrap()
        };
        let cases = [
            (&b"plain"[..], false, "k\nplain\n"),
            (b"\x1b[31mred", false, "k\n\\x1b[31mred\n"),
            (b"{\"a\":1}", false, "k\n{\"a\":1}\n"),
            (b"{\"a\":1}", true, "k\n{\n  \"a\": 1\n}\n"),
        ];
        for (value, decode, wanted) in cases {
            assert_eq!(shown(value, decode), wanted);
        }
        let long = [0xff; 100];
        assert!(shown(&long, false).starts_with("k\n(binary data, 100 B; "));
    }
}
