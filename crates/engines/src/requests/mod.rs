//! Reads a client's request without calling an engine: its API, model and prompt. Start with
//! `body.rs`, which splits the JSON into fields, and `prompt.rs`, which finds the prompt in them.

pub(crate) mod anchors;
pub(crate) mod api;
pub(crate) mod blind_reason;
pub(crate) mod body;
pub(crate) mod client_name;
pub(crate) mod embedded_media;
pub mod fields;
pub mod json;
pub(crate) mod media;
#[cfg(test)]
mod media_test;
pub(crate) mod models;
pub(crate) mod needle;
pub(crate) mod outline;
pub(crate) mod parts;
pub(crate) mod prompt;
pub mod token_lists;
pub(crate) mod transfer_options;
pub(crate) mod truncation;
