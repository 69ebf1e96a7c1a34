//! `alarm`: lists and disarms the alarms of members.

use clap::{Args, Subcommand};
use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::{AlarmMember, AlarmRequest, AlarmResponse, AlarmType};
use kv_api::fence::Fence;
use kv_cmdline::Column::{Name, State};
use kv_cmdline::{Failure, Format, Table, Voice};
use kv_context::Context;
use kv_output::{JsonStyle, Page, Render};
use prost::Message;
use serde_json::Value;

use crate::reply::Reply;

/// etcdctl fails if it gets both a flag and its variable, so its command unsets the variable.
const KEPT_FENCE: &str = "the CORRUPT alarm of a live migration stays, because both clusters could accept writes without it. \
    To let this cluster take over, run `kv adopt follow --cut-over --from=SOURCE --to=THIS_CLUSTER`; `kv doctor` shows the stage. If the other \
    cluster is gone for good, use etcdctl, which can be a link to kv:  env -u ETCDCTL_ENDPOINTS etcdctl alarm disarm";

/// Show and clear the alarms that block writes
#[derive(Debug, Args)]
pub(crate) struct Alarm {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Clear all alarms, so that writes work again
    ///
    /// Remove the cause first, or the alarm returns. For NOSPACE, delete keys, compact and defragment. Only
    /// etcdctl also clears the alarm of a live migration.
    #[command(override_usage = "disarm")]
    Disarm,
    /// List the raised alarms: NOSPACE for a full quota, CORRUPT for members that differ or a live migration
    #[command(override_usage = "list")]
    List,
}

impl Alarm {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let maintenance = context.client().await?.maintenance();
        let request = |action: AlarmAction, member: AlarmMember| AlarmRequest {
            action: action.into(),
            member_id: member.member_id,
            alarm: member.alarm,
        };
        let get = request(AlarmAction::Get, AlarmMember::default());
        let raised = maintenance.alarm(get).await?;

        let is_text = matches!(context.format()?.base(), Format::Simple | Format::Table);
        let is_for_terminal = is_text && context.render_options()?.terminal.is_some();
        if is_for_terminal && raised.alarms.is_empty() {
            return context.line("there are no alarms");
        }
        if let Command::List = self.command {
            return match context.table_style()? {
                Some(style) => style.print(&mut table(&raised.alarms)),
                None => context.print(&Reply(&raised)),
            };
        }

        let is_kept =
            |alarm: &AlarmMember| context.voice == Voice::Own && Fence::of(alarm).is_some();
        let (kept, alarms): (Vec<_>, Vec<_>) = raised.alarms.into_iter().partition(is_kept);
        let mut disarmed = AlarmResponse::default();
        for alarm in alarms {
            let disarm = request(AlarmAction::Deactivate, alarm);
            let response = maintenance.alarm(disarm).await?;
            disarmed.alarms.extend(response.alarms);
        }

        if is_for_terminal {
            // Add the word "disarmed". etcdctl prints only the alarm, which reads as if it were still active.
            for alarm in &disarmed.alarms {
                context.line(format_args!("disarmed {}", describe(alarm)))?;
            }
        } else {
            context.print(&Reply(&disarmed))?;
        }

        if kept.is_empty() {
            Ok(())
        } else {
            Err(format!("{KEPT_FENCE}{}", context.connection_flags()).into())
        }
    }
}

fn table(alarms: &[AlarmMember]) -> Table {
    let mut table = Table::new(&[Name("MEMBER"), State("ALARM")]);
    for alarm in alarms {
        table.text(&format!("{:x}", alarm.member_id));
        table.text(alarm.alarm().as_str_name());
    }
    table
}

/// Formats an alarm as etcdctl does. Omits a zero member ID and the type `NONE`.
fn describe(alarm: &AlarmMember) -> String {
    let member = match alarm.member_id {
        0 => String::new(),
        id => format!("memberID:{id} "),
    };
    let kind = match alarm.alarm() {
        AlarmType::None => String::new(),
        kind => format!("alarm:{}", kind.as_str_name()),
    };
    format!("{member}{kind}")
}

impl Render for Reply<'_, AlarmResponse> {
    fn simple(&self, page: &mut Page) {
        self.0
            .alarms
            .iter()
            .for_each(|alarm| page.line(describe(alarm)));
    }

    fn fields(&self, page: &mut Page) {
        page.header(&self.0.header);
        for alarm in &self.0.alarms {
            page.id("MemberID", alarm.member_id);
            page.field("AlarmType", alarm.alarm().as_str_name());
            page.line("");
        }
    }

    fn json(&self, style: JsonStyle) -> Value {
        style.message("AlarmResponse", self.0)
    }

    fn protobuf(&self) -> Vec<u8> {
        self.0.encode_to_vec()
    }
}
