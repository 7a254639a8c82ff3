//! The native calls, over gRPC and HTTP.

mod defaults;
mod drain;
mod engine;
mod hash_check;
mod hits;
mod hot;
mod inputs;
mod limits;
mod listeners;
mod page;
mod publish;
mod queries;
mod redefine;
mod register;
mod routes;
mod tokenize;
mod traffic;
mod watch;
