//! Certificates and tokens of a test cluster: two certificate authorities created here, and tokens
//! created with `kvindex token new`. Also configures clients to use them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use kvindex_net::{HttpClient, HttpClientOptions, ServerTrust};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use serde::Deserialize;
use strum::VariantArray;
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::transport::{Certificate, ClientTlsConfig};
use tonic::{Request, Status};

/// Role of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::VariantArray)]
pub enum Role {
    /// All rights for all tenants.
    Operator,
    /// Read access to all tenants.
    Router,
    /// All rights for [`TENANT`] only.
    Tenant,
}

/// The tenant with its own token.
pub const TENANT: &str = "glutton";

/// The arguments of `kvindex token new` for a role's token.
struct TokenEntry {
    name: &'static str,
    rights: &'static str,
    tenants: &'static str,
}

impl Role {
    fn entry(self) -> TokenEntry {
        match self {
            Self::Operator => TokenEntry {
                name: "operator",
                rights: "read,publish,admin,metrics",
                tenants: "*",
            },
            Self::Router => TokenEntry {
                name: "router",
                rights: "read",
                tenants: "*",
            },
            Self::Tenant => TokenEntry {
                name: "tenant",
                rights: "read,publish,admin",
                tenants: TENANT,
            },
        }
    }
}

/// A certificate authority.
struct Authority {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new(name: &str) -> anyhow::Result<Self> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate()?;
        let pem = params.self_signed(&key)?.pem();
        Ok(Self {
            pem,
            issuer: Issuer::new(params, key),
        })
    }

    /// Creates a certificate and key for these hosts, valid for servers and clients.
    fn sign(&self, hosts: &[String]) -> anyhow::Result<(String, String)> {
        let mut params = CertificateParams::new(hosts.to_vec())?;
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let key = KeyPair::generate()?;
        Ok((
            params.signed_by(&key, &self.issuer)?.pem(),
            key.serialize_pem(),
        ))
    }
}

/// Certificates and tokens of a cluster, stored as files that its nodes read.
pub struct Secrets {
    folder: PathBuf,
    hosts: Vec<String>,
    /// Authorities of the public listener and of the listener for peers.
    authorities: [(&'static str, Authority); 2],
    tokens: Vec<(Role, String)>,
    /// The authority of the public listener.
    public_roots: RootCertStore,
}

/// Output of `kvindex token new`.
#[derive(Deserialize)]
struct NewToken {
    token: String,
    entry: String,
}

impl std::fmt::Debug for Secrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "secrets in {}", self.folder.display())
    }
}

impl Secrets {
    /// Creates certificates for nodes on these hosts and a token for each role.
    pub(crate) fn make(program: &Path, folder: &Path, hosts: Vec<String>) -> anyhow::Result<Self> {
        fs::create_dir_all(folder)
            .with_context(|| format!("cannot create {}", folder.display()))?;
        let authorities = [
            ("public", Authority::new("clients")?),
            ("peer", Authority::new("nodes")?),
        ];
        for (listener, authority) in &authorities {
            fs::write(folder.join(format!("{listener}-ca.pem")), &authority.pem)?;
        }
        let mut tokens = Vec::new();
        let mut access = String::new();
        for &role in Role::VARIANTS {
            let made = token(program, role)?;
            access += &made.entry;
            tokens.push((role, made.token));
        }
        fs::write(folder.join("access.toml"), access)?;
        let mut public_roots = RootCertStore::empty();
        public_roots.add(CertificateDer::from_pem_slice(
            authorities[0].1.pem.as_bytes(),
        )?)?;
        let secrets = Self {
            folder: folder.to_owned(),
            hosts,
            authorities,
            tokens,
            public_roots,
        };
        secrets.renew()?;
        Ok(secrets)
    }

    /// Replaces the certificates and keys by new ones of the same authorities.
    pub fn renew(&self) -> anyhow::Result<()> {
        for (listener, authority) in &self.authorities {
            let (certificate, key) = authority.sign(&self.hosts)?;
            for (what, text) in [("cert", certificate), ("key", key)] {
                let path = self.path(listener, what);
                let beside = self.folder.join("new");
                fs::write(&beside, text)?;
                fs::rename(&beside, &path)
                    .with_context(|| format!("cannot write {}", path.display()))?;
            }
        }
        Ok(())
    }

    fn path(&self, listener: &str, what: &str) -> PathBuf {
        self.folder.join(format!("{listener}-{what}.pem"))
    }

    /// Returns the flags that nodes are started with.
    pub(crate) fn flags(&self) -> Vec<String> {
        let file = |flag: &str, path: PathBuf| [flag.to_owned(), path.display().to_string()];
        let flags = [
            file("--tls-cert", self.path("public", "cert")),
            file("--tls-key", self.path("public", "key")),
            file("--tls-peer-cert", self.path("peer", "cert")),
            file("--tls-peer-key", self.path("peer", "key")),
            file("--tls-peer-ca", self.path("peer", "ca")),
            file("--access-file", self.folder.join("access.toml")),
        ];
        flags.into_iter().flatten().collect()
    }

    /// Returns the TLS configuration of gRPC clients.
    pub(crate) fn grpc(&self) -> ClientTlsConfig {
        ClientTlsConfig::new().ca_certificate(Certificate::from_pem(&self.authorities[0].1.pem))
    }

    /// Creates an HTTP client that trusts the public listeners.
    pub(crate) fn http_client(&self) -> HttpClient {
        HttpClient::new(HttpClientOptions {
            trust: ServerTrust::Authorities(self.public_roots.clone()),
            ..HttpClientOptions::default()
        })
    }

    /// Returns the value of a role's `authorization` header.
    pub(crate) fn bearer(&self, role: Role) -> anyhow::Result<String> {
        let (_, token) = self
            .tokens
            .iter()
            .find(|(of, _)| *of == role)
            .context("the role has no token")?;
        Ok(format!("Bearer {token}"))
    }
}

fn token(program: &Path, role: Role) -> anyhow::Result<NewToken> {
    let TokenEntry {
        name,
        rights,
        tenants,
    } = role.entry();
    let mut command = Command::new(program);
    command.args([
        "token",
        "new",
        "--name",
        name,
        "--rights",
        rights,
        "--tenants",
        tenants,
    ]);
    let done = command
        .args(["--output", "json"])
        .output()
        .context("cannot run kvindex token new")?;
    ensure!(
        done.status.success(),
        "kvindex token new: {}",
        String::from_utf8_lossy(&done.stderr).trim()
    );
    serde_json::from_slice(&done.stdout).context("cannot read the output of kvindex token new")
}

/// Adds the token to every call, if there is one.
#[derive(Debug, Clone, Default)]
pub struct Bearer(Option<MetadataValue<Ascii>>);

impl Bearer {
    pub(crate) fn new(header: &str) -> anyhow::Result<Self> {
        let mut value: MetadataValue<Ascii> = header.parse().context("the token")?;
        value.set_sensitive(true);
        Ok(Self(Some(value)))
    }
}

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = &self.0 {
            request
                .metadata_mut()
                .insert("authorization", value.clone());
        }
        Ok(request)
    }
}
