//! `kvindex secrets`: creates the tokens and the peers' certificate of a Kubernetes installation.
//!
//! The chart runs this in a Job, so that no rendered file contains a secret. Existing tokens and
//! certificates are never replaced, so the Job can run again at each upgrade, and after an interrupted run.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::{Context, anyhow, bail};
use clap::{ArgGroup, Args};
use kvindex_kubernetes::{DiscoveryConfig, DiscoveryFailure, KubeClient, NewSecret, SecretData};
use kvindex_server::{NewToken, check_access, token_sha256};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use toml_edit::{ImDocument, Item};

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
            Some(file) => with_digests(file, &client, &admin)
                .with_context(|| format!("cannot update {ACCESS_KEY} in Secret {admin_secret}"))?,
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
/// All other bytes stay.
///
/// # Errors
/// If the nodes would refuse the file or one of the two tokens. The result does not depend on
/// whether this run has created a token, so a repeated Job fails too.
fn with_digests(file: &str, client_sha256: &str, admin_sha256: &str) -> anyhow::Result<String> {
    // This also refuses a second entry with the name or the digest of an old token.
    check_access(file)?;
    let file = with_digest(file, CLIENT, client_sha256)?;
    let file = with_digest(&file, ADMIN, admin_sha256)?;
    check_access(&file)?;
    Ok(file)
}

/// Sets the digest of the entry `name`. The operator may have renamed an entry that already has it.
fn with_digest(file: &str, name: &str, sha256: &str) -> anyhow::Result<String> {
    let document = ImDocument::parse(file)?;
    let tokens = document.get("tokens");
    let entries: Vec<&Item> = (0_usize..)
        .map_while(|position| tokens?.get(position))
        .collect();
    let has_name = |entry: &&Item| entry.get("name").and_then(Item::as_str) == Some(name);
    let is_current = |entry: &&Item| {
        let digest = entry.get("sha256").and_then(Item::as_str);
        digest.is_some_and(|digest| digest.eq_ignore_ascii_case(sha256))
    };
    let named = entries.iter().copied().find(has_name);
    let entry = named.or_else(|| entries.iter().copied().find(is_current));
    let Some(entry) = entry else {
        bail!(
            "no entry of [[tokens]] has the name \"{name}\" or the digest of that token\n\
             set sha256 = \"{sha256}\" in the token's entry, or add an entry with it; to keep the token revoked, \
             give that entry an `expires` in the past"
        );
    };
    let mut edited = file.to_owned();
    if !is_current(&entry) {
        let span = entry.get("sha256").and_then(Item::span);
        let span = span.context("the parser reports no position of sha256")?;
        edited.replace_range(span, &format!("\"{sha256}\""));
    }
    Ok(edited)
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

    /// In these files, `CLIENT` and `ADMIN` stand for the values of the two digests.
    const CLIENT_ENTRY: &str =
        "[[tokens]]\nname = \"client\"\nsha256 = CLIENT\nrights = [\"read\"]\ntenants = [\"*\"]\n";
    const ADMIN_ENTRY: &str =
        "[[tokens]]\nname = \"admin\"\nsha256 = ADMIN\nrights = [\"admin\"]\ntenants = [\"*\"]\n";
    const REORDERED: &str = r#"# Schlüssel für name = "client"
[[tenants]]
name = "client"

[[ tokens ]] # the routers
  'sha256'=CLIENT # rotated in May
  tenants = ["*"]
  rights = ["read"]
  "name" = 'client'
"#;
    const INLINE: &str = r#"tokens = [
  { rights = ["admin"], sha256 = ADMIN, tenants = ["*"], name = "admin" }, # ours
  { name = "cli\u0065nt", sha256 = CLIENT, rights = ["read"], tenants = ["*"] },
]"#;

    /// Returns a file with the digests of two tokens, between these quotes.
    fn filled(file: &str, quote: &str, client: &str, admin: &str) -> String {
        let value = |token: &str| format!("{quote}{}{quote}", token_sha256(token));
        file.replace("CLIENT", &value(client))
            .replace("ADMIN", &value(admin))
    }

    fn rotated(file: &str, client: &str, admin: &str) -> anyhow::Result<String> {
        with_digests(file, &token_sha256(client), &token_sha256(admin))
    }

    #[test]
    fn new_tokens_change_only_their_digests_however_the_file_was_saved() {
        let own = TokenEntry::for_all_tenants("own", &["read"]);
        let own = own.to_toml(&token_sha256("own")).unwrap();
        let plain = format!("{own}{CLIENT_ENTRY}\n{ADMIN_ENTRY}");
        for file in [
            plain.replace('\n', "\r\n"),
            format!("\u{feff}{plain}"),
            format!("{REORDERED}{ADMIN_ENTRY}"),
            INLINE.to_owned(),
            plain,
        ] {
            for quote in ["\"", "'", "\"\"\"", "'''"] {
                let stored = filled(&file, quote, "a", "b");
                assert_eq!(rotated(&stored, "a", "b").unwrap(), stored);
                let expected = filled(&file, "\"", "c", "d");
                assert_eq!(rotated(&stored, "c", "d").unwrap(), expected);
            }
        }
    }

    #[test]
    fn rotation_fails_if_the_old_token_would_stay_or_the_new_one_be_refused() {
        let renamed = CLIENT_ENTRY.replace("client", "routers");
        let twin = CLIENT_ENTRY.replace("CLIENT", &format!("'{}'", token_sha256("twin")));
        for (client_entries, cause) in [
            (String::new(), "no entry"),
            (renamed.clone(), "no entry"),
            (format!("{twin}{CLIENT_ENTRY}"), "name: is already used"),
            (
                format!("{CLIENT_ENTRY}{renamed}"),
                "sha256: is already used",
            ),
            (CLIENT_ENTRY.replace("sha256 = CLIENT\n", ""), "sha256"),
            (CLIENT_ENTRY.replace("]]", "]"), "line 1"),
        ] {
            let stored = filled(&format!("{client_entries}{ADMIN_ENTRY}"), "'", "a", "b");
            let error = rotated(&stored, "c", "b").unwrap_err().to_string();
            assert!(error.contains(cause), "{stored}: {error}");
        }
        let stored = filled(&format!("{renamed}{ADMIN_ENTRY}"), "'", "a", "b");
        assert_eq!(rotated(&stored, "a", "b").unwrap(), stored);
    }

    #[test]
    fn access_file_is_valid() {
        let file = access_file(&token_sha256("a"), &token_sha256("b")).unwrap();
        kvindex_server::check_access(&file).unwrap();
    }
}
