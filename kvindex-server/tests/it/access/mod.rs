//! Authorization over both transports: tokens, tenants, rate limits and quotas.

mod claims;
mod ended_calls;
mod engines;
mod limits;
mod origins;
mod overload;
mod reload;
mod rig;
mod shares;
mod slow;
mod streams;
mod tenants;
mod tokens;
mod waiting;
