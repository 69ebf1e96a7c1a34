//! The tables of metrics and errors as JSON. `packaging/reference.py` turns them into pages of the reference.

use kv_api::error::{ApiError, CODE_NAMES, Detailed, Unlisted};
use kv_client::Cause;
use kv_cmdline::advice;
use kv_metrics::Description;
use kv_net::tls;
use serde_json::{Value, json};

/// The hidden command that prints the tables. Their format may change in any release.
pub(crate) const COMMAND: &str = "__reference";

pub(crate) fn tables() -> Value {
    json!({ "metrics": metrics(), "errors": errors() })
}

fn metrics() -> Value {
    let sections = kv_metrics::sections().into_iter().map(|(title, metrics)| {
        let metrics = Value::from_iter(metrics.into_iter().map(metric));
        json!({ "title": title, "metrics": metrics })
    });

    json!({
        "sections": Value::from_iter(sections),
        "extensive": [metric(Description::of(&*kv_metrics::GRPC_HANDLING))],
        "archiver": kv_archive::initial_metrics(),
    })
}

fn metric(metric: Description) -> Value {
    json!({ "name": metric.name, "kind": metric.kind, "about": metric.help, "labels": metric.labels })
}

fn errors() -> Value {
    let listed = ApiError::ALL.iter().map(|refusal| refusal.wire());
    let unlisted = Unlisted::ALL.iter().map(|refusal| refusal.wire());
    let detailed = Detailed::TEMPLATES.iter().copied();
    let api = listed.chain(unlisted).chain(detailed).map(|(code, text)| {
        let mut row = error(&text.replace(":?}", "}"), Cause::from_remote(text));
        row["code"] = Value::from(code as usize);
        row
    });

    let tls = tls::MESSAGE_PARTS.map(|(cause, part)| error(part.trim(), Some(Cause::Tls(cause))));
    let others = advice::MESSAGE_PARTS
        .iter()
        .map(|&(cause, part)| error(part, Some(cause)));

    json!({
        "codes": CODE_NAMES,
        "api": Value::from_iter(api),
        "tls": tls,
        "others": Value::from_iter(others),
    })
}

fn error(message: &str, cause: Option<Cause>) -> Value {
    let advice = cause.and_then(advice::for_cause).unwrap_or_default();
    json!({ "message": message, "advice": advice })
}
