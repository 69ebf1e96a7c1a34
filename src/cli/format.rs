//! The formats of `--write-out`.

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
    pub const NAMES: [&str; 8] = [
        "simple",
        "table",
        "wide",
        "json",
        "pretty-json",
        "yaml",
        "fields",
        "protobuf",
    ];

    pub fn parse(name: &str, voice: Voice) -> Option<Format> {
        Some(match name {
            "wide" if voice == Voice::Own => Format::Wide,
            "yaml" if voice == Voice::Own => Format::Yaml,
            "pretty-json" if voice == Voice::Own => Format::PrettyJson,
            "simple" => Format::Simple,
            "table" => Format::Table,
            "json" => Format::Json,
            "fields" => Format::Fields,
            "protobuf" => Format::Protobuf,
            _ => return None,
        })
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

    /// Returns the etcd format that one of kv's additional formats is based on, such as JSON for YAML.
    pub fn base(self) -> Format {
        match self {
            Format::Wide => Format::Table,
            Format::Yaml | Format::PrettyJson => Format::Json,
            other => other,
        }
    }
}
