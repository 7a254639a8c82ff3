//! The headers of every call: its deadline and the access token, which may come from a file that
//! changes.

use kvindex_net::{MAX_CREDENTIAL_BYTES, Renewable, read_text_file};
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::error::ConnectError;

/// An access token. Its `Debug` output does not contain the secret.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Token(Option<String>);

impl Token {
    pub(crate) fn new(secret: impl Into<String>) -> Self {
        Self(Some(secret.into()))
    }

    /// Returns the shared header value.
    pub(crate) fn bearer(&self) -> Result<Bearer, ConnectError> {
        let header = self.0.as_deref().map(header).transpose()?;
        Ok(Bearer(Renewable::fixed(header)))
    }
}

fn header(secret: &str) -> Result<MetadataValue<Ascii>, ConnectError> {
    let value = format!("Bearer {}", secret.trim()).parse();
    let mut value: MetadataValue<Ascii> = value.map_err(|_| ConnectError::Token)?;
    value.set_sensitive(true);
    Ok(value)
}

fn read_header(path: &Path) -> Result<MetadataValue<Ascii>, ConnectError> {
    let unusable = |reason: String| ConnectError::TokenFile {
        path: path.into(),
        reason,
    };
    let text = read_text_file(path, MAX_CREDENTIAL_BYTES)
        .map_err(|error| unusable(format!("cannot be read: {error}")))?;
    if text.trim().is_empty() {
        return Err(unusable("is empty".into()));
    }
    header(&text).map_err(|_| unusable("has a line break or a control character".into()))
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "set" } else { "none" })
    }
}

/// The `authorization` header, if a token is set. Clones share the value.
#[derive(Debug, Clone)]
pub(crate) struct Bearer(pub(crate) Renewable<Option<MetadataValue<Ascii>>>);

impl Bearer {
    pub(crate) fn from_file(path: PathBuf) -> Result<Self, ConnectError> {
        Renewable::load(move || read_header(&path).map(Some)).map(Self)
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
        if let Some(value) = self.bearer.0.last() {
            request.metadata_mut().insert("authorization", value);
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
        assert!(Token::new("two\nlines").bearer().is_err());
        let mut none = CallHeaders {
            bearer: Token::default().bearer().unwrap(),
            timeout: None,
        };
        assert!(none.call(Request::new(())).unwrap().metadata().is_empty());
    }
}
