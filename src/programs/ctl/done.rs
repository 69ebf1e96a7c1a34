//! The shared output of commands that report their result in sentences.

use kv_api::etcdserverpb::{AuthUserAddResponse, ResponseHeader};
use kv_cmdline::Format;
use kv_output::{JsonStyle, Page, Render};
use prost::Message;
use serde_json::Value;

/// The reply to a change: a sentence in the `simple` format, and the response header in the other formats.
pub(crate) struct Done {
    sentence: String,
    /// All these responses contain only a header, so one message type encodes them all.
    response: AuthUserAddResponse,
}

impl Done {
    pub(crate) fn new(sentence: String, header: Option<ResponseHeader>) -> Done {
        let response = AuthUserAddResponse { header };
        Done { sentence, response }
    }
}

impl Render for Done {
    fn simple(&self, page: &mut Page) {
        page.line(&self.sentence);
    }

    fn fields(&self, page: &mut Page) {
        page.header(&self.response.header);
    }

    fn json(&self, style: JsonStyle) -> Value {
        style.message("AuthUserAddResponse", &self.response)
    }

    fn protobuf(&self) -> Vec<u8> {
        self.response.encode_to_vec()
    }
}

/// A reply that is text in the `simple` format, and the whole response in JSON and protobuf.
pub(crate) struct Summary<M> {
    lines: Vec<String>,
    /// The name of the message type `M`.
    name: &'static str,
    response: M,
}

impl<M> Summary<M> {
    pub(crate) fn new(lines: impl Into<Vec<String>>, name: &'static str, response: M) -> Self {
        Summary {
            lines: lines.into(),
            name,
            response,
        }
    }
}

impl<M: Message> Render for Summary<M> {
    fn formats(&self) -> &'static [Format] {
        &[Format::Simple, Format::Json, Format::Protobuf]
    }

    fn simple(&self, page: &mut Page) {
        self.lines.iter().for_each(|line| page.line(line));
    }

    fn json(&self, style: JsonStyle) -> Value {
        style.message(self.name, &self.response)
    }

    fn protobuf(&self) -> Vec<u8> {
        self.response.encode_to_vec()
    }
}
