//! `kv server --port`: a shorthand for the five flags that move a server to other ports.
//!
//! It is not in the flag table, because `etcd` does not have it, and because it must have no variable: Kubernetes sets
//! `ETCD_PORT` for a service named etcd.

use kv_interfaces::reason;

use super::line::parse_with_units;
use super::{Request, UsageError};

/// Like [`parse_with_units`], but also accepts `--port`. Explicit flags override the addresses that it sets.
pub fn parse_with_port(
    args: &[String],
    environment: &[(String, String)],
) -> Result<Request, UsageError> {
    let mut port = None;
    let mut others = Vec::new();
    let mut args = args.iter();
    while let Some(word) = args.next() {
        match word.split_once('=').unwrap_or((word, "")) {
            ("--port" | "-port", _) if !word.contains('=') => {
                port = Some(args.next().map_or("", String::as_str));
            }
            ("--port" | "-port", given) => port = Some(given),
            _ => others.push(word.clone()),
        }
    }

    let Some(port) = port else {
        return parse_with_units(&others);
    };
    let Ok(port @ 1..=65534) = port.parse::<u16>() else {
        return Err(UsageError::Syntax(reason!(
            "invalid value {port:?} for flag -port: expected a number from 1 to 65534"
        )));
    };

    let addresses = [
        ("listen-client-urls", port),
        ("advertise-client-urls", port),
        ("listen-peer-urls", port + 1),
        ("initial-advertise-peer-urls", port + 1),
    ];
    let parse = |scheme: &str| {
        let flags = addresses.map(|(flag, port)| format!("--{flag}={scheme}://localhost:{port}"));
        parse_with_units(&[&flags[..], &others].concat())
    };
    let variable = |name: &str| {
        let (_, value) = environment.iter().find(|(key, _)| key == name)?;
        Some(value.as_str()).filter(|value| !value.is_empty())
    };

    let mut request = parse("http")?;
    let has_key = matches!(&request, Request::Run(typed) if !typed.cluster_key_file.is_empty());
    if has_key || variable("ETCD_CLUSTER_KEY_FILE").is_some() {
        request = parse("https")?;
    }
    if matches!(&request, Request::Run(typed) if typed.explicit.host) {
        let reason = "-port cannot be combined with -host; for other ports, set the --listen and --advertise URLs";
        return Err(UsageError::Syntax(reason.into()));
    }

    if let Request::Run(typed) = &mut request
        && !typed.explicit.initial_cluster
    {
        typed.initial_cluster = typed.own_entries(variable("ETCD_NAME").unwrap_or(&typed.name));
    }
    Ok(request)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Request, UsageError> {
        parse_with_port(&Vec::from_iter(line.split(' ').map(String::from)), &[])
    }

    #[test]
    fn explicit_flags_override_the_port() {
        let line = "--listen-client-urls=http://0.0.0.0:4000 --port 4000 --name=a";
        let Ok(Request::Run(typed)) = read(line) else {
            panic!("rejected: {line}");
        };
        assert_eq!(typed.listen_client[0].to_string(), "http://0.0.0.0:4000");
        assert_eq!(
            typed.advertise_client[0].to_string(),
            "http://localhost:4000"
        );
        assert_eq!(typed.initial_cluster, "a=http://localhost:4001");
    }

    #[test]
    fn the_initial_cluster_uses_the_name_from_the_environment() {
        let environment = [("ETCD_NAME".to_string(), "b".to_string())];
        let request = parse_with_port(&["--port=4000".to_string()], &environment);
        let Ok(Request::Run(typed)) = request else {
            panic!("rejected: {request:?}");
        };
        assert_eq!(typed.initial_cluster, "b=http://localhost:4001");
    }

    #[test]
    fn port_and_host_exclude_each_other() {
        let request = read("--port=4000 --host=a");
        assert!(matches!(request, Err(UsageError::Syntax(_))));
    }

    #[test]
    fn the_port_and_the_next_one_must_exist() {
        for line in ["--port", "--port=", "--port=0", "--port=65535", "-port x"] {
            assert!(matches!(read(line), Err(UsageError::Syntax(_))), "{line}");
        }
    }
}
