//! Reads the address of an engine as users write it.

use kvindex_core::command::GapPolicy;
use kvindex_engines::EngineAddress;
use kvindex_engines::workers::RawWorker;

/// Parses `HOST:PORT`, or the base URL that a client of the engine has, such as `http://10.0.0.7:8000/v1`.
pub(crate) fn parse(text: &str) -> Result<EngineAddress, String> {
    let url = text.trim_end_matches('/');
    let address = EngineAddress::parse(url.strip_suffix("/v1").unwrap_or(url))?;
    let worker = RawWorker {
        address: Some(for_worker(&address)),
        ..RawWorker::default()
    };
    worker
        .check(GapPolicy::Purge)
        .map_err(|error| error.message)?;
    Ok(address)
}

/// Returns the address as a worker's definition has it: with a scheme only if that is `https`.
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
