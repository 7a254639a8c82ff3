//! The client against real nodes, and against nodes that are unreachable, silent or refuse calls.

#![allow(clippy::unwrap_used)]

mod budgets;
mod calls;
mod clustered;
mod engine_lists;
mod fail_open;
mod flush;
mod following;
mod link;
mod node;
mod schedule;
mod several;
mod tls;
mod waiting;
