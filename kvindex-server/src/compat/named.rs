//! Determines the model from a header or the configuration, for dialects (APIs of other indexers)
//! whose requests have no model field.

use axum::http::HeaderMap;
use kvindex_core::limits::MAX_NAME_BYTES;

use crate::api::ApiError;
use crate::config::DialectsConfig;

/// Header or gRPC metadata with the model, for dialects whose requests have no field for it.
pub(super) const MODEL_HEADER: &str = "x-kvindex-model";

/// Returns the model from the header, or else the configured one. An unreadable header is an error,
/// because the answer would be about another model than intended.
pub(super) fn model(headers: &HeaderMap, config: &DialectsConfig) -> Result<String, ApiError> {
    let Some(header) = headers.get(MODEL_HEADER) else {
        return Ok(config.model.clone());
    };
    let name = header
        .to_str()
        .map_err(|_| ApiError::invalid(MODEL_HEADER, "must be printable ASCII"))?;
    if name.len() > MAX_NAME_BYTES {
        let message = format!("has {} bytes, the limit is {MAX_NAME_BYTES}", name.len());
        return Err(ApiError::invalid(MODEL_HEADER, message));
    }
    Ok(if name.is_empty() { &config.model } else { name }.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::HeaderValue;

    #[test]
    fn invalid_model_header_is_refused() {
        let config = DialectsConfig {
            model: "usual".into(),
            ..DialectsConfig::default()
        };
        let named = |value: &[u8]| {
            let value = HeaderValue::from_bytes(value).unwrap();
            model(
                &HeaderMap::from_iter([(MODEL_HEADER.parse().unwrap(), value)]),
                &config,
            )
        };
        assert_eq!(model(&HeaderMap::new(), &config).unwrap(), "usual");
        assert_eq!(
            (named(b"").unwrap(), named(b"org/m").unwrap()),
            ("usual".into(), "org/m".into())
        );
        let refused = named("modèle".as_bytes()).unwrap_err().to_message();
        assert_eq!(
            (refused.field.as_str(), refused.message.as_str()),
            (MODEL_HEADER, "x-kvindex-model: must be printable ASCII")
        );
        let long = named(&[b'm'; MAX_NAME_BYTES + 1]).unwrap_err().to_message();
        assert_eq!(
            (long.code.as_str(), long.message.as_str()),
            (
                "invalid_argument",
                "x-kvindex-model: has 257 bytes, the limit is 256"
            )
        );
    }
}
