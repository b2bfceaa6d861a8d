//! gRPC connections to and from the brokers. Their Raft ports use mutual TLS, and their admin ports a bearer token.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{anyhow, Context as _, Result};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity, Server, ServerTlsConfig};
use tonic::{Request, Status};

#[derive(clap::Args)]
#[command(next_help_heading = "Options for brokers with `auth.mode: tls`")]
pub struct CredentialOptions {
    /// The brokers' CA certificate
    #[arg(long, value_name = "FILE", requires_all = ["tls_cert", "tls_key"])]
    tls_ca: Option<PathBuf>,
    /// A certificate from that CA, valid for the host in --listen as a server and as a client
    #[arg(long, value_name = "FILE", requires = "tls_ca")]
    tls_cert: Option<PathBuf>,
    /// The private key of that certificate
    #[arg(long, value_name = "FILE", requires = "tls_ca")]
    tls_key: Option<PathBuf>,
    /// A Danube token with the permission `ManageCluster`
    #[arg(long, env = "DANUBE_ADMIN_TOKEN", hide_env_values = true)]
    token: Option<String>,
}

pub struct Credentials {
    tls: Option<(Certificate, Identity)>,
    authorization: Option<AsciiMetadataValue>,
}

impl Credentials {
    pub fn load(options: &CredentialOptions) -> Result<Credentials> {
        let read_file = |path: &Path| std::fs::read(path).with_context(|| format!("failed to read {}", path.display()));
        let tls = match (&options.tls_ca, &options.tls_cert, &options.tls_key) {
            (Some(ca), Some(certificate), Some(key)) => Some((
                Certificate::from_pem(read_file(ca)?),
                Identity::from_pem(read_file(certificate)?, read_file(key)?),
            )),
            _ => None,
        };

        let bearer_header = |token: &String| format!("Bearer {}", token.trim()).parse();
        let authorization = options.token.as_ref().map(bearer_header).transpose();
        Ok(Credentials {
            tls,
            authorization: authorization.context("the token contains invalid characters")?,
        })
    }

    pub fn authorize<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(header) = &self.authorization {
            request.metadata_mut().insert("authorization", header.clone());
        }
        request
    }

    /// Returns a channel that connects on first use, and reconnects after a failure.
    pub fn channel(&self, url: &str) -> Result<Channel> {
        let mut endpoint = Endpoint::from_shared(url.to_owned()).context("invalid URL")?;
        match endpoint.uri().scheme_str() {
            Some("http") => {}
            Some("https") => {
                let (ca, identity) = self.tls.clone().context("https requires the --tls options")?;
                let tls = ClientTlsConfig::new().ca_certificate(ca).identity(identity);
                endpoint = endpoint.tls_config(tls).context("invalid TLS certificate or key")?;
            }
            _ => return Err(anyhow!("the URL must start with http:// or https://")),
        }
        Ok(endpoint.connect_lazy())
    }

    pub fn raft_channel(&self, address: &str) -> Result<Channel> {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        self.channel(&format!("{scheme}://{address}"))
    }

    pub fn server(&self) -> Result<Server> {
        let Some((ca, identity)) = self.tls.clone() else {
            return Ok(Server::builder());
        };
        let tls = ServerTlsConfig::new().identity(identity).client_ca_root(ca);
        let server = Server::builder().tls_config(tls);
        server.context("invalid TLS certificate or key")
    }
}

/// Waits until the peer closes or rejects an idle connection. A process exit does that, but a partition does not.
pub async fn wait_for_disconnect(address: &str) {
    if let Ok(connection) = TcpStream::connect(address).await {
        wait_for_close(connection).await;
    }
}

/// Whether the peer accepts a connection and keeps it open. A proxy in front of a stopped broker accepts and closes it.
pub async fn is_port_open(address: &str, time_limit: Duration) -> bool {
    match timeout(time_limit, TcpStream::connect(address)).await {
        Ok(Ok(connection)) => timeout(time_limit, wait_for_close(connection)).await.is_err(),
        _ => false,
    }
}

async fn wait_for_close(mut connection: TcpStream) {
    let _ = tokio::io::copy(&mut connection, &mut tokio::io::sink()).await;
}

/// Reduces a gRPC status to its root cause, because tonic repeats the message at each layer.
pub fn status_error(status: Status) -> anyhow::Error {
    match std::error::Error::source(&status) {
        Some(_) => anyhow!("{}", anyhow::Error::from(status).root_cause()),
        None => anyhow!("{} ({:?})", status.message(), status.code()),
    }
}
