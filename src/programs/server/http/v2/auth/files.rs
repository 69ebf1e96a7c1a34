//! Stores v2 users and roles as files in the v2 store, under a prefix that clients cannot access.

use http::StatusCode;
use kv_api::kvpb::{V2Action, V2Request};
use kv_state::v2::tree::auth_path;
use kv_state::v2::{Code, V2Error};

use super::super::propose;
use super::HttpError;
use crate::call::v2::{ENABLED_FILE, read};
use crate::member::Member;

pub(crate) fn names(member: &Member, directory: &str) -> Vec<String> {
    let names = member.node.machine().v2.names(&auth_path(directory));
    names.collect()
}

/// Creates the v2 store's directories for users and roles, and its `enabled` file, unless that file exists.
async fn prepare(member: &Member) -> Result<(), HttpError> {
    if read(member, ENABLED_FILE).is_some() {
        return Ok(());
    }

    for (name, dir) in [
        ("", true),
        ("users", true),
        ("roles", true),
        (ENABLED_FILE, false),
    ] {
        let request = V2Request {
            action: V2Action::Create as i32,
            path: auth_path(name),
            value: if dir { "" } else { "false" }.into(),
            dir,
            ..V2Request::default()
        };
        match propose(member, request).await {
            Err(refusal) if refusal.code != Code::NodeExist => {
                return Err(internal_error(&refusal));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Creates a file if `before` is `None`. Otherwise replaces it only if it still contains `before`. Returns false if a
/// concurrent request has changed it.
pub(crate) async fn write(
    member: &Member,
    name: &str,
    before: Option<&str>,
    text: String,
) -> Result<bool, HttpError> {
    prepare(member).await?;

    let action = match before {
        Some(_) => V2Action::CompareAndSwap,
        None => V2Action::Create,
    };
    let request = V2Request {
        action: action as i32,
        path: auth_path(name),
        value: text,
        prev_value: before.unwrap_or_default().into(),
        ..V2Request::default()
    };

    match propose(member, request).await {
        Ok(_) => Ok(true),
        Err(refusal) => match refusal.code {
            Code::NodeExist | Code::TestFailed | Code::KeyNotFound => Ok(false),
            _ => Err(internal_error(&refusal)),
        },
    }
}

/// Removes a file. Returns false if it did not exist.
pub(crate) async fn remove(member: &Member, name: &str) -> Result<bool, HttpError> {
    prepare(member).await?;
    let request = V2Request {
        action: V2Action::Delete as i32,
        path: auth_path(name),
        ..V2Request::default()
    };

    match propose(member, request).await {
        Ok(_) => Ok(true),
        Err(refusal) if refusal.code == Code::KeyNotFound => Ok(false),
        Err(refusal) => Err(internal_error(&refusal)),
    }
}

/// Logs an unexpected store error and converts it to an internal server error.
fn internal_error(refusal: &V2Error) -> HttpError {
    tracing::warn!(error = %refusal, "cannot change users or roles of the v2 API");
    let status = StatusCode::INTERNAL_SERVER_ERROR;
    (status, "Internal Server Error".into())
}
