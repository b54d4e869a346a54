//! The site's helper: a shell script that records its input and answers as set by the test.
use std::fs;
use std::path::{Path, PathBuf};

use quartermaster_test_support::files::replace_with_mode;
use serde_json::Value;

/// Uses `answers/IDENTITY`. If it is executable, it gets the path of the recorded input and prints the reply; otherwise it is the
/// reply.
const HELPER: &str = r#"#!/bin/sh
set -eu
here=$(dirname "$0")
input=$(mktemp "$here/received/input.XXXXXX")
cat > "$input"
identity=$(sed -n 's/^{"identity":"\([^"]*\)".*/\1/p' "$input")
mkdir -p "$here/received/$identity"
n=$(ls "$here/received/$identity" | wc -l)
mv "$input" "$here/received/$identity/$n"
answer="$here/answers/$identity"
if [ -x "$answer" ]; then
  exec "$answer" "$here/received/$identity/$n"
fi
exec cat "$answer"
"#;

/// The helper of one network.
pub struct Site {
    folder: PathBuf,
}

impl Site {
    /// Writes the helper to the network's directory, where `provisioner.yaml` expects it.
    pub fn open(folder: &Path) -> Self {
        fs::create_dir(folder.join("received")).expect("a folder for what the helper receives");
        fs::create_dir(folder.join("answers")).expect("a folder for answers");
        replace_with_mode(&folder.join("helper"), HELPER, 0o755);
        Self { folder: folder.to_owned() }
    }

    /// Sets the helper's answer for a server.
    pub fn answer(&self, server: &str, reply: &Value) {
        replace_with_mode(&self.folder.join("answers").join(server), &reply.to_string(), 0o644);
    }

    /// Sets a shell script that answers for a server; `$1` is the file with the helper's input.
    pub fn answer_by_script(&self, server: &str, script: &str) {
        replace_with_mode(
            &self.folder.join("answers").join(server),
            &format!("#!/bin/sh\nset -eu\n{script}"),
            0o755,
        );
    }

    /// The helper's inputs for a server, one per call.
    pub fn received(&self, server: &str) -> Vec<String> {
        (0..)
            .map_while(|n| {
                fs::read_to_string(self.folder.join("received").join(server).join(n.to_string())).ok()
            })
            .collect()
    }
}
