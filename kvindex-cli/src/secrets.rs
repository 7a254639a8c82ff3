//! `kvindex secrets`: creates the tokens and the peers' certificate of a Kubernetes installation.
//!
//! The chart runs this in a Job, so that no rendered file contains a secret. Existing tokens and
//! certificates are never replaced, so the Job can run again at each upgrade, and after an interrupted run.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::{Context, anyhow, bail};
use clap::{ArgGroup, Args};
use kvindex_kubernetes::{DiscoveryConfig, DiscoveryFailure, KubeClient, NewSecret, SecretData};
use kvindex_server::{NewToken, token_sha256};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};

use crate::output;
use crate::token::TokenEntry;

const TOKEN_KEY: &str = "token";
const ACCESS_KEY: &str = "access.toml";
/// The names of the two tokens in the access file.
const CLIENT: &str = "client";
const ADMIN: &str = "admin";
/// The chart's names for the peer port, and for the volume with the peers' certificate.
const PEER_PORT: &str = "peers";
const PEER_VOLUME: &str = "peer-tls";

/// Create the Secrets of a Kubernetes installation.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("secrets").args(["client_secret", "peer_secret"]).required(true).multiple(true))]
pub(crate) struct SecretsArgs {
    /// Namespace of the Secrets [default: that of the pod, or of the kubeconfig]
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    /// Secret for routers, whose key `token` may query and schedule
    #[arg(long, value_name = "NAME", requires = "admin_secret")]
    client_secret: Option<String>,
    /// Secret for the nodes, with a `token` that has all rights, and their access file
    #[arg(long, value_name = "NAME", requires = "client_secret")]
    admin_secret: Option<String>,
    /// Secret with the certificate by which the nodes recognize each other
    #[arg(long, value_name = "NAME", requires = "peer_name")]
    peer_secret: Option<String>,
    /// Name in that certificate, as in tls.peer_name
    #[arg(long, value_name = "HOST", requires = "peer_secret")]
    peer_name: Option<String>,
    /// Fail first if the nodes of this StatefulSet run without such a certificate
    #[arg(long, value_name = "NAME", requires = "peer_secret")]
    stateful_set: Option<String>,
    /// Label for new Secrets; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    labels: Vec<(String, String)>,
}

fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("must be KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

pub(crate) fn run(args: &SecretsArgs) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    runtime.block_on(create_all(args))?;
    Ok(ExitCode::SUCCESS)
}

async fn create_all(args: &SecretsArgs) -> anyhow::Result<()> {
    let settings = DiscoveryConfig {
        namespace: args.namespace.clone(),
        ..DiscoveryConfig::default()
    };
    let connected = kvindex_kubernetes::connect(&settings).await;
    let secrets = Secrets {
        client: connected.map_err(with_advice)?,
        labels: args.labels.iter().cloned().collect(),
    };
    if let Some(set) = &args.stateful_set {
        secrets.check_nodes_have_tls(set).await?;
    }
    if let (Some(secret), Some(host)) = (&args.peer_secret, &args.peer_name) {
        let create = || peer_certificate(host).context("cannot create the certificate");
        secrets.keep(secret, "kubernetes.io/tls", create).await?;
    }
    if let (Some(client), Some(admin)) = (&args.client_secret, &args.admin_secret) {
        secrets.keep_tokens(client, admin).await?;
    }
    Ok(())
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "it is an argument of `map_err`"
)]
fn with_advice(failure: DiscoveryFailure) -> anyhow::Error {
    anyhow!("{}\n{}", failure.message, failure.advice)
}

/// The Secrets of one namespace.
struct Secrets {
    client: KubeClient,
    labels: BTreeMap<String, String>,
}

impl Secrets {
    /// Nodes with and without TLS cannot communicate, so a rolling update would lose the quorum.
    async fn check_nodes_have_tls(&self, set: &str) -> anyhow::Result<()> {
        let template = self.client.template_of_running_set(set).await;
        let Some(pod) = template.map_err(with_advice)? else {
            return Ok(());
        };
        if pod.ports.contains(PEER_PORT) && !pod.volumes.contains(PEER_VOLUME) {
            bail!(
                "the nodes of {set} run without TLS between them, so they cannot get it one by one\n\
                 either stop them once with `kubectl -n {} scale statefulset/{set} --replicas=0`, wait until their \
                 pods are gone, and upgrade again; or set tls.peer.enabled=false to roll without TLS",
                self.client.namespace()
            );
        }
        Ok(())
    }

    /// Returns the content of a Secret. Creates the Secret first if it is missing.
    async fn keep(
        &self,
        name: &str,
        kind: &'static str,
        create: impl FnOnce() -> anyhow::Result<SecretData>,
    ) -> anyhow::Result<SecretData> {
        if let Some(data) = self.client.secret(name).await.map_err(with_advice)? {
            output::line(&format!("{name}: kept"))?;
            return Ok(data);
        }
        let data = create()?;
        let new = NewSecret {
            name: name.to_owned(),
            kind,
            labels: self.labels.clone(),
            data: data.clone(),
        };
        self.client.create_secret(new).await.map_err(with_advice)?;
        output::line(&format!("{name}: created"))?;
        Ok(data)
    }

    /// Keeps both tokens, and an access file that lists them.
    async fn keep_tokens(&self, client_secret: &str, admin_secret: &str) -> anyhow::Result<()> {
        let client_data = self.keep(client_secret, "Opaque", new_token).await?;
        let client = token_digest(client_secret, &client_data)?;
        let with_access_file = || {
            let mut data = new_token()?;
            let admin = token_digest(admin_secret, &data)?;
            data.insert(ACCESS_KEY.to_owned(), access_file(&client, &admin)?);
            Ok(data)
        };
        let admin_data = self.keep(admin_secret, "Opaque", with_access_file).await?;
        let admin = token_digest(admin_secret, &admin_data)?;
        let stored = admin_data.get(ACCESS_KEY);
        let current = match stored {
            Some(file) => with_digests(file, &client, &admin),
            None => access_file(&client, &admin)?,
        };
        if stored != Some(&current) {
            let changed = [(ACCESS_KEY.to_owned(), current)];
            let updated = self
                .client
                .update_secret(admin_secret, changed.into())
                .await;
            updated.map_err(with_advice)?;
            output::line(&format!(
                "{admin_secret}: updated {ACCESS_KEY} for a new token"
            ))?;
        }
        Ok(())
    }
}

fn new_token() -> anyhow::Result<SecretData> {
    let token = NewToken::generate()?;
    Ok([(TOKEN_KEY.to_owned(), token.secret().to_owned())].into())
}

/// Returns the digest of the token in a Secret.
fn token_digest(name: &str, data: &SecretData) -> anyhow::Result<String> {
    let token = data.get(TOKEN_KEY).map(|token| token.trim());
    match token {
        Some(token) if !token.is_empty() => Ok(token_sha256(token)),
        _ => bail!(
            "Secret {name} exists, but has no key `{TOKEN_KEY}`\nadd the key, or delete the Secret to get a new token"
        ),
    }
}

fn access_file(client_sha256: &str, admin_sha256: &str) -> anyhow::Result<String> {
    let client = TokenEntry::for_all_tenants(CLIENT, &["read", "schedule"]);
    let admin = TokenEntry::for_all_tenants(ADMIN, &["read", "admin", "publish", "metrics"]);
    let entries = [client.to_toml(client_sha256)?, admin.to_toml(admin_sha256)?];
    Ok(entries.join("\n"))
}

/// Returns an access file with these digests in the two entries that [`access_file`] has written.
/// Keeps what the operator has added or removed.
fn with_digests(file: &str, client_sha256: &str, admin_sha256: &str) -> String {
    let mut file = file.to_owned();
    for (name, digest) in [(CLIENT, client_sha256), (ADMIN, admin_sha256)] {
        let start_of_entry = format!("name = \"{name}\"\nsha256 = \"");
        if let Some((before, rest)) = file.split_once(&start_of_entry)
            && let Some((_, after)) = rest.split_once('"')
        {
            file = format!("{before}{start_of_entry}{digest}\"{after}");
        }
    }
    file
}

/// Returns a certificate for `host` with its CA. The CA's key is discarded, so that it can sign no
/// other certificate.
fn peer_certificate(host: &str) -> Result<SecretData, rcgen::Error> {
    let lasting = |mut params: CertificateParams, name: &str| {
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(9999, 1, 1);
        params
    };
    let new_key = || KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256);

    let mut authority = lasting(CertificateParams::default(), "kvindex peers");
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let authority_key = new_key()?;
    let authority_pem = authority.self_signed(&authority_key)?.pem();

    let mut node = lasting(CertificateParams::new([host.to_owned()])?, "kvindex node");
    node.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    let key = new_key()?;
    let certificate = node.signed_by(&key, &Issuer::new(authority, authority_key))?;
    Ok([
        ("ca.crt".to_owned(), authority_pem),
        ("tls.crt".to_owned(), certificate.pem()),
        ("tls.key".to_owned(), key.serialize_pem()),
    ]
    .into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_net::{TlsFile, TlsFiles, examine_peer_certificate};
    use kvindex_testkit::certificates::Files;
    use std::time::{Duration, SystemTime};

    #[test]
    fn nodes_accept_the_certificate_for_more_than_a_thousand_years() {
        let files = Files::new();
        for (name, text) in peer_certificate("kvindex-peers.ai.svc").unwrap() {
            files.write(&name, &text);
        }
        let file = |key: &'static str| TlsFile {
            key,
            path: files.path(key),
        };
        let validity = examine_peer_certificate(&TlsFiles {
            cert: file("tls.crt"),
            key: file("tls.key"),
            ca: Some(file("ca.crt")),
        });
        let thousand_years = Duration::from_secs(1000 * 366 * 24 * 3600);
        assert!(validity.unwrap().end > SystemTime::now() + thousand_years);
    }

    #[test]
    fn new_token_changes_only_its_digest_in_the_access_file() {
        let [old, new, admin, own] = ["old", "new", "admin", "own"].map(token_sha256);
        let added = TokenEntry::for_all_tenants("own", &["read"])
            .to_toml(&own)
            .unwrap();
        let stored = access_file(&old, &admin).unwrap() + &added;
        let expected = access_file(&new, &admin).unwrap() + &added;
        assert_eq!(with_digests(&stored, &new, &admin), expected);
        assert_eq!(
            with_digests(&added, &new, &admin),
            added,
            "revoked tokens stay out"
        );
    }

    #[test]
    fn access_file_is_valid() {
        let file = access_file(&token_sha256("a"), &token_sha256("b")).unwrap();
        kvindex_server::check_access(&file).unwrap();
    }
}
