//! Picker and router with engines that a test controls, and with hostile clients. Each test runs
//! against both.

mod access_log;
mod admission;
mod broken_streams;
mod candidates;
mod endings;
mod engine_certificates;
mod engine_states;
mod ext_proc;
mod fitting_engines;
mod floods;
mod hidden_responses;
mod images;
mod index_loss;
mod long_prompts;
mod losses;
mod model_list;
mod overload;
mod pairs;
mod privacy;
mod pulls;
mod queueing;
mod retries;
mod rig;
mod router_lifetime;
mod sessions;
mod short_prompts;
mod skipped_cache;
mod traffic;
mod transfer_options;
mod unlisted_names;
mod worker;
mod wrong_ids;
