//! Parses engine addresses given on the command line.

use anyhow::anyhow;
use kvindex_core::command::GapPolicy;
use kvindex_engines::EngineAddress;
use kvindex_engines::workers::RawWorker;

/// Parses `HOST:PORT`, or an API base URL such as `http://10.0.0.7:8000/v1`.
pub(crate) fn parse(text: &str) -> anyhow::Result<EngineAddress> {
    let address = EngineAddress::parse_base_url(text)?;
    let worker = RawWorker {
        address: Some(for_worker(&address)),
        ..RawWorker::default()
    };
    worker
        .check(GapPolicy::Purge)
        .map_err(|error| anyhow!(error.message))?;
    Ok(address)
}

/// Formats the address for a worker definition: `HOST:PORT` for HTTP, and a URL with its scheme for
/// HTTPS.
pub(crate) fn for_worker(address: &EngineAddress) -> String {
    if address.is_https {
        address.to_string()
    } else {
        address.authority.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_urls_are_addresses_and_other_paths_are_not() {
        for (text, expected) in [
            ("gpu-1:8000", Some("gpu-1:8000")),
            ("http://gpu-1:8000/", Some("gpu-1:8000")),
            ("http://gpu-1:8000/v1", Some("gpu-1:8000")),
            ("https://[::1]:8000/v1/", Some("https://[::1]:8000")),
            ("http://gpu-1:8000/proxy/v1", None),
            (
                "https://llm.example.com/v1",
                Some("https://llm.example.com:443"),
            ),
            ("http://[::1]", Some("[::1]:80")),
            ("http://gpu-1:", None),
            ("http://gpu-1:99999", None),
            ("https://gpu-1/proxy", None),
            ("gpu-1", None),
            ("gpu-1:0", None),
            ("gpu-1:8000,gpu-2:8000", None),
            ("user@gpu-1:8000", None),
        ] {
            let parsed = parse(text).ok().map(|address| for_worker(&address));
            assert_eq!(parsed.as_deref(), expected, "{text}");
        }
    }
}
