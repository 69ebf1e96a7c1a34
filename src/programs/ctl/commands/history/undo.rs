//! `undo`: shows the writes that undo changes, asks for confirmation, and applies them.

use std::ffi::OsString;

use clap::Args;
use kv_client::history::{Effect, Keys, Plan, Point, Step, Target};
use kv_client::{Client, history};
use kv_cmdline::definition::EXPECTED;
use kv_cmdline::{Failure, progress, suggestion, terminal};
use kv_context::Context;
use kv_output::JsonStyle;
use kv_text::counted;
use kv_text::quote_bytes_for_shell;
use serde_json::{Value, json};

use super::difference::difference;
use super::{Output, Record, point};
use crate::commands::get::{check_range_flags, key_range};
use crate::input;

/// Memory limit for the keys and old values of an undo. It is half of a cluster's default storage quota.
const MAX_PLAN_BYTES: usize = 1 << 30;

/// Without `--dry-run`, the preview of an undo lists this many keys for each kind of change.
const SAMPLE_STEPS: usize = 5;

/// The preview of an undo shows the values only if the undo writes at most this many keys.
const MAX_DIFFERENCES: usize = 3;

/// Undo the last change of a key, or the changes of many keys
///
/// It shows what it will write, and asks for confirmation. The writes are new changes, so they can be undone too.
/// They are one transaction, which fails if the keys have changed since the preview. More than 127 keys or 1.5 MB need
/// several transactions.
#[derive(Debug, Args)]
#[command(override_usage = "undo [options] <key> [range_end]")]
pub(crate) struct Undo {
    #[arg(id = "KEY", help_heading = EXPECTED)]
    key: Option<OsString>,
    range_end: Option<OsString>,

    /// Include all keys that begin with the key
    #[arg(long)]
    prefix: bool,

    /// Include the key and all later ones, in byte order
    #[arg(long)]
    from_key: bool,

    /// Undo all changes after this revision or time, such as '10 minutes ago' or 14:05
    #[arg(long, value_name = "WHEN")]
    to: Option<String>,

    /// With --to: undo only the changes up to this revision or time, and skip keys that have changed again
    #[arg(long, value_name = "WHEN")]
    until: Option<String>,

    /// Undo only this revision, and skip keys that have changed again. The key is then optional
    #[arg(long, value_name = "REVISION")]
    revision: Option<i64>,

    /// Also write keys whose lease has ended. They will never expire
    #[arg(long)]
    without_lease: bool,

    /// List all writes, and change nothing
    #[arg(long)]
    dry_run: bool,

    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

impl Undo {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let keys = self.keys()?;
        let to = point("to", self.to.as_deref())?;
        let until = point("until", self.until.as_deref())?;
        let client = context.client().await?;
        let output = Output::open(context, &client).await?;

        let at = |point| history::revision_at(&client, point);
        let target = match (to, until, self.revision) {
            (Some(to), Some(until), _) => Target::Between(at(to).await?, at(until).await?),
            (Some(to), ..) => Target::To(at(to).await?),
            (.., Some(revision)) => Target::Revert(revision),
            _ => Target::Revert(last_change(&client, &keys.key).await?),
        };

        let undo = history::Undo {
            keys,
            target,
            without_lease: self.without_lease,
            max_bytes: MAX_PLAN_BYTES,
        };
        let spinner = progress::time(context.voice, "comparing the revisions".into());
        let plan = history::plan(&client, &undo, 0).await?;
        drop(spinner);

        let resolved = match target {
            Target::Between(first, last) => vec![(to, first), (until, last)],
            _ => vec![(to, plan.to)],
        };
        for (point, revision) in resolved {
            if let Some(Point::Time(time)) = point.filter(|_| output.is_text) {
                let time = time.to_zoned_datetime(output.now.time_zone().clone());
                let time = time.strftime("%F %T %:z");
                context.line(format!("{time} is revision {revision}."))?;
            }
        }

        if plan.is_unrelated {
            return Err(Failure::error(
                "nothing to undo: these keys did not change then; `kv log` lists the changes",
            ));
        }
        self.execute(&client, (&undo, &plan), &output, context)
            .await
    }

    /// Shows the writes that the undo would make, asks for confirmation, and applies them.
    async fn execute(
        &self,
        client: &Client,
        (undo, plan): (&history::Undo, &Plan),
        output: &Output,
        context: &mut Context,
    ) -> Result<(), Failure> {
        let writes = !self.dry_run && !plan.steps.is_empty();

        // Limit the suggested retry command to the previewed revisions, so that it does not undo later writes of other
        // clients.
        let remainder = match undo.target {
            Target::To(to) => Target::Between(to, plan.at),
            other => other,
        };
        let command = |keys: &Keys, target| match command(context, keys, target) {
            command if self.without_lease => suggestion::add_flags(&command, " --without-lease"),
            command => command,
        };
        let again = command(&undo.keys, remainder);
        let with_later = command(&range_of(plan, &undo.keys), Target::To(plan.to));

        let most = if self.dry_run {
            usize::MAX
        } else {
            SAMPLE_STEPS
        };
        let preview = list(client, plan, undo.target, most, output).await?
            + &terminal::wrap(&summary(plan, most, &again, &with_later), output.terminal);
        if output.is_text {
            context.write(preview.as_bytes())?;
        }

        if writes && !self.yes {
            let is_shown = output.is_text && output.terminal.is_some();
            confirm(if is_shown { "" } else { &preview }, context)?;
        }
        let revision = if writes {
            Some(apply(client, plan, &again, context).await?)
        } else {
            None
        };

        if !output.is_text {
            context.print(&Record(&|style| json(plan, revision, style)))?;
        } else if let Some(revision) = revision {
            let changed = counted(plan.steps.len(), "key");
            context.line(format!(
                "Changed {changed}. The revision is now {revision}."
            ))?;
        }

        let skipped_all = plan.steps.is_empty() && !plan.skipped.is_empty();
        if skipped_all && !self.dry_run {
            Err(Failure::error("nothing was undone: all keys were skipped"))
        } else {
            Ok(())
        }
    }

    fn keys(&self) -> Result<Keys, Failure> {
        check_range_flags(self.prefix, self.from_key)?;
        let key = self.key.clone().unwrap_or_default();
        let (key, end) = key_range(key, self.range_end.clone(), self.prefix, self.from_key)?;

        let problem = match (&self.to, self.revision) {
            (None, _) if self.until.is_some() => "--until needs --to",
            (Some(_), Some(_)) => "--to and --revision exclude each other: choose one",
            (_, Some(..2)) => "invalid --revision: the first change has revision 2",
            (_, Some(_)) if self.key.is_none() => return Ok(Keys::prefix(b"")),
            _ if self.key.is_none() => "undo needs a key as its argument, or --revision",
            (None, None) if !end.is_empty() => {
                "undo of several keys needs --to or --revision; `kv log` lists the revisions"
            }
            _ => return Ok(Keys { key, end }),
        };
        Err(Failure::args(problem))
    }
}

async fn last_change(client: &Client, key: &[u8]) -> Result<i64, Failure> {
    let found = history::versions(client, key, 0, 1).await?;
    let oldest = found.bounds.oldest;
    let problem = match found.versions.first() {
        Some(version) if version.revision > oldest => return Ok(version.revision),
        _ if oldest == 1 => "nothing to undo: this key has never existed".into(),
        _ => format!(
            "nothing to undo: this key has not changed since revision {oldest}, and older history is compacted"
        ),
    };

    let prefix = suggestion::key(key);
    Err(Failure::error(problem).with_hint(&format!(
        "If it is a prefix, find the revision of the change:  kv log{prefix}\n\
         Then undo that:  kv undo --revision=REVISION --prefix{prefix}"
    )))
}

/// Returns the heading of an undo's preview, and up to `most` keys for each kind of change.
async fn list(
    client: &Client,
    plan: &Plan,
    target: Target,
    most: usize,
    output: &Output,
) -> history::Result<String> {
    let all = || plan.steps.iter().chain(&plan.skipped);
    let Some(first) = all().next() else {
        return Ok(String::new());
    };

    let mut text = match target {
        Target::To(revision) | Target::Between(revision, _) => {
            format!("Return to revision {revision}:\n")
        }
        Target::Revert(revision) => {
            let origin = history::origins(client, &[(&first.key[..], revision)])
                .await?
                .remove(0);
            format!(
                "Return to before {}:\n",
                output.title(revision, origin.as_ref())
            )
        }
    };

    for effect in Effect::ALL {
        let mut steps = all().filter(|step| step.effect == effect);
        for step in steps.by_ref().take(most) {
            text += &format!(
                "  {} {} ({})\n",
                step.verb(),
                output.name(&step.key),
                step.reason()
            );
            if plan.steps.len() <= MAX_DIFFERENCES && !effect.is_skip() {
                let now = history::read(client, &step.key, plan.at).await?;
                let then = (effect != Effect::Delete).then_some(&step.value[..]);
                text += &difference(now.as_ref().map(|kv| &kv.value[..]), then, output.terminal);
            }
        }
        if let Some(next) = steps.next() {
            text += &format!("  {} {} more\n", next.verb(), 1 + steps.count());
        }
    }
    Ok(text)
}

/// Returns the keys that the user has named. For an undo without a key, returns the common prefix of the plan's keys,
/// because `--to` would otherwise revert the whole cluster.
fn range_of(plan: &Plan, named: &Keys) -> Keys {
    let keys = || {
        plan.steps
            .iter()
            .chain(&plan.skipped)
            .map(|step| &step.key[..])
    };
    match (keys().min(), keys().max()) {
        (Some(first), Some(last)) if *named == Keys::prefix(b"") => {
            let common = first.iter().zip(last).take_while(|(a, b)| a == b).count();
            if first == last {
                Keys::one(first)
            } else {
                Keys::prefix(&first[..common])
            }
        }
        _ => named.clone(),
    }
}

/// Returns the last lines of an undo's preview. The command `again` repeats this undo, and `with_later` skips no change.
fn summary(plan: &Plan, most: usize, again: &str, with_later: &str) -> String {
    let all = || plan.steps.iter().chain(&plan.skipped);
    if all().next().is_none() {
        return format!(
            "Nothing to undo: the keys are as they were at revision {}.\n",
            plan.to
        );
    }

    let count = |effect| all().filter(|step| step.effect == effect).count();
    let mut text = String::new();
    if Effect::ALL.into_iter().any(|effect| count(effect) > most) {
        text += "To list all keys, add --dry-run.\n";
    }
    if let keys @ 1.. = all().filter(|step| step.removes_lease()).count() {
        let keys = counted(keys, "key");
        text += &format!("This removes the lease of {keys}, which will then never expire.\n");
    }
    if count(Effect::SkipLeaseEnded) > 0 {
        text += "To write keys whose lease has ended, add --without-lease.\n";
    }
    if count(Effect::SkipChanged) > 0 {
        text += &format!("To undo all later changes too:  {with_later}\n");
    }
    if let transactions @ 2.. = plan.transactions() {
        text += &format!(
            "This needs {transactions} transactions, so other clients can see it half done.\n\
             If it is interrupted, continue with:  {again}\n"
        );
    }
    text
}

/// Asks for confirmation. `preview` is empty if the user has already seen it.
fn confirm(preview: &str, context: &mut Context) -> Result<(), Failure> {
    if !context.is_interactive() {
        return Err(Failure::error(
            "nothing was changed: there is no terminal to ask for confirmation; add --yes",
        ));
    }
    let question = format!("{preview}Apply these changes?");
    input::confirm(&question, &mut context.input())
}

async fn apply(
    client: &Client,
    plan: &Plan,
    again: &str,
    context: &Context,
) -> Result<i64, Failure> {
    let total = plan.steps.len();
    let bar = progress::count(context.voice, "writing", total as u64, "keys");
    let mut done = 0;
    let applied = plan.apply(client, |steps, _| {
        done = steps;
        bar.set_position(steps as u64);
    });

    applied.await.map_err(|error| {
        // After a timeout or a lost connection, the last transaction may have been applied.
        let certain = if error == history::Error::Changed {
            ""
        } else {
            "at least "
        };
        let hint = format!("To continue, and skip the keys that have changed:  {again}");
        let total = counted(total, "key");
        let context = format!("undo stopped after {certain}{done} of {total}");
        Failure::from(error).context(context).with_hint(&hint)
    })
}

fn json(plan: &Plan, revision: Option<i64>, style: JsonStyle) -> Value {
    let step = |step: &Step| json!({ "type": step.effect.name(), "key": style.bytes(&step.key), "reason": step.reason() });
    json!({
        "to": plan.to,
        "changes": Value::from_iter(plan.steps.iter().map(step)),
        "skipped": Value::from_iter(plan.skipped.iter().map(step)),
        "revision": revision,
    })
}

/// At a terminal, prints the command that undoes a deletion of several keys.
pub(crate) fn print_undo_hint(context: &Context, keys: &Keys, deleted: i64, revision: i64) {
    if deleted > 1 && progress::is_shown(context.voice) {
        let command = command(context, keys, Target::Revert(revision));
        kv_cmdline::remark(format_args!("To undo this:  {command}"));
    }
}

/// Returns the command line for an undo in the same cluster. It names a revision, because a relative time would move.
fn command(context: &Context, keys: &Keys, target: Target) -> String {
    let (flag, words): (_, &[&[u8]]) = match &keys.end[..] {
        [] => ("", &[&keys.key]),
        [0] if keys.key == [0] && matches!(target, Target::Revert(_)) => ("", &[]),
        [0] if keys.key == [0] => (" --prefix", &[b""]),
        _ if *keys == Keys::prefix(&keys.key) => (" --prefix", &[&keys.key]),
        [0] => (" --from-key", &[&keys.key]),
        end => ("", &[&keys.key, end]),
    };

    let target = match target {
        Target::To(revision) => format!("--to={revision}"),
        Target::Between(to, until) => format!("--to={to} --until={until}"),
        Target::Revert(revision) => format!("--revision={revision}"),
    };

    let dashes = if words.iter().any(|word| word.starts_with(b"-")) {
        " --"
    } else {
        ""
    };
    let words = String::from_iter(
        words
            .iter()
            .map(|word| format!(" {}", quote_bytes_for_shell(word))),
    );

    format!(
        "kv undo{} {target}{flag}{dashes}{words}",
        context.connection_flags()
    )
}
