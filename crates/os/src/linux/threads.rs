//! Reads the page faults of threads from `/proc`.

use std::fs::{self, DirEntry, File};
use std::os::unix::fs::FileExt;

/// Returns the threads of this process with `name`, which has no spaces. The list is empty if
/// `/proc` cannot be read.
#[must_use]
pub fn threads_named(name: &str) -> Vec<ThreadMemory> {
    let has_name = |task: &DirEntry| {
        fs::read_to_string(task.path().join("comm")).is_ok_and(|comm| comm.trim_end() == name)
    };
    let tasks = fs::read_dir("/proc/self/task").into_iter().flatten();
    tasks
        .flatten()
        .filter(has_name)
        .filter_map(|task| File::open(task.path().join("stat")).ok())
        .map(|stat| ThreadMemory { stat, faults: 0 })
        .collect()
}

/// Counts the memory that a thread touches for the first time, by its page faults.
#[derive(Debug)]
pub struct ThreadMemory {
    stat: File,
    faults: u64,
}

impl ThreadMemory {
    /// Returns the bytes that the thread has touched since the last call.
    pub fn newly_touched(&mut self) -> u64 {
        let faults = self.minor_faults().unwrap_or(self.faults);
        faults.saturating_sub(std::mem::replace(&mut self.faults, faults))
            * rustix::param::page_size() as u64
    }

    /// Returns the tenth field of `stat`, see proc_pid_stat(5). The thread's name has no spaces.
    fn minor_faults(&self) -> Option<u64> {
        let mut text = [0; 256];
        let len = self.stat.read_at(&mut text, 0).ok()?;
        std::str::from_utf8(text.get(..len)?)
            .ok()?
            .split(' ')
            .nth(9)?
            .parse()
            .ok()
    }
}
