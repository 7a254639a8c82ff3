//! The headers of every call: its deadline and the access token, which may come from a file that
//! changes.

use kvindex_net::{MAX_CREDENTIAL_BYTES, read_text_file};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// Interval at which the token file is read. When replacing a token, keep the old one valid for
/// longer than this.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// An access token. Its `Debug` output does not contain the secret.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Token(Option<String>);

/// Why a token file is unusable. Each message is worded to follow the file's name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenFileError {
    #[error("cannot be read: {0}")]
    Unreadable(#[from] std::io::Error),
    #[error("is empty")]
    Empty,
}

impl Token {
    pub(crate) fn new(secret: impl Into<String>) -> Self {
        Self(Some(secret.into()))
    }

    /// Reads a token from a file.
    pub(crate) fn read(path: &Path) -> Result<Self, TokenFileError> {
        let text = read_text_file(path, MAX_CREDENTIAL_BYTES)?;
        if text.trim().is_empty() {
            return Err(TokenFileError::Empty);
        }
        Ok(Self::new(text))
    }

    /// Returns the shared header value, or `None` if the token contains characters that a header
    /// cannot carry.
    pub(crate) fn bearer(&self) -> Option<Bearer> {
        let value = match self.header() {
            TokenHeader::Unset => None,
            TokenHeader::Valid(value) => Some(Arc::new(value)),
            TokenHeader::Invalid => return None,
        };
        Some(Bearer(Arc::new(ArcSwapOption::new(value))))
    }

    fn header(&self) -> TokenHeader {
        let Some(secret) = &self.0 else {
            return TokenHeader::Unset;
        };
        let Ok(mut value) = format!("Bearer {}", secret.trim()).parse::<MetadataValue<Ascii>>()
        else {
            return TokenHeader::Invalid;
        };
        value.set_sensitive(true);
        TokenHeader::Valid(value)
    }
}

/// A token as the value of the `authorization` header.
enum TokenHeader {
    Unset,
    Valid(MetadataValue<Ascii>),
    /// The token contains characters that a header cannot carry.
    Invalid,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "set" } else { "none" })
    }
}

/// The `authorization` header, if a token is set. Clones share the value.
#[derive(Debug, Clone)]
pub(crate) struct Bearer(Arc<ArcSwapOption<MetadataValue<Ascii>>>);

impl Bearer {
    /// Updates the token whenever the file at `path` changes. An unusable file is ignored: it may
    /// be half written, and the previous token may still be valid.
    pub(crate) async fn watch_file(self, path: PathBuf) {
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let read = path.clone();
            // Reading from a network file system may block.
            let Ok(token) = tokio::task::spawn_blocking(move || Token::read(&read)).await else {
                continue;
            };
            match token.map(|token| token.header()) {
                Ok(TokenHeader::Valid(value)) => self.update(value),
                Ok(TokenHeader::Unset | TokenHeader::Invalid) => {
                    tracing::warn!(path = %path.display(), "token file ignored: line break or control character in it");
                }
                Err(reason) => {
                    tracing::warn!(path = %path.display(), %reason, "token file ignored");
                }
            }
        }
    }

    fn update(&self, value: MetadataValue<Ascii>) {
        if self.0.load().as_deref() != Some(&value) {
            self.0.store(Some(Arc::new(value)));
            tracing::info!("access token replaced");
        }
    }
}

/// Adds the token to a call, and its timeout as `grpc-timeout`: an overloaded node queues the call
/// for at most this time.
#[derive(Debug, Clone)]
pub(crate) struct CallHeaders {
    pub(crate) bearer: Bearer,
    /// The call's timeout; `None` for a stream, which has no deadline.
    pub(crate) timeout: Option<Duration>,
}

impl Interceptor for CallHeaders {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = self.bearer.0.load().as_deref() {
            request
                .metadata_mut()
                .insert("authorization", value.clone());
        }
        if let Some(timeout) = self.timeout {
            request.set_timeout(timeout);
        }
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_sent_but_not_printed() {
        let token = Token::new("kvi_secret\n");
        let timeout = Some(Duration::from_millis(20));
        let mut headers = CallHeaders {
            bearer: token.bearer().unwrap(),
            timeout,
        };
        let request = headers.call(Request::new(())).unwrap();
        assert_eq!(
            request.metadata().get("authorization").unwrap(),
            "Bearer kvi_secret"
        );
        assert_eq!(request.metadata().get("grpc-timeout").unwrap(), "20000000n");
        assert!(
            !format!("{token:?} {headers:?}").contains("secret"),
            "{token:?} {headers:?}"
        );
        assert!(Token::new("two\nlines").bearer().is_none());
        let mut none = CallHeaders {
            bearer: Token::default().bearer().unwrap(),
            timeout: None,
        };
        assert!(none.call(Request::new(())).unwrap().metadata().is_empty());
    }
}
