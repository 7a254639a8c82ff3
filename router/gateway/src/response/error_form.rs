//! Formats an error as the event that each API's clients expect within a stream.

use kvindex_engines::Api;
use serde_json::{Value, json};

/// The form in which a client expects an error within a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorForm {
    /// The format of chat and completions, which the engines' other streams also use.
    Chat,
    Responses,
    Messages,
}

impl ErrorForm {
    pub(crate) fn from_path(path: &str) -> Self {
        // Match by prefix, because a stored response can be streamed too.
        if path.starts_with(Api::Responses.path()) {
            Self::Responses
        } else if path.starts_with(Api::Messages.path()) {
            Self::Messages
        } else {
            Self::Chat
        }
    }

    /// Formats `error`, an object with a `message`, as an event. `earlier_events` is the number of
    /// events already in the stream.
    pub(crate) fn event(self, error: &Value, earlier_events: u64) -> String {
        let message = &error["message"];
        let kind = error["type"].as_str().unwrap_or("server_error");
        match self {
            Self::Chat => format!("data: {}\n\n", json!({"error": error})),
            Self::Responses => {
                // The Responses API does not define the `error` field. Add it anyway, because
                // OpenAI's client raises an exception only if it is present.
                let data = json!({
                    "type": "error",
                    "code": kind,
                    "message": message,
                    "param": null,
                    "sequence_number": earlier_events,
                    "error": error,
                });
                format!("event: error\ndata: {data}\n\n")
            }
            Self::Messages => {
                let kind = match kind {
                    "server_error" => "api_error",
                    other => other,
                };
                let data = json!({"type": "error", "error": {"type": kind, "message": message}});
                format!("event: error\ndata: {data}\n\n")
            }
        }
    }
}
