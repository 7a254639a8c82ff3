//! The `Schedule` calls that wait at this node for a decision. All calls for one model share one call to its scheduler.
//!
//! A call for each would use up the streams to the scheduling node, which the log needs too.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvindex_scheduler::RequestId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep_until};

use super::{ModelKey, POLL_INTERVAL, SchedulerCall, SchedulerReply, Schedulers, WaitWatch};

/// A model's node that has not answered for this long counts as gone. That is enough for two elections.
const MAX_SILENCE: Duration = Duration::from_secs(2);
/// Number of waiting calls that talk to schedulers at the same time. After a fail-over, all of them want to.
const CONCURRENT_TURNS: usize = 32;

/// Why a waiting call is woken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitNews {
    /// The request is probably no longer in the queue.
    Ended,
    SchedulerIsGone,
}

#[derive(Debug)]
pub(crate) struct WaitingCalls {
    /// A call takes one to ask for its decision, or to submit its request again.
    pub(crate) turns: Semaphore,
    table: Mutex<CallTable>,
    has_new_models: Notify,
}

#[derive(Debug, Default)]
struct CallTable {
    /// A model stays until its watcher finds it without requests.
    models: BTreeMap<ModelKey, BTreeMap<RequestId, RequestCalls>>,
    /// The models whose watcher has not started.
    new_models: Vec<ModelKey>,
}

#[derive(Debug)]
struct RequestCalls {
    /// Above 1 if the caller has repeated its call.
    count: usize,
    news: watch::Sender<WaitNews>,
}

/// Keeps a request in the queue until it is dropped.
#[derive(Debug)]
pub(crate) struct WatchedRequest<'a> {
    calls: &'a WaitingCalls,
    key: &'a ModelKey,
    id: RequestId,
    news: watch::Receiver<WaitNews>,
}

impl WaitingCalls {
    pub(super) fn new() -> Self {
        Self {
            turns: Semaphore::new(CONCURRENT_TURNS),
            table: Mutex::default(),
            has_new_models: Notify::new(),
        }
    }

    pub(crate) fn watch<'a>(&'a self, key: &'a ModelKey, id: RequestId) -> WatchedRequest<'a> {
        let mut table = self.table.lock();
        if !table.models.contains_key(key) {
            table.new_models.push(key.clone());
            self.has_new_models.notify_one();
        }
        let requests = table.models.entry(key.clone()).or_default();
        let request = requests.entry(id).or_insert_with(|| RequestCalls {
            count: 0,
            news: watch::Sender::new(WaitNews::Ended),
        });
        request.count += 1;
        WatchedRequest {
            calls: self,
            key,
            id,
            news: request.news.subscribe(),
        }
    }

    fn requests(&self, key: &ModelKey) -> Vec<RequestId> {
        let table = self.table.lock();
        let requests = table.models.get(key).into_iter().flat_map(BTreeMap::keys);
        requests.copied().collect()
    }

    fn wake(&self, key: &ModelKey, ids: &[RequestId], news: WaitNews) {
        let table = self.table.lock();
        let Some(requests) = table.models.get(key) else {
            return;
        };
        for request in ids.iter().filter_map(|id| requests.get(id)) {
            request.news.send_replace(news);
        }
    }

    /// Forgets a model if no call waits for it. Returns true if it did.
    fn close_if_empty(&self, key: &ModelKey) -> bool {
        let mut table = self.table.lock();
        let is_empty = table.models.get(key).is_none_or(BTreeMap::is_empty);
        if is_empty {
            table.models.remove(key);
        }
        is_empty
    }
}

impl WatchedRequest<'_> {
    pub(crate) async fn next_news(&mut self) -> WaitNews {
        // The sender lives as long as this value.
        let _ = self.news.changed().await;
        *self.news.borrow_and_update()
    }
}

impl Drop for WatchedRequest<'_> {
    fn drop(&mut self) {
        let mut table = self.calls.table.lock();
        if let Some(requests) = table.models.get_mut(self.key)
            && let Some(request) = requests.get_mut(&self.id)
        {
            request.count -= 1;
            if request.count == 0 {
                requests.remove(&self.id);
            }
        }
    }
}

/// Watches all models that have waiting calls. Never returns.
pub(super) async fn run(schedulers: Arc<Schedulers>) {
    let calls = &schedulers.waiting_calls;
    let mut watchers = FuturesUnordered::new();
    loop {
        let new_models = std::mem::take(&mut calls.table.lock().new_models);
        for key in new_models {
            watchers.push(watch_model(&schedulers, key));
        }
        tokio::select! {
            () = calls.has_new_models.notified() => {}
            Some(()) = watchers.next() => {}
        }
    }
}

/// Returns when no call waits for the model. Names the requests once in each [`POLL_INTERVAL`], however many end.
async fn watch_model(schedulers: &Schedulers, key: ModelKey) {
    let calls = &schedulers.waiting_calls;
    let mut after = 0;
    let mut silence = Duration::ZERO;
    let mut name_at = Instant::now();
    while !calls.close_if_empty(&key) {
        let began = Instant::now();
        let mut waiting = Vec::new();
        if began >= name_at {
            name_at = began + POLL_INTERVAL;
            waiting = calls.requests(&key);
        }
        let call = SchedulerCall::Watch(WaitWatch { after, waiting });
        let (reply, _) = schedulers.call(&key, call, None).await;
        if let SchedulerReply::Ended(ended) = reply {
            after = ended.count;
            silence = Duration::ZERO;
            calls.wake(&key, &ended.requests, WaitNews::Ended);
            continue;
        }
        sleep_until(began + POLL_INTERVAL).await;
        // Bounded, so that a pause of this node is not blamed on the other.
        silence += began.elapsed().min(2 * POLL_INTERVAL);
        if silence >= MAX_SILENCE || reply == SchedulerReply::Lost {
            silence = Duration::ZERO;
            calls.wake(&key, &calls.requests(&key), WaitNews::SchedulerIsGone);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn calls_share_one_watcher_and_a_request_stays_until_its_last_call_ends() {
        let key = ModelKey {
            tenant: "default".into(),
            model: "m".into(),
        };
        let calls = WaitingCalls::new();
        let [first, mut repeated, mut other] = [1, 1, 2].map(|id| calls.watch(&key, RequestId(id)));
        assert_eq!(calls.table.lock().new_models.len(), 1);

        drop(first);
        assert_eq!(calls.requests(&key), [RequestId(1), RequestId(2)]);
        calls.wake(&key, &[RequestId(1), RequestId(3)], WaitNews::Ended);
        assert_eq!(repeated.next_news().now_or_never(), Some(WaitNews::Ended));
        assert_eq!(other.next_news().now_or_never(), None);

        drop(repeated);
        assert!(!calls.close_if_empty(&key));
        drop(other);
        assert!(calls.close_if_empty(&key));
    }
}
