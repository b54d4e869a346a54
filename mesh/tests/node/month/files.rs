//! Reads one file of each machine all the time, and remembers what it has contained.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const PAUSE: Duration = Duration::from_millis(25);

/// The contents of the file in each machine's folder, the oldest first. A missing file is empty.
pub type Histories = BTreeMap<PathBuf, Vec<String>>;

pub struct FileWatcher {
    path: &'static str,
    histories: Arc<Mutex<Histories>>,
}

fn read(folder: &Path, path: &str) -> String {
    std::fs::read_to_string(folder.join(format!("root{path}"))).unwrap_or_default()
}

fn read_all(histories: &mut Histories, path: &str) {
    for (folder, history) in histories {
        let content = read(folder, path);
        if history.last() != Some(&content) {
            history.push(content);
        }
    }
}

impl FileWatcher {
    pub fn start(path: &'static str) -> Self {
        let histories = Arc::<Mutex<Histories>>::default();
        let watched = Arc::downgrade(&histories);
        std::thread::spawn(move || {
            while let Some(histories) = watched.upgrade() {
                read_all(&mut histories.lock().unwrap(), path);
                std::thread::sleep(PAUSE);
            }
        });
        Self { path, histories }
    }

    pub fn watch(&self, folder: &Path) {
        self.histories
            .lock()
            .unwrap()
            .entry(folder.to_owned())
            .or_insert_with(|| vec![read(folder, self.path)]);
    }

    /// Each history ends with the present content.
    pub fn histories(&self) -> Histories {
        let mut histories = self.histories.lock().unwrap();
        read_all(&mut histories, self.path);
        histories.clone()
    }

    /// Returns the histories, and begins new ones with the present contents.
    pub fn take(&self) -> Histories {
        let mut histories = self.histories.lock().unwrap();
        read_all(&mut histories, self.path);

        let taken = histories.clone();
        for history in histories.values_mut() {
            history.drain(..history.len() - 1);
        }
        taken
    }
}
