//! Requests with default options, so that the result of one call is the argument of the next.

use crate::v1::{
    ExplainRequest, MatchRequest, Prompt, ScheduleRequest, TokenizeRequest, TokenizeResponse,
};

macro_rules! from_prompt {
    ($($request:ty),*) => {$(
        impl From<Prompt> for $request {
            fn from(prompt: Prompt) -> Self {
                Self { prompt: Some(prompt), ..Self::default() }
            }
        }

        impl From<TokenizeResponse> for $request {
            fn from(tokenized: TokenizeResponse) -> Self {
                Self { prompt: tokenized.prompt, ..Self::default() }
            }
        }

        impl From<&TokenizeResponse> for $request {
            fn from(tokenized: &TokenizeResponse) -> Self {
                Self { prompt: tokenized.prompt.clone(), ..Self::default() }
            }
        }
    )*};
}
from_prompt!(MatchRequest, ExplainRequest, ScheduleRequest);

/// Takes the JSON body of a request for an engine, such as a chat.
impl From<String> for TokenizeRequest {
    fn from(request: String) -> Self {
        Self {
            request,
            ..Self::default()
        }
    }
}

/// Takes the JSON body of a request for an engine, such as a chat.
impl From<&str> for TokenizeRequest {
    fn from(request: &str) -> Self {
        request.to_owned().into()
    }
}

impl MatchRequest {
    /// Asks for the detailed form of every worker's match, and for no short form. That is costly in
    /// a large fleet.
    #[must_use]
    pub fn with_all_details(self) -> Self {
        Self {
            top_k: Some(0),
            lengths: Some(false),
            ..self
        }
    }
}
