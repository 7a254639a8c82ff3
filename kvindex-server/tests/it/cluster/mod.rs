//! Clusters of real nodes: bootstrap, membership, failover and recovery.

mod bad_input;
mod bootstrap;
mod cap;
mod damage;
mod diverged;
mod engine_links;
mod engines;
mod lost_tail;
mod members;
mod recovery;
mod restart;
mod single_node;
mod tls;
