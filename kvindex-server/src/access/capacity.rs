//! The node's capacity for calls, and each account's share of it.
//!
//! The more of a resource an account holds, the more must be free before it can acquire more. So no
//! account can exhaust a resource, and light users are still served while heavy users are refused.
//!
//! An account may hold half of the memory that the others leave, but nine tenths of the open calls,
//! because a smaller share would block the clients behind a common proxy. The rule needs no
//! configuration for each tenant, and cancels no call for another. Its limit is that a few accounts
//! whose clients do not read their answers can together hold nearly all open calls, until their
//! time limit ends.

use foldhash::HashMap;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use strum::VariantArray;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::QueryTurn;
use crate::config::Config;

/// Maximum number of concurrent calls to engines' tokenizers, which bounds their memory and the
/// load on the engines. One tenant may use half of them: enough for 50 calls per second that take
/// 600 ms each on busy engines.
const MAX_TOKENIZE_CALLS: usize = 64;

/// Maximum number of calls that wait for a tokenizer. One account's running and waiting calls, 32
/// and 128, must leave some of a connection's 200 HTTP/2 streams to its queries.
const MAX_WAITING_TOKENIZE_CALLS: usize = 256;

/// Amount of work, expressed as bytes to hash, above which a call is *long* and moves off the async
/// runtime's threads. The threshold is high because the move wakes another thread, which can take
/// as long as the work itself.
pub(crate) const LONG_WORK: usize = 1 << 20;

/// A group of callers that receives one share of the node's capacity.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Account {
    /// All access tokens that are limited to this one tenant.
    Tenant(Arc<str>),
    /// A token with access to several tenants, or to all.
    Token(Arc<str>),
    /// One client address, on a node that has no access file, or for a health watch.
    Address(IpAddr),
    /// All clients without a token, on a node with an access file.
    Anonymous,
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tenant(name) => write!(f, "tenant {name:?}"),
            Self::Token(name) => write!(f, "token {name:?}"),
            Self::Address(address) => write!(f, "client {address}"),
            Self::Anonymous => f.write_str("the group of clients without a token"),
        }
    }
}

/// A limited resource of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::VariantArray)]
pub(crate) enum Resource {
    /// Calls whose answer is not completely sent, excluding streams.
    Calls,
    /// Open watch streams.
    Streams,
    /// Open watches of gRPC's health service.
    HealthWatches,
    /// Calls to engines' tokenizers.
    TokenizeCalls,
    /// Calls that wait to become one of the `TokenizeCalls`.
    WaitingTokenizeCalls,
    /// Bytes of request bodies.
    RequestBytes,
    /// Bytes of answers that are being computed, or that their clients have not read.
    AnswerBytes,
}

/// An amount of each resource, indexed by `Resource`.
type Amounts = [usize; Resource::VARIANTS.len()];

fn per_resource(amount: impl Fn(Resource) -> usize) -> Amounts {
    std::array::from_fn(|at| amount(Resource::VARIANTS[at]))
}

impl Resource {
    /// Returns how many units an account may hold for each unit that remains free. At 1, a lone
    /// account can use half of the limit. At 9 it can use nine tenths, so that one proxy can
    /// forward the calls of all clients.
    fn held_per_free(self) -> usize {
        match self {
            Self::Calls | Self::Streams => 9,
            Self::HealthWatches
            | Self::TokenizeCalls
            | Self::WaitingTokenizeCalls
            | Self::RequestBytes
            | Self::AnswerBytes => 1,
        }
    }

    /// Returns whether an account may hold `amount` while `left` remains free. The result is the
    /// same as if it acquired one unit at a time.
    fn is_fair(self, amount: usize, left: usize) -> bool {
        amount <= (left + 1).saturating_mul(self.held_per_free())
    }

    /// Returns two parts of the error message for an exhausted share: the unit, with any setting
    /// that controls the limit, and the remedy.
    fn texts(self) -> (&'static str, &'static str) {
        match self {
            Self::Calls => ("open calls", "retry later"),
            Self::Streams => ("open streams", "close a stream first"),
            Self::HealthWatches => (
                "health watches (set by limits.max_connections)",
                "close a watch first, or call Check",
            ),
            Self::TokenizeCalls => (
                "concurrent tokenize calls",
                "retry later, or send token ids",
            ),
            Self::WaitingTokenizeCalls => {
                ("waiting tokenize calls", "retry later, or send token ids")
            }
            Self::RequestBytes => (
                "bytes of request bodies (set by limits.max_body)",
                "send smaller requests or fewer at a time, or raise the limit",
            ),
            Self::AnswerBytes => (
                "bytes of unread answers (set by limits.max_body)",
                "use top_k or shorter batches, read answers sooner, or raise the limit",
            ),
        }
    }
}

/// An account needs more of a resource than its share.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{account} holds {held} and needs {needed} more, which exceeds its share of the node's {limit} {}; {}",
    .resource.texts().0, .resource.texts().1
)]
pub(crate) struct ShareExceeded {
    account: Account,
    resource: Resource,
    held: usize,
    needed: usize,
    limit: usize,
    /// Whether the call would exceed the share on an idle node too.
    pub(crate) is_permanent: bool,
}

/// A node's resource limits, and each account's usage.
#[derive(Debug)]
pub(crate) struct Capacity {
    limits: Amounts,
    /// Number of threads that an account's long calls may occupy besides those of the runtime.
    threads: usize,
    in_flight: Gauge,
    usage: Mutex<CapacityUsage>,
    tokenize_call_ended: Notify,
}

#[derive(Debug, Default)]
struct CapacityUsage {
    total: Amounts,
    /// Usage by account. Accounts that hold nothing have no entry.
    accounts: HashMap<Account, AccountUsage>,
}

#[derive(Debug, Default)]
struct AccountUsage {
    held: Amounts,
    /// Permits for the threads of long calls. Created when they are first needed.
    threads: Option<Arc<Semaphore>>,
    /// Orders the calls that wait for a tokenizer: the first one holds the lock.
    tokenize_queue: Option<Arc<tokio::sync::Mutex<()>>>,
}

impl Capacity {
    /// Creates the capacity that `config` allows. The gauge `in_flight` tracks the number of open
    /// calls.
    pub(crate) fn new(config: &Config, in_flight: Gauge) -> Arc<Self> {
        let limits = per_resource(|resource| match resource {
            Resource::Calls => config.access.open_calls,
            Resource::Streams => config.limits.streams,
            Resource::HealthWatches => config.net.max_connections,
            Resource::TokenizeCalls => MAX_TOKENIZE_CALLS,
            Resource::WaitingTokenizeCalls => MAX_WAITING_TOKENIZE_CALLS,
            Resource::RequestBytes | Resource::AnswerBytes => config.access.held_bytes,
        });
        Arc::new(Self {
            limits,
            threads: config.access.running_queries,
            in_flight,
            usage: Mutex::default(),
            tokenize_call_ended: Notify::new(),
        })
    }

    fn take(
        &self,
        call: &CallBudget,
        resource: Resource,
        needed: usize,
    ) -> Result<(), ShareExceeded> {
        let at = resource as usize;
        let account = &call.account;
        let mut usage = self.usage.lock();
        let limit = self.limits[at];
        let fits = |held: usize, total: usize| {
            limit
                .checked_sub(total.saturating_add(needed))
                .is_some_and(|left| resource.is_fair(held + needed, left))
        };
        let held = usage
            .accounts
            .get(account)
            .map_or(0, |account| account.held[at]);
        if !fits(held, usage.total[at]) {
            let is_permanent = !fits(call.held(resource), call.held(resource));
            return Err(ShareExceeded {
                account: account.clone(),
                resource,
                held,
                needed,
                limit,
                is_permanent,
            });
        }
        usage.total[at] += needed;
        usage.accounts.entry(account.clone()).or_default().held[at] += needed;
        self.publish(&usage);
        Ok(())
    }

    fn release(&self, account: &Account, amounts: Amounts) {
        let usage = &mut *self.usage.lock();
        let Some(AccountUsage { held, .. }) = usage.accounts.get_mut(account) else {
            return;
        };
        for (at, amount) in amounts.into_iter().enumerate() {
            held[at] -= amount;
            usage.total[at] -= amount;
        }
        if *held == Amounts::default() {
            usage.accounts.remove(account);
        }
        self.publish(usage);
        if amounts[Resource::TokenizeCalls as usize] > 0 {
            self.tokenize_call_ended.notify_waiters();
        }
    }

    /// Returns the tokenizer queue of an account, which must hold a resource.
    fn tokenize_queue(&self, account: &Account) -> Arc<tokio::sync::Mutex<()>> {
        let mut usage = self.usage.lock();
        let account = usage.accounts.entry(account.clone()).or_default();
        Arc::clone(account.tokenize_queue.get_or_insert_default())
    }

    fn publish(&self, usage: &CapacityUsage) {
        self.in_flight
            .set(usage.total[Resource::Calls as usize] as i64);
    }
}

/// The part of the capacity that one call holds. Released when dropped.
#[derive(Debug)]
pub(crate) struct CallBudget {
    capacity: Arc<Capacity>,
    account: Account,
    held: [AtomicUsize; Resource::VARIANTS.len()],
    is_long: AtomicBool,
    /// Whether the call has yielded since it became long, and so runs off the runtime's threads.
    has_moved: AtomicBool,
    is_cancelled: AtomicBool,
    /// The query's turn, between the steps that need it.
    turn: Mutex<Option<QueryTurn>>,
}

impl CallBudget {
    /// Creates the budget of a call that holds nothing yet.
    pub(crate) fn new(capacity: &Arc<Capacity>, account: Account) -> Self {
        let (held, is_long, has_moved, is_cancelled, turn) = Default::default();
        Self {
            capacity: Arc::clone(capacity),
            account,
            held,
            is_long,
            has_moved,
            is_cancelled,
            turn,
        }
    }

    /// Returns the account that is charged for the call.
    pub(crate) fn account(&self) -> &Account {
        &self.account
    }

    /// Keeps a query's turn for its next step.
    pub(crate) fn keep_turn(&self, turn: QueryTurn) {
        *self.turn.lock() = Some(turn);
    }

    /// Returns the kept turn, if there is one.
    pub(crate) fn take_turn(&self) -> Option<QueryTurn> {
        self.turn.lock().take()
    }

    /// Ends the kept turn, because the call waits for something else than a core, or has its answer.
    pub(crate) fn end_turn(&self) {
        drop(self.take_turn());
    }

    /// Returns how much of a resource the call holds.
    pub(crate) fn held(&self, resource: Resource) -> usize {
        self.held[resource as usize].load(Ordering::Relaxed)
    }

    /// Acquires `amount` more of a resource.
    ///
    /// # Errors
    /// Returns an error, and acquires nothing, if the account would exceed its share.
    pub(crate) fn take(&self, resource: Resource, amount: usize) -> Result<(), ShareExceeded> {
        if amount > 0 {
            self.capacity.take(self, resource, amount)?;
            self.held[resource as usize].fetch_add(amount, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Waits behind the account's earlier calls until its share allows another call to a
    /// tokenizer. That call counts until the returned budget is dropped.
    ///
    /// # Errors
    /// Returns an error if too many calls wait, or if the share is still used up at `until`.
    pub(crate) async fn tokenize_permit(&self, until: Instant) -> Result<Self, ShareExceeded> {
        self.end_turn();
        let permit = Self::new(&self.capacity, self.account.clone());
        permit.take(Resource::WaitingTokenizeCalls, 1)?;
        let queue = self.capacity.tokenize_queue(&self.account);
        let acquire = async {
            let _first_in_queue = queue.lock().await;
            loop {
                let call_ended = self.capacity.tokenize_call_ended.notified();
                if permit.take(Resource::TokenizeCalls, 1).is_ok() {
                    return;
                }
                call_ended.await;
            }
        };
        if timeout_at(until, acquire).await.is_err() {
            permit.take(Resource::TokenizeCalls, 1)?;
        }
        permit.release(Resource::WaitingTokenizeCalls, 1);
        Ok(permit)
    }

    /// Releases an amount that the call acquired.
    pub(crate) fn release(&self, resource: Resource, amount: usize) {
        drop(self.split_off(resource, amount));
    }

    /// Moves an amount that the call holds into a separate budget.
    pub(crate) fn split_off(&self, resource: Resource, amount: usize) -> Self {
        let part = Self::new(&self.capacity, self.account.clone());
        self.held[resource as usize].fetch_sub(amount, Ordering::Relaxed);
        part.held[resource as usize].store(amount, Ordering::Relaxed);
        part
    }

    /// Returns whether the caller gave up while it sent the body.
    pub(crate) fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
    }

    /// Records that the caller gave up while it sent the body.
    pub(crate) fn mark_cancelled(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    /// Returns whether the call must not run on the runtime's threads.
    pub(crate) fn is_long(&self) -> bool {
        self.is_long.load(Ordering::Relaxed)
    }

    /// Marks the call as long, so that it runs off the runtime's threads from its next poll on.
    pub(crate) fn mark_long(&self) {
        self.is_long.store(true, Ordering::Relaxed);
    }

    /// Marks the call as long and yields, so that it continues off the runtime's threads.
    pub(crate) async fn continue_long(&self) {
        self.mark_long();
        if !self.has_moved.swap(true, Ordering::Relaxed) {
            tokio::task::yield_now().await;
        }
    }

    /// Moves the call off the runtime's threads if `work` exceeds [`LONG_WORK`].
    pub(crate) async fn expect_work(&self, work: usize) {
        if work > LONG_WORK {
            self.continue_long().await;
        }
    }

    /// Returns the semaphore that limits the threads of the account's long calls. Its calls share
    /// one semaphore as long as any of them holds a resource.
    pub(crate) fn threads(&self) -> Arc<Semaphore> {
        let new = || Arc::new(Semaphore::new(self.capacity.threads));
        match self.capacity.usage.lock().accounts.get_mut(&self.account) {
            Some(account) => account.threads.get_or_insert_with(new).clone(),
            None => new(),
        }
    }
}

impl Drop for CallBudget {
    fn drop(&mut self) {
        let amounts = per_resource(|resource| self.held(resource));
        if amounts != Amounts::default() {
            self.capacity.release(&self.account, amounts);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::join_all;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use std::time::Duration;

    const LIMIT: usize = 1000;

    fn capacity() -> Arc<Capacity> {
        let mut config = Config::defaults();
        config.access.held_bytes = LIMIT;
        Capacity::new(&config, Gauge::default())
    }

    fn budget(capacity: &Arc<Capacity>, tenant: u8) -> CallBudget {
        CallBudget::new(capacity, Account::Tenant(tenant.to_string().into()))
    }

    #[test]
    fn account_without_competition_gets_half_of_the_bytes() {
        let call = budget(&capacity(), 0);
        assert!(call.take(Resource::AnswerBytes, usize::MAX).is_err());
        call.take(Resource::AnswerBytes, LIMIT / 2).unwrap();
        let refused = call.take(Resource::AnswerBytes, 1).unwrap_err().to_string();
        assert!(
            refused.starts_with("tenant \"0\" holds 500 and needs 1 more"),
            "{refused}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn tokenize_calls_wait_in_order_within_bounds_and_delay_no_other_account() {
        let capacity = capacity();
        let began = Instant::now();
        // Each call takes a second. Its result is whether it ran, and when its wait ended.
        let call = async |tenant| {
            let until = began + Duration::from_millis(3500);
            let permit = budget(&capacity, tenant).tokenize_permit(until).await;
            let waited_ms = began.elapsed().as_millis();
            tokio::time::sleep(Duration::from_secs(1)).await;
            (permit.is_ok(), waited_ms)
        };
        let flood = tokio::task::unconstrained(join_all((0..200).map(|_| call(0))));
        let late_call = async {
            tokio::time::sleep(Duration::from_millis(3200)).await;
            call(1).await
        };
        let (flood, other) = tokio::join!(flood, late_call);

        let mut expected: Vec<_> = (0..128).map(|number| (true, number / 32 * 1000)).collect();
        expected.extend([(false, 3500); 32]);
        expected.extend([(false, 0); 40]);
        assert_eq!(flood, expected);
        assert_eq!(other, (true, 3200));
        assert!(capacity.usage.lock().accounts.is_empty());
    }

    proptest! {
        #![proptest_config(kvindex_testkit::cases(256, 10_000))]
        #[test]
        fn three_accounts_leave_bytes_for_a_fourth_and_return_all(
            steps in vec((0_u8..3, 0..LIMIT, any::<bool>()), 0..200),
        ) {
            let capacity = capacity();
            let mut calls = Vec::new();
            for (tenant, amount, ends_a_call) in steps {
                let call = budget(&capacity, tenant);
                if call.take(Resource::RequestBytes, amount).is_ok() {
                    calls.push(call.split_off(Resource::RequestBytes, amount / 2));
                    calls.push(call);
                }
                if ends_a_call && !calls.is_empty() {
                    calls.swap_remove(amount % calls.len());
                }
                prop_assert!(budget(&capacity, 3).take(Resource::RequestBytes, LIMIT / 16 - 1).is_ok());
            }
            drop(calls);
            let usage = capacity.usage.lock();
            prop_assert!(usage.total == Amounts::default() && usage.accounts.is_empty());
        }
    }
}
