//! `hactl cluster undo`: shows how a part of the cluster differs from a snapshot, asks, and takes it back. A master
//! makes the plan (`plan`), and this command makes the writes through the API (`apply`).

mod apply;
pub(super) mod deleted_volumes;
mod plan;
mod report;

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use control::recovery::undo::{self, Action, Step};
use master::shell_word;
use master::snapshot::{compact_time, display_time};
use rpc::pb;

use self::plan::{Plan, Source};
use crate::cli::output::{confirm, note, pluralize, print_all, print_warning};
use crate::cli::recovery_key::RecoveryKeyFlag;
use crate::cli::workload::client::ConfigFlags;
use crate::cli::workload::inspect::get::print_objects;

/// The number of snapshots from before an undo that are kept.
const KEPT_SNAPSHOTS: usize = 5;

/// Show what has changed since a snapshot, and take it back while the cluster runs
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Without a kind, it selects the namespace of --namespace with all its objects, or else everything.
It shows its plan and asks. A deleted local claim returns with its data.

Examples:
  # Bring a deleted namespace back
  sudo hactl cluster undo namespace shop

  # Take one object back to the last snapshot that is at least two hours old
  sudo hactl cluster undo secret db-password -n shop --to 2h

  # Only show what differs in the whole cluster
  sudo hactl cluster undo --to 2027-01-08T13:41:39Z --dry-run

  # Print an object as it was
  sudo hactl cluster undo deployment/web -n shop --to 1d -o yaml"
)]
pub struct UndoArgs {
    /// A kind, optionally with names: `secrets`, `secret db` or `secret/db`
    #[arg(value_name = "KIND[/NAME]")]
    objects: Vec<String>,
    /// A snapshot file or its s3:// URL, a time such as 2027-01-08T13:41:39Z, or an age such as 30m. A time selects the
    /// last automatic snapshot up to it [default: the newest that differs]
    #[arg(long, value_name = "WHEN")]
    to: Option<String>,
    /// Select the kind in all namespaces
    #[arg(short = 'A', long, conflicts_with = "namespace")]
    all_namespaces: bool,
    /// Also delete the selected objects that are newer than the snapshot
    #[arg(long)]
    delete_newer: bool,
    /// Only show what differs
    #[arg(long)]
    dry_run: bool,
    /// Only print the saved objects: `yaml` or `json`
    #[arg(short, long, value_parser = ["yaml", "json"], conflicts_with_all = ["yes", "delete_newer"])]
    output: Option<String>,
    /// With --output, also print the values of Secrets
    #[arg(long, requires = "output")]
    show_secrets: bool,
    /// Do not ask for confirmation; needs --to
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    key: RecoveryKeyFlag,
    #[command(flatten)]
    config: ConfigFlags,
}

impl UndoArgs {
    /// Prints the plan, and carries it out if the user agrees.
    pub async fn run(self) -> Result<()> {
        let client = self.config.client().await?;
        let source = Source::parse(self.to.as_deref(), jiff::Timestamp::now())?;
        let plan = plan::fetch(&self.config.access, self.request(&client)?, &source).await?;
        if let Some(format) = &self.output {
            return self.print_saved(format, plan);
        }

        print_all(report::describe(&plan).as_bytes())?;
        let writes = plan.steps.iter().filter(|step| !matches!(step.action, Action::Blocked | Action::Leave)).count();
        let again = self.command(&source.pinned(plan.saved_at), self.delete_newer);
        if self.dry_run {
            if writes > 0 {
                note(format!("Nothing was changed. To take this back, run:\n  {again}"));
            }
            return Ok(());
        }

        let mut refused = 0;
        if writes > 0 {
            // Without --to, a repeated command would go further back.
            if !self.yes || self.to.is_none() {
                let needs_yes = format!("nothing was changed. To do this without a question, run:\n  {again} --yes");
                ensure!(!self.yes, "--yes needs --to, so {needs_yes}");
                confirm("Continue?", &needs_yes)?;
            }
            self.save_current_state().await;
            let outcome = apply::run(&client, &plan.steps).await;
            let refusals = outcome.with_context(|| format!("the undo was interrupted; `{again}` completes it"))?;
            refused = refusals.len();
            print_all(report::outcome(writes, &refusals).as_bytes())?;
        }

        let left = refused + plan.steps.iter().filter(|step| step.action == Action::Blocked).count();
        ensure!(
            left == 0,
            "{} could not be taken back. Remove the cause, and run:\n  {again}",
            pluralize(left, "object")
        );
        Ok(())
    }

    fn request(&self, client: &kube::Client) -> Result<pb::UndoRequest> {
        let (kind, mut names) = kind_and_names(&self.objects)?;
        if names.is_empty() && ["ns", "namespace", "namespaces"].contains(&kind.to_lowercase().as_str()) {
            names.extend(self.config.namespace.clone());
        }
        let namespace = match &self.config.namespace {
            // An unset shell variable must not select everything.
            Some(namespace) if namespace.is_empty() => bail!("--namespace is empty"),
            Some(namespace) => namespace,
            None if kind.is_empty() || self.all_namespaces => "",
            None => client.default_namespace(),
        };
        Ok(pb::UndoRequest {
            kind,
            names,
            namespace: namespace.to_owned(),
            deletes_newer: self.delete_newer,
            lists_objects: self.output.is_some(),
            recovery_key: self.key.find()?.map(|key| key.secret()).unwrap_or_default(),
            ..Default::default()
        })
    }

    /// Returns the command for the same objects and cluster, with this value of `--to`.
    fn command(&self, to: &str, deletes_newer: bool) -> String {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let options = [
            ("-n", self.config.namespace.clone()),
            ("--to", Some(to.to_owned())),
            ("--recovery-key-file", path(&self.key.recovery_key_file)),
            ("--kubeconfig", path(&self.config.access.kubeconfig)),
            ("--data-dir", path(&self.config.access.given_data_dir)),
            ("--context", self.config.access.context.clone()),
        ];
        let mut words = vec!["hactl cluster undo".to_owned()];
        words.extend(self.objects.iter().map(|word| shell_word(word).to_string()));
        words.extend(self.all_namespaces.then(|| "-A".to_owned()));
        words.extend(options.into_iter().filter_map(|(flag, value)| Some(format!("{flag} {}", shell_word(&value?)))));
        words.extend(deletes_newer.then(|| "--delete-newer".to_owned()));
        words.join(" ")
    }

    fn print_saved(&self, format: &str, plan: Plan) -> Result<()> {
        let time = display_time(plan.saved_at);
        if let Some(step) = plan.steps.iter().find(|step| step.action == Action::Blocked) {
            bail!("{} {}", report::name(step), step.details.join("; "));
        }
        ensure!(!plan.steps.is_empty(), "the snapshot of {time} has no such object; choose another with --to");
        note(format!("From the snapshot of {time}:"));

        let mut objects: Vec<_> = plan.steps.into_iter().map(|Step { object, .. }| object).collect();
        if !self.show_secrets {
            objects.iter_mut().for_each(undo::hide_secret);
        }
        let is_list = objects.len() > 1;
        print_objects(format, objects, is_list)
    }

    /// Saves the snapshot with which the undo can be undone. A failure does not stand in the way of a repair.
    async fn save_current_state(&self) {
        let dir = crate::cli::local_dir::default_dir().with_file_name("undo");
        let saved = async {
            base::fs::create_dirs(&dir, 0o700).with_context(|| format!("cannot create {}", dir.display()))?;
            let file = dir.join(format!("{}-{}.snapshot", compact_time(rpc::pki::unix_now()), std::process::id()));
            super::recovery::snapshot::save(&self.config.access, Some(file.clone())).await?;
            note(format!("To undo this undo, run:\n  {}", self.command(&file.display().to_string(), true)));

            let mut all = daemon::cleanup::children(&dir)?;
            all.retain(|file| file.extension().is_some_and(|extension| extension == "snapshot"));
            // The command may be repeated.
            let source = self.to.as_ref().and_then(|to| std::fs::canonicalize(to).ok());
            all.retain(|file| std::fs::canonicalize(file).ok() != source);
            all.sort();
            anyhow::Ok(all.iter().rev().skip(KEPT_SNAPSHOTS).try_for_each(std::fs::remove_file)?)
        };
        if let Err(error) = saved.await {
            print_warning(format!("cannot keep a snapshot from before this undo: {error:#}"));
        }
    }
}

/// Parses `KIND NAME…` or `KIND/NAME…`.
fn kind_and_names(words: &[String]) -> Result<(String, Vec<String>)> {
    let Some((first, names)) = words.split_first() else { return Ok(Default::default()) };
    let Some((kind, _)) = first.split_once('/') else {
        ensure!(!first.is_empty(), "the kind is empty");
        return Ok((first.clone(), names.to_vec()));
    };
    let name = |word: &String| match word.split_once('/') {
        Some((own, name)) if own == kind && !kind.is_empty() && !name.is_empty() => Ok(name.to_owned()),
        _ => bail!("`{word}`: write KIND/NAME, with the same kind for all objects"),
    };
    Ok((kind.to_owned(), words.iter().map(name).collect::<Result<_>>()?))
}
