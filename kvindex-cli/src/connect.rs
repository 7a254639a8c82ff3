//! Connects to a node using the server flags.

use anyhow::Context;
use clap::Args;
use kvindex_client::internal::{Scheme, server_url};
use kvindex_client::{Client, ClientConfig};
use kvindex_net::{MAX_CREDENTIAL_BYTES, read_pem_file, read_text_file};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::failure::{self, Failure};
use crate::wrong_server::Diagnosis;
use crate::{units, wrong_server};

/// Default address of `kvindex serve`.
pub(crate) const DEFAULT_SERVER: &str = "http://127.0.0.1:9590";

/// Environment variable that contains the token.
const TOKEN_VARIABLE: &str = "KVINDEX_TOKEN";

/// Connection to a node.
#[derive(Debug, Args)]
pub(crate) struct ServerArgs {
    /// Node to query, or comma-separated nodes of one cluster [default: http://127.0.0.1:9590]
    #[arg(
        long,
        value_name = "ADDR",
        env = "KVINDEX_SERVER",
        help_heading = "Server"
    )]
    pub(crate) server: Option<String>,
    /// File that contains the access token; to pass the token itself, set KVINDEX_TOKEN
    #[arg(
        long,
        value_name = "PATH",
        env = "KVINDEX_TOKEN_FILE",
        help_heading = "Server"
    )]
    pub(crate) token_file: Option<PathBuf>,
    /// CA certificate to verify the node with, in PEM format; required for https
    #[arg(long, value_name = "PATH", env = "KVINDEX_CA", help_heading = "Server")]
    pub(crate) ca: Option<PathBuf>,
    /// Client certificate for mutual TLS, in PEM format
    #[arg(
        long,
        value_name = "PATH",
        env = "KVINDEX_CLIENT_CERT",
        requires = "client_key",
        help_heading = "Server"
    )]
    pub(crate) client_cert: Option<PathBuf>,
    /// Private key of --client-cert, in PEM format
    #[arg(
        long,
        value_name = "PATH",
        env = "KVINDEX_CLIENT_KEY",
        requires = "client_cert",
        help_heading = "Server"
    )]
    pub(crate) client_key: Option<PathBuf>,
    /// Host name to expect in the node's certificate [default: the host of --server]
    #[arg(
        long,
        value_name = "NAME",
        env = "KVINDEX_SERVER_NAME",
        help_heading = "Server"
    )]
    pub(crate) server_name: Option<String>,
    /// Time to wait for a response
    #[arg(
        long,
        value_name = "DURATION",
        env = "KVINDEX_TIMEOUT",
        default_value = "5s",
        value_parser = units::duration::<1, 600_000>,
        help_heading = "Server"
    )]
    pub(crate) timeout: Duration,
}

impl ServerArgs {
    /// Returns the address that the user gave, or the default one.
    pub(crate) fn address(&self) -> &str {
        self.server.as_deref().unwrap_or(DEFAULT_SERVER)
    }

    /// Returns true if a flag or the environment names a node.
    pub(crate) fn is_named(&self) -> bool {
        self.server.is_some()
    }

    /// Returns the complete URL of the node. An invalid address is reported when the client
    /// connects.
    pub(crate) fn url(&self) -> String {
        server_url(self.address(), self.default_scheme()).unwrap_or_default()
    }

    fn default_scheme(&self) -> Scheme {
        if self.ca.is_some() {
            Scheme::Https
        } else {
            Scheme::Http
        }
    }

    /// Checks whether a failed call reached something other than a kvindex node. If so, replaces
    /// the error with one that identifies that server.
    pub(crate) async fn diagnose(&self, mut error: anyhow::Error) -> anyhow::Error {
        let Some(symptom) = error.downcast_ref().and_then(Failure::symptom) else {
            return error;
        };
        let found =
            wrong_server::describe(self.address(), self.default_scheme(), symptom, self.timeout);
        let found = found.await;
        if let Diagnosis::WrongServer(message) = found {
            return Failure::WrongServer(message).into();
        }
        // Leave out the question whether a node is running, but keep the error's context.
        if let Diagnosis::MayBeNode = found
            && let Some(failure) = error.downcast_mut()
            && let Failure::Unreachable { reason, .. } = failure
        {
            *failure = Failure::WrongServer(std::mem::take(reason));
        }
        error
    }
}

/// Connects to a node and runs `call` with the client.
pub(crate) fn with_client<T>(
    server: &ServerArgs,
    call: impl AsyncFnOnce(Client) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    runtime.block_on(async {
        let client = client(server)?;
        match call(client).await {
            Ok(value) => Ok(value),
            Err(error) => Err(server.diagnose(error).await),
        }
    })
}

/// Creates a client for the server flags. Needs a tokio runtime.
pub(crate) fn client(server: &ServerArgs) -> anyhow::Result<Client> {
    Client::connect(config(server)?).map_err(|error| failure::usage(format!("--server: {error}")))
}

/// Returns the token from `file`, or else from the environment. There is no flag for the token
/// itself, because other users of the machine can see the flags of a process.
pub(crate) fn token(file: Option<&Path>) -> anyhow::Result<Option<String>> {
    let Some(path) = file else {
        let variable = std::env::var_os(TOKEN_VARIABLE).filter(|token| !token.is_empty());
        let not_text = |_| failure::usage(format!("{TOKEN_VARIABLE} is not valid UTF-8"));
        return variable
            .map(|token| token.into_string().map_err(not_text))
            .transpose();
    };
    let text = read_text_file(path, MAX_CREDENTIAL_BYTES).map_err(|error| {
        failure::usage(format!(
            "--token-file: cannot read {}: {error}",
            path.display()
        ))
    })?;
    if text.trim().is_empty() {
        return Err(failure::usage(format!(
            "--token-file: {} is empty",
            path.display()
        )));
    }
    Ok(Some(text))
}

/// Returns the client configuration for a comma-separated list of addresses.
pub(crate) fn nodes(addresses: &str) -> ClientConfig {
    ClientConfig::from_servers(addresses.split(',').map(str::trim))
}

/// Returns the client configuration for the server flags.
pub(crate) fn config(server: &ServerArgs) -> anyhow::Result<ClientConfig> {
    let timeout = server.timeout;
    let mut config = nodes(server.address())
        .with_routing_timeout(timeout)
        .with_admin_timeout(timeout);
    // The client reads a file again for each connection. A pipe can be read only once.
    if let Some(ca) = &server.ca {
        let pem = read("--ca", ca)?;
        config = if ca.is_file() {
            config.with_ca_file(ca)
        } else {
            config.with_ca(pem)
        };
    }
    if let (Some(certificate), Some(key)) = (&server.client_cert, &server.client_key) {
        let certificate_pem = read("--client-cert", certificate)?;
        let key_pem = read("--client-key", key)?;
        config = if certificate.is_file() && key.is_file() {
            config.with_client_certificate_files(certificate, key)
        } else {
            config.with_client_certificate(certificate_pem, key_pem)
        };
    }
    if let Some(name) = &server.server_name {
        config = config.with_server_name(name);
    }
    if let Some(token) = token(server.token_file.as_deref())? {
        config = config.with_token(token);
    }
    Ok(config)
}

pub(crate) fn read(flag: &str, path: &Path) -> anyhow::Result<Vec<u8>> {
    read_pem_file(path)
        .map_err(|error| failure::usage(format!("{flag}: cannot read {}: {error}", path.display())))
}
