//! The shared output of commands that change users or roles.

use kv_api::etcdserverpb::{AuthUserAddResponse, ResponseHeader};
use prost::Message;
use serde_json::Value;

use crate::render::{JsonStyle, Page, Render};

/// The reply to a change: a sentence in the `simple` format, and the response header in the other formats.
pub(crate) struct Done {
    sentence: String,
    header: Option<ResponseHeader>,
}

impl Done {
    pub(crate) fn new(sentence: String, header: Option<ResponseHeader>) -> Done {
        Done { sentence, header }
    }

    /// Returns the response as protobuf. All these responses contain only a header, so one message type encodes them
    /// all.
    fn message(&self) -> AuthUserAddResponse {
        AuthUserAddResponse {
            header: self.header,
        }
    }
}

impl Render for Done {
    fn simple(&self, page: &mut Page) {
        page.line(&self.sentence);
    }

    fn fields(&self, page: &mut Page) {
        page.header(&self.header);
    }

    fn json(&self, style: JsonStyle) -> Value {
        style.message("AuthUserAddResponse", &self.message())
    }

    fn protobuf(&self) -> Vec<u8> {
        self.message().encode_to_vec()
    }
}
