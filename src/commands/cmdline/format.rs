//! The formats of `--write-out`.

use crate::failure::Failure;
use crate::voice::Voice;

/// A format of `--write-out`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Simple,
    Table,
    Json,
    Fields,
    Protobuf,
    /// A table with all columns. Only `kv` has this format, `Yaml` and `PrettyJson`.
    Wide,
    Yaml,
    PrettyJson,
}

impl Format {
    const ALL: [Format; 8] = {
        use Format::*;
        [
            Simple, Table, Wide, Json, PrettyJson, Yaml, Fields, Protobuf,
        ]
    };

    /// Returns the formats that a program has.
    pub fn all(voice: Voice) -> impl Iterator<Item = Format> {
        let all = Format::ALL.into_iter();
        all.filter(move |format| voice == Voice::Own || format.base() == *format)
    }

    pub fn parse(name: &str, voice: Voice) -> Result<Format, Failure> {
        let found = Format::all(voice).find(|format| format.name() == name);
        found.ok_or_else(|| Failure::feature("unsupported output format"))
    }

    pub fn name(self) -> &'static str {
        match self {
            Format::Simple => "simple",
            Format::Table => "table",
            Format::Json => "json",
            Format::Fields => "fields",
            Format::Protobuf => "protobuf",
            Format::Wide => "wide",
            Format::Yaml => "yaml",
            Format::PrettyJson => "pretty-json",
        }
    }

    /// Returns true for JSON, and for the formats that have the same data.
    pub fn is_json(self) -> bool {
        self.base() == Format::Json
    }

    /// Returns the etcd format that one of kv's additional formats is based on, such as JSON for YAML.
    pub fn base(self) -> Format {
        match self {
            Format::Wide => Format::Table,
            Format::Yaml | Format::PrettyJson => Format::Json,
            other => other,
        }
    }
}
