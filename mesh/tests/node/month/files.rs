//! Reads the machines' files all the time, and remembers what they have contained.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::support::file_of;

const PAUSE: Duration = Duration::from_millis(25);

/// The contents of the file in each machine's folder, the oldest first. A missing file is empty.
pub type Histories = BTreeMap<PathBuf, Vec<String>>;

pub struct FileWatcher(Arc<Mutex<Histories>>);

fn read_all(histories: &mut Histories) {
    for (folder, history) in histories {
        let content = file_of(folder);
        if history.last() != Some(&content) {
            history.push(content);
        }
    }
}

impl FileWatcher {
    pub fn start() -> Self {
        let histories = Arc::<Mutex<Histories>>::default();
        let watched = Arc::downgrade(&histories);
        std::thread::spawn(move || {
            while let Some(histories) = watched.upgrade() {
                read_all(&mut histories.lock().unwrap());
                std::thread::sleep(PAUSE);
            }
        });
        Self(histories)
    }

    pub fn watch(&self, folder: &Path) {
        self.0.lock().unwrap().entry(folder.to_owned()).or_insert_with(|| vec![file_of(folder)]);
    }

    /// Each history ends with the present content.
    pub fn histories(&self) -> Histories {
        let mut histories = self.0.lock().unwrap();
        read_all(&mut histories);
        histories.clone()
    }

    /// Returns the histories, and begins new ones with the present contents.
    pub fn take(&self) -> Histories {
        let mut histories = self.0.lock().unwrap();
        read_all(&mut histories);

        let taken = histories.clone();
        for history in histories.values_mut() {
            history.drain(..history.len() - 1);
        }
        taken
    }
}
