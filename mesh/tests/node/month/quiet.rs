//! Changes that have the settled mesh to themselves, so that each has exactly one right result.

use super::Month;
use super::commands::Command;
use super::deck::{Edit, Manner, Order, Reshape};
use super::disk::Disks;
use super::layout::{MOVING, Tenant};
use super::model::Field;
use super::tally::Check;

impl Month {
    /// Makes a change, and follows it until the mesh has settled again.
    pub(super) async fn change_alone(&mut self, order: Order) {
        self.say(&format!("alone: {order:?}"));
        let site = self.operator();
        let command = self.prepare(order, site);
        let old = self.model.file.clone();
        let before = self.disks();
        let shown = match &command.preview {
            Some(line) => Some(self.list(line).await),
            None => None,
        };

        self.follow(order, command, site).await;
        if order.is_bad {
            self.judge_rollback(&before);
        }
        self.settle().await;

        // `diff` also shows the modules without a policy, for which the rollout of `app` doesn't wait.
        if !order.is_bad
            && let Some(shown) = shown
        {
            self.judge_diff(&before, &shown);
        }

        if order == Order::good(Edit::Folder, Manner::Staged) {
            self.undo(&old, before).await;
        }
    }

    /// Runs the command, and waits for its rollout.
    pub(super) async fn follow(&mut self, order: Order, command: Command, site: &str) {
        let old = self.model.file.clone();
        let mut words = Field::ALL.map(|field| field.of(&old));
        for (field, word) in &command.words {
            words[*field as usize] = word;
        }
        let new = words.join(" ");

        let mut finished = self.run_once(command.clone()).await;
        if order.manner == Manner::Staged {
            self.look().await;
            let watch = Command::plain(format!("rollout status app --watch --site {site}"));
            finished = self.run_once(watch).await;
        }

        let files = self.machines.files();
        let evidence = format!("{}, with {files:?}", finished.summary());
        let (check, code, file) =
            if order.is_bad { (Check::BadFails, 1, &old) } else { (Check::Arrived, 0, &new) };
        self.tally.judge(check, finished.code() == Some(code) && files.iter().eq([file]), &evidence);

        if order.is_bad && order.edit == Edit::Folder {
            let again = self.launch(command).await;
            let is_refused = again.code() == Some(1) && again.says("apply --retry");
            self.tally.judge(Check::BadFails, is_refused, &again.summary());
        }
        if matches!(order.edit, Edit::Folder | Edit::FolderAndSecret) {
            self.judge_whole_revisions(&old, &new);
        }
    }

    /// Takes back a rollout of `app` that has ended.
    async fn undo(&mut self, old: &str, mut before: Disks) {
        // The other modules of that folder stay.
        for (name, disk) in self.disks() {
            let others = disk.iter().filter(|(_, file)| file.content == disk[MOVING].content);
            before.get_mut(&name).unwrap().extend(others.map(|(path, file)| (path.clone(), file.clone())));
        }

        let mut command = Command::plain(format!("rollout undo app --site {}", self.operator()));
        command.words = [Field::Template, Field::Title].map(|field| (field, field.of(old).to_owned())).into();
        self.carry_out(command).await;
        self.settle().await;

        self.judge_rollback(&before);
    }

    /// Adds, renames or removes a module that takes a file over.
    pub(super) async fn reshape(&mut self, reshape: Reshape) {
        self.say(&format!("alone: {reshape:?}"));
        self.layout.tenant = match reshape {
            Reshape::Add | Reshape::Rename => Tenant::Named(format!("tenant{}", self.number)),
            Reshape::Restore => Tenant::Absent,
        };

        let site = self.operator();
        let command = self.prepare(Order::good(Edit::Pruned, Manner::AtOnce), site);
        let before = self.disks();
        let shown = self.list(command.preview.as_ref().unwrap()).await;

        self.motd.take();
        self.carry_out(command).await;
        self.settle().await;

        self.judge_diff(&before, &shown);
        for (folder, history) in self.motd.take().iter().filter(|(_, history)| history.len() > 1) {
            let is_one_step = history.len() == 2;
            self.tally.judge(Check::NeverMissing, is_one_step, &format!("{}: {history:?}", folder.display()));
        }
    }
}
