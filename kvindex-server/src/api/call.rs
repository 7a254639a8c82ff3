//! Call metadata for the access-control middleware, the metrics and the limits.

use super::message_limits::{LEAF, MessageShape};
use crate::access::{Exposure, Right};

/// The category of a call, which determines the access right that it needs and how it is charged to
/// the caller's rate limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// A health check. It needs no token, and is answered under any load.
    Probe,
    /// A file of the status page. It needs no token, because it contains no node data.
    Page,
    /// A description of the API, or an unknown route. It needs a token, but no right.
    Description,
    Metrics,
    /// A query with a prompt, which may be refused when the node is overloaded.
    Query,
    /// A query without a prompt, such as the list of workers. It needs no turn, so that an operator
    /// can look at an overloaded node. Its work grows with the size of the node, so it runs off the
    /// runtime's threads.
    Listing,
    /// A listing that contains block hashes.
    HashListing,
    /// Several queries in one call. They are charged to the rate limit once the body is decoded and
    /// their number is known.
    Batch,
    /// A long-lived stream of changes.
    Watch,
    /// Feedback from a router. It needs the right `schedule`, or only `read` if the router chooses
    /// engines itself.
    Report,
    /// A query that also reserves engines.
    Schedule,
    /// A poll for the scheduler's decisions on waiting requests. It is not charged as a query,
    /// because those requests were charged with their `Schedule` calls.
    Poll,
    Publish,
    /// Changes workers or the cluster.
    Change,
    /// Reads the state of the cluster.
    Inspect,
}

impl CallKind {
    /// Returns the rights that permit this call. The caller needs any one of them, on at least one
    /// tenant; an empty list means that no right is needed. Checked before the body is read.
    pub(super) fn rights(self) -> &'static [Right] {
        match self {
            Self::Probe | Self::Page | Self::Description => &[],
            Self::Metrics => &[Right::Metrics],
            Self::Query | Self::Listing | Self::HashListing | Self::Batch | Self::Watch => {
                &[Right::Read]
            }
            Self::Schedule | Self::Poll => &[Right::Schedule],
            Self::Report => &[Right::Schedule, Right::Read],
            Self::Publish => &[Right::Publish],
            Self::Change | Self::Inspect => &[Right::Admin],
        }
    }

    pub(super) fn is_query(self) -> bool {
        self.needs_turn() || matches!(self, Self::Listing | Self::HashListing)
    }

    /// Returns true if the call carries a prompt, and so passes the node's concurrency limit.
    pub(super) fn needs_turn(self) -> bool {
        matches!(self, Self::Query | Self::Batch | Self::Schedule)
    }

    /// Returns true if the call's result depends on the index or on the list of workers.
    pub(super) fn reads_index(self) -> bool {
        self.is_query() || matches!(self, Self::Watch | Self::Poll | Self::Report)
    }

    /// Returns what the call gives away, which decides whether another machine or user may make it
    /// without a token.
    pub(super) fn exposure(self) -> Exposure {
        match self {
            Self::Probe | Self::Metrics => Exposure::Health,
            Self::Page
            | Self::Description
            | Self::Query
            | Self::Listing
            | Self::Batch
            | Self::Report
            | Self::Schedule
            | Self::Poll
            | Self::Inspect => Exposure::Queries,
            Self::HashListing | Self::Watch => Exposure::BlockHashes,
            Self::Publish | Self::Change => Exposure::Changes,
        }
    }
}

/// A call of the native API or of a dialect (a compatible implementation of another project's API).
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallSpec {
    /// Name in metrics and traces.
    pub(crate) name: &'static str,
    pub(super) kind: CallKind,
    /// Whether the request carries prompts or events, and so may be as large as `limits.max_body`.
    pub(super) is_large: bool,
    pub(super) shape: &'static MessageShape,
}

impl CallSpec {
    /// Creates the spec of a call whose request is small and has no repeated fields.
    pub(crate) const fn new(name: &'static str, kind: CallKind) -> Self {
        Self {
            name,
            kind,
            is_large: false,
            shape: &LEAF,
        }
    }
}

/// A dialect's call with its route.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DialectCall {
    /// The HTTP method, or [`GRPC`].
    pub(super) method: &'static str,
    pub(super) path: &'static str,
    pub(super) spec: CallSpec,
}

impl DialectCall {
    pub(crate) const fn new(method: &'static str, path: &'static str, spec: CallSpec) -> Self {
        Self { method, path, spec }
    }
}

/// Placeholder for the HTTP method of a gRPC call.
pub(crate) const GRPC: &str = "gRPC";

/// The call that a request asks for. The set of names is fixed, so that arbitrary paths do not
/// create new metrics.
#[derive(Debug, Clone, Copy)]
pub(super) struct Method {
    pub(super) spec: CallSpec,
    /// Whether the answer must be in gRPC format.
    pub(super) is_grpc: bool,
    pub(super) is_dialect: bool,
}

impl Method {
    /// Returns true for a query that the command line never sends. It sends `Match` by gRPC.
    pub(super) fn is_only_for_routers(self) -> bool {
        match self.spec.kind {
            CallKind::Batch | CallKind::Schedule => true,
            CallKind::Query => self.is_dialect || (self.spec.name == "match" && !self.is_grpc),
            _ => false,
        }
    }
}
