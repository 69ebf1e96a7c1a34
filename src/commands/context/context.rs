//! The context of a command: settings, client, input and output.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::io::{BufRead, IsTerminal};
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use kv_client::{Client, Config};
use kv_cmdline::parse::Line;
use kv_cmdline::terminal::Terminal;
use kv_cmdline::{Exit, Failure, Format, Voice};
use kv_output::{Render, RenderOptions, Reporter, TableStyle, render};
use kv_runtime::telemetry;
use kv_runtime::telemetry::{Level, tool};
use kv_text::go;
use kv_text::quote_bytes_for_shell;

use crate::flags::{GivenFlags, Globals, variable_name};

/// How long refused connections are retried, because a server that was just started may not be listening yet.
const SERVER_START_TIMEOUT: Duration = Duration::from_secs(1);

const CONNECTION_FLAGS: &[&str] = &[
    "endpoints",
    "discovery-srv",
    "discovery-srv-name",
    "insecure-discovery",
    "insecure-transport",
    "insecure-skip-tls-verify",
    "cacert",
    "cluster-key-file",
    "cert",
    "key",
    "user",
];

/// The context of one run of one command.
pub struct Context {
    pub voice: Voice,
    typed: GivenFlags,
    /// True for the `endpoint` commands, which also accept `ETCDCTL_CLUSTER`.
    endpoint_group: bool,
    /// The `logger` field of the client's log lines.
    logger: &'static str,
    env: BTreeMap<String, String>,
    /// Number of positional arguments before `--`.
    pub dash: Option<usize>,
    settings: Option<Settings>,
}

/// The settings from flags and environment variables.
#[derive(Clone)]
pub struct Settings {
    pub globals: Globals,
    pub config: Config,
    pub format: Format,
}

impl Context {
    pub fn new(voice: Voice, line: &Line<'_>) -> Context {
        let env = std::env::vars_os().map(|(name, value)| {
            let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
            (text(name), text(value))
        });
        Context {
            voice,
            typed: line.flags.clone(),
            endpoint_group: line
                .path
                .iter()
                .any(|command| command.get_name() == "endpoint"),
            logger: match line.command().get_name() {
                "health" | "save" => "client",
                _ => tool::CLIENT,
            },
            env: env.collect(),
            dash: line.dash,
            settings: None,
        }
    }

    /// Returns the value of an environment variable, or an empty string if it is not set.
    pub fn variable(&self, name: &str) -> &str {
        self.env.get(name).map_or("", String::as_str)
    }

    /// Returns the settings. The first call reads flags and environment, and may prompt for a password.
    pub fn settings(&mut self) -> Result<&Settings, Failure> {
        if self.settings.is_none() {
            self.settings = Some(self.read_settings()?);
        }
        Ok(self.settings.as_ref().expect("set above"))
    }

    /// Returns the settings if they have already been read.
    pub fn known_settings(&self) -> Option<&Settings> {
        self.settings.as_ref()
    }

    fn read_settings(&self) -> Result<Settings, Failure> {
        let globals = Globals::read(&self.typed, &self.env, self.endpoint_group, self.voice)?;
        let level = match self.voice {
            _ if globals.debug => Level::Debug,
            Voice::Etcd => Level::Warn,
            // Do not log retries. If the call finally fails, its error gives the cause.
            Voice::Own => Level::Error,
        };
        tool::start(level, telemetry::Format::Json, self.logger);
        if globals.debug {
            for line in &globals.variables {
                kv_cmdline::remark(line);
            }
        }

        let format = Format::parse(&globals.write_out, self.voice)?;
        let mut config = globals.config(&self.typed)?;
        kv_cmdline::warn_of_ignored_setting(self.voice, &config);
        if self.voice == Voice::Own {
            if globals.discovery_srv.is_empty() {
                kv_cmdline::check_endpoints(&config.endpoints)?;
            }
            if globals.command_timeout.is_zero() {
                return Err(
                    "no request can succeed with a --command-timeout of 0; pass a time such as 30s"
                        .into(),
                );
            }

            // An explicit `--command-timeout` also applies to refused connections.
            let waits = self.is_set("command-timeout");
            config.refused_limit = Some(if waits {
                globals.command_timeout
            } else {
                SERVER_START_TIMEOUT
            });
        }

        if globals.needs_password() {
            config.password = Some(self.reporter().ask_password("Password: ")?);
        }

        Ok(Settings {
            globals,
            config,
            format,
        })
    }

    /// Returns a client that applies `--command-timeout` to each call.
    pub async fn client(&mut self) -> Result<Client, Failure> {
        let config = self.client_config().await?;
        connect(config).await
    }

    /// Returns the configuration for commands that contact each endpoint. In these, etcdctl ignores `--discovery-srv`.
    pub async fn endpoints_config(&mut self) -> Result<Config, Failure> {
        match self.voice {
            Voice::Etcd => Ok(self.settings()?.config.clone()),
            Voice::Own => self.client_config().await,
        }
    }

    /// Returns the client configuration. With `--discovery-srv`, the endpoints come from DNS.
    pub async fn client_config(&mut self) -> Result<Config, Failure> {
        let settings = self.settings()?.clone();
        let globals = settings.globals;
        let mut config = settings.config;
        if !globals.discovery_srv.is_empty() {
            let domain = &globals.discovery_srv;
            let name = &globals.discovery_srv_name;
            let (found, ignored) =
                kv_client::discover(domain, name, globals.insecure_discovery).await?;
            for url in ignored {
                kv_cmdline::remark(format_args!(
                    "ignoring discovered insecure endpoint {}",
                    go::quote_text(&url)
                ));
            }

            let logs_in_at_default = config.user.is_some() && !self.is_set("endpoints");
            if !found.is_empty() {
                config.endpoints = found;
            } else if self.voice == Voice::Own && logs_in_at_default {
                // Do not fall back to the default endpoint: it would receive the password, and any local user can
                // listen there.
                return Err(Failure::error(format!(
                    "the SRV records of {domain} name no usable endpoint; check them, or use --endpoints"
                )));
            }

            // Store the discovered endpoints, because `config_of` uses them to decide which members may receive the
            // password or token.
            if let (Voice::Own, Some(settings)) = (self.voice, &mut self.settings) {
                settings.config.endpoints.clone_from(&config.endpoints);
                settings.globals.discovery_srv.clear();
            }
        }
        Ok(config)
    }

    /// Returns a client whose calls have no timeout.
    pub async fn client_without_timeout(&mut self) -> Result<Client, Failure> {
        let client = self.client().await?;
        if let Some(limit) = self.settings()?.config.refused_limit {
            client.wait_for_server(limit).await?;
        }
        Ok(client.with_timeout(None))
    }

    /// Makes all clients that are created from now on connect only to the given endpoint.
    pub fn use_endpoint(&mut self, endpoint: &str) -> Result<(), Failure> {
        let mut settings = self.settings()?.clone();
        settings.config = self.config_of(endpoint)?;
        self.settings = Some(settings);
        Ok(())
    }

    /// If all configured endpoints are on this machine, allows sending the credentials to `urls`, so that `--cluster`
    /// works as in etcdctl.
    pub fn trust_if_local(&mut self, urls: &[String]) {
        let config = self.settings.as_mut().map(|settings| &mut settings.config);
        if let Some(config) = config.filter(|config| config.is_local()) {
            config.trusted_urls = urls.to_vec();
        }
    }

    /// Returns the configuration for a single endpoint. As `kv`, an untrusted endpoint gets no credentials. As
    /// `etcdctl`, every endpoint gets them.
    pub fn config_of(&mut self, endpoint: &str) -> Result<Config, Failure> {
        let mut config = self.settings()?.config.clone();
        if self.voice == Voice::Etcd {
            config.endpoints = vec![endpoint.to_string()];
            return Ok(config);
        }

        if let Some(reason) = config.distrust(endpoint) {
            warn_of_distrust(endpoint, reason);
        }
        Ok(config.only(endpoint))
    }

    /// Returns a client for a single endpoint.
    pub async fn client_of(&mut self, endpoint: &str) -> Result<Client, Failure> {
        connect(self.config_of(endpoint)?).await
    }

    pub fn command_timeout(&mut self) -> Result<Duration, Failure> {
        Ok(self.settings()?.globals.command_timeout)
    }

    /// Returns true if the flag was given on the command line or through its variable.
    pub fn is_set(&self, flag: &str) -> bool {
        self.is_typed(flag) || !self.variable(&variable_name(flag)).is_empty()
    }

    /// Returns true if the flag was given on the command line.
    pub fn is_typed(&self, flag: &str) -> bool {
        self.typed.contains_key(flag)
    }

    /// Returns the flags that select the cluster and the user, each after a space. Omits secrets.
    pub fn connection_flags(&self) -> String {
        let mut text = String::new();
        for name in CONNECTION_FLAGS {
            // Turn an environment variable that selects the cluster into a flag. It may be set for this command only,
            // and a suggested command without it would change another cluster.
            let variable = self.variable(&variable_name(name));
            let selects_cluster =
                matches!(*name, "endpoints" | "discovery-srv" | "discovery-srv-name");
            let value = match self.typed.get(*name) {
                Some(values) => values.join(OsStr::new(",")).into_vec(),
                None if selects_cluster && !variable.is_empty() => variable.into(),
                None => continue,
            };

            let mut parts = value.split(|byte| *name == "user" && *byte == b':');
            let value = quote_bytes_for_shell(parts.next().unwrap_or_default());
            text += &format!(" --{name}={value}");
        }
        text
    }

    pub fn format(&mut self) -> Result<Format, Failure> {
        Ok(self.settings()?.format)
    }

    /// Returns the output options other than the format.
    pub fn render_options(&mut self) -> Result<RenderOptions, Failure> {
        let terminal = Terminal::output().filter(|_| self.voice == Voice::Own);
        let is_default_format = !self.is_set("write-out");
        let is_kv = self.voice == Voice::Own;
        let globals = &self.settings()?.globals;
        Ok(RenderOptions {
            is_kv,
            is_default_format,
            hex: globals.hex,
            decode: globals.decode == "auto",
            terminal,
        })
    }

    /// Returns `None` unless `kv` has been asked for a table.
    pub fn table_style(&mut self) -> Result<Option<TableStyle>, Failure> {
        Ok(TableStyle::new(self.format()?, self.render_options()?))
    }

    /// Returns the printer for sentences. It does not read the settings, so it never prompts for a password.
    pub fn reporter(&self) -> Reporter {
        let typed = self
            .typed
            .get("write-out")
            .and_then(|values| values.last()?.to_str());
        Reporter::new(
            self.voice,
            typed.unwrap_or(self.variable("ETCDCTL_WRITE_OUT")),
        )
    }

    /// Prints a reply in the `--write-out` format.
    pub fn print(&mut self, reply: &dyn Render) -> Result<(), Failure> {
        let bytes = render(reply, self.format()?, self.render_options()?)?;
        self.write(&bytes)
    }

    pub fn line(&mut self, text: impl std::fmt::Display) -> Result<(), Failure> {
        self.write(format!("{text}\n").as_bytes())
    }

    pub fn write(&self, bytes: &[u8]) -> Result<(), Failure> {
        kv_cmdline::write(bytes)
    }

    /// Returns buffered standard input.
    #[expect(clippy::disallowed_methods, reason = "the context provides the input")]
    pub fn input(&mut self) -> impl BufRead + use<> {
        io::BufReader::new(io::stdin())
    }

    /// Returns true if the input is a terminal, so that a user can answer questions.
    #[expect(clippy::disallowed_methods, reason = "the context provides the input")]
    pub fn is_interactive(&self) -> bool {
        io::stdin().is_terminal()
    }
}

/// Prints the `reason` from [`Config::distrust`].
pub fn warn_of_distrust(endpoint: &str, reason: &str) {
    kv_cmdline::remark(format_args!(
        "Warning: {endpoint:?} gets no password or token: {reason}."
    ));
}

async fn connect(config: Config) -> Result<Client, Failure> {
    Client::connect(config)
        .await
        .map_err(|error| Failure::new(Exit::BadConnection, error))
}
