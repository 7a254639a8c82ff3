//! Clients that query every node continuously and record failures and gaps between answers.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use kvindex_client::v1;
use kvindex_client::v1::query_service_client::QueryServiceClient;
use kvindex_faults::cluster::Channel;
use tokio::task::JoinHandle;
use tonic::Code;

/// Timeout of a routing query.
const DEADLINE: Duration = Duration::from_secs(1);

/// Gaps between answers of one node, or of any node.
#[derive(Debug, Default)]
struct AnswerGaps {
    last: Option<Instant>,
    longest: Duration,
}

impl AnswerGaps {
    fn answered(&mut self, now: Instant) {
        if let Some(last) = self.last.replace(now) {
            self.longest = self.longest.max(now.saturating_duration_since(last));
        }
    }
}

#[derive(Debug, Default)]
struct SharedStats {
    /// Whether each node is expected to answer.
    up: Vec<AtomicBool>,
    /// Gaps between answers, per node.
    silences: Vec<Mutex<AnswerGaps>>,
    any: Mutex<AnswerGaps>,
    answered: AtomicU64,
    refused: AtomicU64,
    failed: AtomicU64,
    reasons: Mutex<Vec<String>>,
    stop: AtomicBool,
}

/// Running clients.
#[derive(Debug)]
pub(crate) struct Clients {
    board: Arc<SharedStats>,
    tasks: Vec<JoinHandle<()>>,
}

/// Results of the clients.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClientResults {
    pub(crate) answered: u64,
    /// Queries that a node rejected because it was overloaded.
    pub(crate) refused: u64,
    /// Queries that failed although the node was expected to answer.
    pub(crate) failed: u64,
    /// Reasons of the first failures.
    pub(crate) reasons: Vec<String>,
    /// Longest time without an answer from any node.
    pub(crate) any: Duration,
    /// Longest time without an answer from a single node that was expected to answer.
    pub(crate) worst: Duration,
}

impl ClientResults {
    /// Adds the results of another run.
    pub(crate) fn add(&mut self, other: Self) {
        self.answered += other.answered;
        self.refused += other.refused;
        self.failed += other.failed;
        self.reasons.extend(other.reasons);
        self.any = self.any.max(other.any);
        self.worst = self.worst.max(other.worst);
    }
}

fn locked<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Clients {
    /// Starts one client per node that sends `request` at the given interval.
    pub(crate) fn start(
        channels: Vec<Channel>,
        request: &v1::MatchRequest,
        every: Duration,
    ) -> Self {
        let board = Arc::new(SharedStats {
            up: channels.iter().map(|_| AtomicBool::new(true)).collect(),
            silences: channels.iter().map(|_| Mutex::default()).collect(),
            ..SharedStats::default()
        });
        let ask = |(number, channel)| {
            tokio::spawn(query_loop(
                Arc::clone(&board),
                number,
                QueryServiceClient::new(channel),
                request.clone(),
                every,
            ))
        };
        let tasks = channels.into_iter().enumerate().map(ask).collect();
        Self { board, tasks }
    }

    /// Expects a node to answer from now on.
    pub(crate) fn expect_up(&self, number: usize) {
        if let Some(flag) = self.board.up.get(number) {
            flag.store(true, Ordering::SeqCst);
        }
    }

    /// Expects no answers of a node from now on.
    pub(crate) fn expect_down(&self, number: usize) {
        if let Some(flag) = self.board.up.get(number) {
            flag.store(false, Ordering::SeqCst);
        }
    }

    /// Stops the clients and returns their results.
    pub(crate) async fn stop(self) -> ClientResults {
        self.board.stop.store(true, Ordering::SeqCst);
        for task in self.tasks {
            // A panicked client shows up as missing answers.
            let _ = task.await;
        }
        let board = &self.board;
        ClientResults {
            answered: board.answered.load(Ordering::SeqCst),
            refused: board.refused.load(Ordering::SeqCst),
            failed: board.failed.load(Ordering::SeqCst),
            reasons: locked(&board.reasons).clone(),
            any: locked(&board.any).longest,
            worst: board
                .silences
                .iter()
                .map(|silence| locked(silence).longest)
                .max()
                .unwrap_or_default(),
        }
    }
}

async fn query_loop(
    board: Arc<SharedStats>,
    number: usize,
    mut client: QueryServiceClient<Channel>,
    request: v1::MatchRequest,
    every: Duration,
) {
    let (Some(up), Some(silence)) = (board.up.get(number), board.silences.get(number)) else {
        return;
    };
    while !board.stop.load(Ordering::SeqCst) {
        if !up.load(Ordering::SeqCst) {
            locked(silence).last = None;
            tokio::time::sleep(every).await;
            continue;
        }
        let answer = tokio::time::timeout(DEADLINE, client.r#match(request.clone())).await;
        let failed = match answer {
            Ok(Ok(_)) => None,
            Ok(Err(status)) if status.code() == Code::ResourceExhausted => {
                board.refused.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(every).await;
                continue;
            }
            Ok(Err(status)) => Some(status.to_string()),
            Err(_) => Some("query timed out".to_owned()),
        };
        match failed {
            None => {
                let now = Instant::now();
                board.answered.fetch_add(1, Ordering::Relaxed);
                locked(silence).answered(now);
                locked(&board.any).answered(now);
            }
            Some(reason) if up.load(Ordering::SeqCst) => {
                board.failed.fetch_add(1, Ordering::Relaxed);
                let mut reasons = locked(&board.reasons);
                if reasons.len() < 3 {
                    reasons.push(format!("node {}: {reason}", number + 1));
                }
            }
            Some(_) => {}
        }
        tokio::time::sleep(every).await;
    }
}
