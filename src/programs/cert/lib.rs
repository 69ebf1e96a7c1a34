//! `kv cert`: creates and rotates a cluster key file, and issues client certificates from it.
//!
//! The commands work on files only. Running members and clients reload these files, so each is replaced atomically.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fs, io};

use clap::{Args, CommandFactory, Parser, Subcommand, ValueEnum, ValueHint, value_parser};
use kv_cmdline::{Failure, Voice, help};
use kv_interfaces::{Reason, reason};
use kv_net::tls::{ClusterKey, is_from_client_ca, is_key_of, replace_file};

/// File modes.
const SECRET: u32 = 0o600;
const PUBLIC: u32 = 0o644;

/// Create the key of a cluster, and certificates for its clients
#[derive(Parser)]
#[command(name = "cert", bin_name = "kv cert", disable_help_subcommand = true)]
struct Cert {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create the key file of a new cluster
    Init {
        /// File to create, for --cluster-key-file of all members
        #[arg(value_hint = ValueHint::FilePath)]
        file: String,
    },
    /// Issue a client certificate: NAME.crt, NAME.key and ca.crt
    Client(Client),
    /// Replace the key of a running cluster, in three steps
    Rotate {
        /// Trust a new key, sign with it, or remove the old key
        step: Step,
        /// Key file to change. Copy it to all members after each step
        #[arg(value_hint = ValueHint::FilePath)]
        file: String,
    },
}

#[derive(Args)]
struct Client {
    /// User that the certificate names
    name: String,

    /// Key file of the cluster
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    cluster_key_file: String,

    /// Name no user: for the proxy, and for JSON clients that log in with a password
    #[arg(long)]
    no_user: bool,

    /// For a proxy that serves TLS: the names or addresses at which clients reach it, separated by commas. Implies --no-user
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    host: Vec<String>,

    /// Days for which the certificate is valid
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = value_parser!(u32).range(1..=36_500))]
    days: u32,

    /// Directory for the three files
    #[arg(long, value_name = "DIR", default_value = ".", value_hint = ValueHint::DirPath)]
    out: PathBuf,
}

#[derive(Clone, Copy, ValueEnum)]
enum Step {
    Add,
    Switch,
    Finish,
}

/// Returns the clap definitions, for help, completion and the manual page.
pub fn command() -> clap::Command {
    Cert::command()
}

/// Runs the program; the first argument is its name.
pub fn main(args: Vec<OsString>) -> ExitCode {
    let cert: Cert = match help::parse_own(args) {
        Ok(cert) => cert,
        Err(code) => return code,
    };

    let advice = match cert.command {
        Command::Init { file } => init(&file),
        Command::Client(client) => client.issue(),
        Command::Rotate { step, file } => rotate(step, &file),
    };
    let outcome = advice.map(kv_cmdline::remark).map_err(Failure::error);
    kv_cmdline::end(Voice::Own, outcome)
}

fn init(file: &str) -> Result<String, Reason> {
    let path = Path::new(file);
    if path.exists() {
        return Err(reason!(
            "{file} already exists; choose another name, or replace the key with `kv cert rotate add FILE`"
        ));
    }

    write(path, SECRET, &ClusterKey::generate()?.to_text())?;
    Ok(format!(
        "Created {file}. Keep it secret, copy it to each machine, and start the members with --cluster-key-file."
    ))
}

fn rotate(step: Step, file: &str) -> Result<String, Reason> {
    let mut key = ClusterKey::read(file)?;
    let (done, next) = match step {
        Step::Add => (
            key.add(),
            "Then give all clients the new ca.crt from `kv cert client NAME --cluster-key-file=FILE`, and run `kv cert rotate switch FILE`.",
        ),
        Step::Switch => (
            key.switch(),
            "Then give all clients new certificates from `kv cert client NAME --cluster-key-file=FILE`, and run `kv cert rotate finish FILE`.",
        ),
        Step::Finish => (key.finish(), "They then reject the old key."),
    };
    done?;

    write(Path::new(file), SECRET, &key.to_text())?;
    Ok(format!("Changed {file}. Copy it to all members. {next}"))
}

impl Client {
    fn issue(&self) -> Result<String, Reason> {
        let name = &self.name;
        if name.is_empty() || name.contains('/') || name == "ca" {
            return Err(reason!(
                "invalid name {name:?}: it names two files, so it cannot be empty, be \"ca\" or contain a slash"
            ));
        }

        let path = |file: &str| self.out.join(file).display().to_string();
        let [cert, key] = ["crt", "key"].map(|extension| path(&format!("{name}.{extension}")));
        let ca = path("ca.crt");
        let checks = [
            (&ca, is_from_client_ca(&ca)),
            (&cert, is_from_client_ca(&cert)),
            (&key, is_key_of(&key, &cert)),
        ];
        let foreign = checks
            .iter()
            .find(|(file, is_own)| !is_own && Path::new(file).exists());
        if let Some((file, _)) = foreign {
            return Err(reason!(
                "{file} is not from this command, and would be overwritten; choose another name, or pass --out"
            ));
        }

        let files = ClusterKey::read(&self.cluster_key_file)?.issue_client(
            name,
            !self.no_user && self.host.is_empty(),
            &self.host,
            self.days,
        )?;
        fs::create_dir_all(&self.out).map_err(|error| unwritable(&self.out, &error))?;
        write(Path::new(&ca), PUBLIC, &files.ca)?;
        write(Path::new(&key), SECRET, &files.key)?;
        write(Path::new(&cert), PUBLIC, &files.cert)?;

        if !self.host.is_empty() {
            return Ok(format!(
                "Issued a certificate for {name}. Its clients need --cacert={ca}\n\
                 Start the proxy with --cacert={ca} --cert={cert} --key={key} --cert-file={cert} --key-file={key}"
            ));
        }
        Ok(format!(
            "Issued a certificate for {name}. Connect with --cacert={ca} --cert={cert} --key={key}"
        ))
    }
}

fn write(path: &Path, mode: u32, text: &str) -> Result<(), Reason> {
    replace_file(path, mode, text).map_err(|error| unwritable(path, &error))
}

fn unwritable(path: &Path, error: &io::Error) -> Reason {
    Reason::os(error).context(format!("cannot write {}", path.display()))
}
