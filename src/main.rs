//! Selects the program by the name of the executable, or else by the first argument.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use kv_cmdline::complete::shells;
use kv_server::discovery;

use crate::programs::{about, allocator};

mod programs;

#[global_allocator]
static ALLOCATOR: allocator::Allocator = allocator::Allocator;

fn main() -> ExitCode {
    kv_runtime::signals::restore_default_actions();
    let mut args: Vec<OsString> = std::env::args_os().collect();
    let called = args.first().and_then(|path| Path::new(path).file_name());
    let called = called.map(|name| name.to_string_lossy().into_owned());
    let called = called.unwrap_or_default();

    let asks = |question: &str| args.get(1).is_some_and(|word| word == question);
    if asks(shells::COMPLETE_COMMAND) {
        return programs::complete(&called, &args[2..]);
    }
    let is_cobra = matches!(&called[..], "etcdctl" | "etcdutl" | "benchmark");
    if is_cobra && asks(shells::COBRA_COMPLETE_COMMAND) {
        return programs::complete_for_cobra(&called, &args[2..]);
    }

    let mut program = match called.as_str() {
        "etcd" => "server".into(),
        "etcdctl" => "ctl".into(),
        "etcdutl" => "utl".into(),
        "benchmark" => "bench".into(),
        _ if args.len() > 1 => args.remove(1),
        _ => "--help".into(),
    };
    // `kv help ctl get` is `kv ctl get --help`.
    if program == "help" && args.len() > 1 {
        program = args.remove(1);
        args.push("--help".into());
    }

    match program.to_string_lossy().as_ref() {
        "server" if is_for_proxy(&args) => kv_proxy::main_of_etcd(args),
        "server" => {
            kv_local::exit_with_up();
            kv_server::main(args)
        }
        "proxy" => kv_proxy::main(args),
        "ctl" => kv_ctl::main(args),
        "utl" => kv_utl::main(args),
        "adopt" => kv_adopt::main(args),
        "archive" => kv_archive::main(args),
        "restore" => {
            args.splice(1..1, ["snapshot".into(), "restore".into()]);
            kv_utl::main(args)
        }
        "bench" => kv_bench::main(args),
        "cert" => kv_cert::main(args),
        "discovery" => discovery::serve::main(args),
        "local" => kv_local::main(args.into_iter().skip(1)),
        "version" if kv_ctl::asks_for_json(&args) => {
            args.insert(1, "version".into());
            kv_ctl::main(args)
        }
        // A client command or flag implies `ctl`: `kv get key` is `kv ctl get key`.
        word if kv_ctl::is_command(word) && !about::is_command(word) || is_client_flag(word) => {
            args.insert(1, word.into());
            kv_ctl::main(args)
        }
        "completion" => about::main("completions", &args[1..]),
        question => about::main(question, &args[1..]),
    }
}

/// Returns true for `etcd gateway` and `etcd grpc-proxy`, which start a proxy instead of a member.
fn is_for_proxy(args: &[OsString]) -> bool {
    let word = args.get(1).and_then(|word| word.to_str());
    word.is_some_and(|word| kv_proxy::ETCD_NAMES.contains(&word))
}

/// Returns true if the line starts with a client flag, as in `kv --endpoints=… get key`.
fn is_client_flag(word: &str) -> bool {
    word.starts_with('-') && !about::is_command(word)
}
