//! Tests of the `kvindex` binary.

#![allow(clippy::unwrap_used)]

mod bad_input;
mod bench;
mod closed_node;
mod cluster;
mod demo_cases;
mod demo_cluster;
mod demo_replay;
mod demo_stay;
mod discover;
mod discover_memory;
mod doctor;
mod dump;
mod explain;
mod habits;
mod help;
mod hits;
mod long_bodies;
mod messages;
mod misses;
mod node;
mod odd_engines;
mod open_files;
mod prefixes;
mod private_data;
mod record;
mod reload;
mod request_log;
mod restore;
mod round_trip;
mod router;
mod router_with_node;
mod serve;
mod stored_data;
mod tls;
mod token;
mod traces;
mod typed_input;
mod unreadable_data;
