//! Keys for TLS. An incomplete configuration is rejected, so that a node never starts unencrypted
//! by mistake.

use std::path::PathBuf;

use super::ConfigError;
use super::forms::{FilePath, OneOf, Optional, Text};
use super::keys::{FromKeys, Key, Section, Shown, section};
use super::load::Reader;
use kvindex_net::{ClientAuth, Host, TlsFile, TlsFiles};
use strum::VariantArray;

/// Configuration of TLS.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsConfig {
    /// TLS on the public port and the metrics port; `None` if it is off.
    pub public: Option<PublicTlsConfig>,
    /// TLS between nodes; `None` if it is off.
    pub peer: Option<PeerTlsConfig>,
}

/// TLS on the public port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicTlsConfig {
    /// Certificate, key, and the CA of client certificates if these are requested.
    pub files: TlsFiles,
    /// Whether clients must present a certificate.
    pub client_auth: ClientAuth,
}

/// TLS between nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerTlsConfig {
    /// Certificate, key and CA.
    pub files: TlsFiles,
    /// Name in the certificate of every node; `None` for the node's address.
    pub name: Option<String>,
}

section! {
    pub(super) struct TlsKeys {
        /// Certificate chain for the public port and the metrics port, PEM; without it there is no
        /// TLS.
        cert: Option<PathBuf> = "tls.cert", "", Optional("", FilePath), essential;
        /// Private key of the certificate, PEM.
        key: Option<PathBuf> = "tls.key", "", Optional("", FilePath), essential;
        /// CA of client certificates, PEM; if set, clients are asked for a certificate.
        client_ca: Option<PathBuf> = "tls.client_ca", "", Optional("", FilePath);
        /// Whether clients must present a certificate: require or optional. Without a value:
        /// require, if client_ca is set.
        client_auth: Option<ClientAuth> = "tls.client_auth", "", Optional("", OneOf(ClientAuth::VARIANTS));
        /// Certificate of this node for connections between nodes, PEM, valid for server and client
        /// use.
        peer_cert: Option<PathBuf> = "tls.peer_cert", "", Optional("", FilePath);
        /// Private key of peer_cert, PEM.
        peer_key: Option<PathBuf> = "tls.peer_key", "", Optional("", FilePath);
        /// CA that signs the certificates of the nodes and no others, PEM.
        peer_ca: Option<PathBuf> = "tls.peer_ca", "", Optional("", FilePath);
        /// Name in the certificate of every node. Without a value: the address by which the node is
        /// reached.
        peer_name: Option<String> = "tls.peer_name", "", Optional("", Text);
    }
}

impl FromKeys for TlsConfig {
    type Keys = TlsKeys;

    fn from_keys(keys: TlsKeys, from: &Reader) -> Result<Self, ConfigError> {
        let named = |key, path: Option<PathBuf>| path.map(|path| TlsFile { key, path });
        let needs = |named: &TlsFile, needed: &str| {
            Err(from.invalid(
                named.key,
                &named.path.display().to_string(),
                &format!("needs {needed}"),
            ))
        };
        let ca = named("tls.client_ca", keys.client_ca);
        if let (None, Some(auth)) = (&ca, keys.client_auth) {
            let reason = "needs tls.client_ca to verify client certificates";
            return Err(from.invalid("tls.client_auth", auth.name(), reason));
        }
        let client_auth = keys.client_auth.unwrap_or_default();
        let public = match (named("tls.cert", keys.cert), named("tls.key", keys.key), ca) {
            (Some(cert), Some(key), ca) => Some(PublicTlsConfig {
                files: TlsFiles { cert, key, ca },
                client_auth,
            }),
            (None, None, None) => None,
            (None, None, Some(ca)) => return needs(&ca, "tls.cert and tls.key"),
            (Some(cert), None, _) => return needs(&cert, "tls.key"),
            (None, Some(key), _) => return needs(&key, "tls.cert"),
        };
        let files = [
            named("tls.peer_cert", keys.peer_cert),
            named("tls.peer_key", keys.peer_key),
            named("tls.peer_ca", keys.peer_ca),
        ];
        let name = keys.peer_name;
        let peer = match files {
            [Some(cert), Some(key), ca @ Some(_)] => Some(PeerTlsConfig {
                files: TlsFiles { cert, key, ca },
                name,
            }),
            files => {
                let name = named("tls.peer_name", name.map(Into::into));
                match files.into_iter().flatten().next().or(name) {
                    None => None,
                    Some(given) => {
                        let all = "all of tls.peer_cert, tls.peer_key and tls.peer_ca, because nodes authenticate \
                                   each other";
                        return needs(&given, all);
                    }
                }
            }
        };
        match peer.as_ref().and_then(|peer| peer.name.as_ref()) {
            Some(name) if !matches!(Host::parse(name), Ok(Host::Name(_) | Host::Ip(_))) => {
                Err(from.invalid(
                    "tls.peer_name",
                    name,
                    "must be a host name or an IP address",
                ))
            }
            _ => Ok(Self { public, peer }),
        }
    }

    fn to_keys(&self) -> TlsKeys {
        let files = |files: Option<&TlsFiles>| {
            let ca = files
                .and_then(|files| files.ca.as_ref())
                .map(|ca| ca.path.clone());
            (
                files.map(|files| files.cert.path.clone()),
                files.map(|files| files.key.path.clone()),
                ca,
            )
        };
        let (cert, key, client_ca) = files(self.public.as_ref().map(|tls| &tls.files));
        let (peer_cert, peer_key, peer_ca) = files(self.peer.as_ref().map(|tls| &tls.files));
        // Without a CA, clients are not asked for a certificate.
        let client_auth = self
            .public
            .as_ref()
            .filter(|_| client_ca.is_some())
            .map(|tls| tls.client_auth);
        let peer_name = self.peer.as_ref().and_then(|tls| tls.name.clone());
        TlsKeys {
            cert,
            key,
            client_ca,
            client_auth,
            peer_cert,
            peer_key,
            peer_ca,
            peer_name,
        }
    }
}
