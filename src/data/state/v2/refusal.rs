//! The errors of the v2 API, with their codes, messages and HTTP statuses.

use std::fmt;

use kv_api::json;
use kv_api::json::Escape;

/// The `errorCode` of a v2 error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    KeyNotFound = 100,
    TestFailed = 101,
    NotFile = 102,
    NotDir = 104,
    NodeExist = 105,
    RootReadOnly = 107,
    DirNotEmpty = 108,
    Unauthorized = 110,
    PrevValueRequired = 201,
    TtlNotNumber = 202,
    IndexNotNumber = 203,
    InvalidField = 209,
    InvalidForm = 210,
    RefreshValue = 211,
    RefreshTtlRequired = 212,
    RaftInternal = 300,
    LeaderElect = 301,
    EventIndexCleared = 401,
}

impl Code {
    fn message(self) -> &'static str {
        match self {
            Code::KeyNotFound => "Key not found",
            Code::TestFailed => "Compare failed",
            Code::NotFile => "Not a file",
            Code::NotDir => "Not a directory",
            Code::NodeExist => "Key already exists",
            Code::RootReadOnly => "Root is read only",
            Code::DirNotEmpty => "Directory not empty",
            Code::Unauthorized => "The request requires user authentication",
            Code::PrevValueRequired => "PrevValue is Required in POST form",
            Code::TtlNotNumber => "The given TTL in POST form is not a number",
            Code::IndexNotNumber => "The given index in POST form is not a number",
            Code::InvalidField => "Invalid field",
            Code::InvalidForm => "Invalid POST form",
            Code::RefreshValue => "Value provided on refresh",
            Code::RefreshTtlRequired => "A TTL must be provided on refresh",
            Code::RaftInternal => "Raft Internal Error",
            Code::LeaderElect => "During Leader Election",
            Code::EventIndexCleared => "The event in requested index is outdated and cleared",
        }
    }

    pub fn status(self) -> u16 {
        match self {
            Code::KeyNotFound => 404,
            Code::NotFile | Code::DirNotEmpty => 403,
            Code::Unauthorized => 401,
            Code::TestFailed | Code::NodeExist => 412,
            Code::RaftInternal | Code::LeaderElect => 500,
            _ => 400,
        }
    }
}

/// An error response of the v2 API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct V2Error {
    pub code: Code,
    pub cause: String,
    /// The store's index; 0 if the request did not reach the store.
    pub index: u64,
}

impl V2Error {
    /// Builds the error for a request that is rejected before it reaches the store.
    pub fn of_request(code: Code, cause: impl Into<String>) -> V2Error {
        V2Error {
            code,
            cause: cause.into(),
            index: 0,
        }
    }
}

impl fmt::Display for V2Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let code = self.code as u16;
        let message = self.code.message();
        write!(f, r#"{{"errorCode":{code},"message":"{message}""#)?;
        if !self.cause.is_empty() {
            let cause = json::to_string(&self.cause, Escape::Html);
            write!(f, r#","cause":{cause}"#)?;
        }
        write!(f, r#","index":{}}}"#, self.index)
    }
}
