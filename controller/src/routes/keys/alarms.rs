//! Routes that set and delete a key's alarm.

use super::{check_files_owner, check_start_fields, key_in_body};
use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::http::args::{Clients, Write};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{NO_TEMPLATE, Operation, Route, UPDATED};
use crate::http::responses::{Replayable, Updated, update};
use crate::starts::alarms::{describe, resolve};
use axum::Json;
use axum::extract::State;
use holdfast_api::alarms::{AlarmInfo, WakeKey};
use holdfast_api::http::{DrainResult, KeyName, Permission};
use holdfast_api::{ApiErrorKind, KeyConfig};
use holdfast_keys::KeyReads;
use holdfast_state::alarms::{AlarmCommand, AlarmReads, AlarmRecord};
use holdfast_state::backends::BackendReads;
use holdfast_state::entry::{Changed, Refusal};
use holdfast_state::log::Command;
use holdfast_state::templates::{Template, TemplateReads};

pub fn routes() -> Vec<Route> {
    vec![
        Operation::post("/ctrl/key/wake", "wakeKey", "Set a key's alarm")
            .about(
                "It replaces any other alarm of the key. From its time on the key counts as kept, until its backend moves \
                 or deletes the alarm, or was started after that time and exits with 0. A backend that is \
                 already running must read the alarm before it can move or delete it.",
            )
            .body::<WakeKey>()
            .answers::<AlarmInfo>("The alarm is stored.")
            .recorded()
            .refuses(400, "`InvalidRequest`: a field is wrong, or the template does not allow `alarm`.")
            .refuses(404, NO_TEMPLATE)
            .refuses(
                409,
                "`KeyHeld`: the key is kept with another template or tag, or its holder or alarm is not of a restricted \
                 token's templates. `ChangeUnsafe`: its files belong to another template.",
            )
            .checks_templates()
            .serve(Users::Connectors, wake),
        Operation::post("/ctrl/key/cancel-alarm", "cancelAlarm", "Delete a key's alarm")
            .about("The key's backend keeps running. A restricted token deletes only alarms of its templates.")
            .body::<KeyName>()
            .answers::<DrainResult>(UPDATED)
            .recorded()
            .checks_templates()
            .serve(Users::Connectors, cancel),
    ]
}

fn allows_alarms(template: &Template) -> bool {
    template.launch.options().allow.contains(&Permission::Alarm)
}

/// Returns a `KeyHeld` error without details, since the caller may not be allowed to see the key's owner.
fn belongs_to_another() -> Failure {
    Failure::new(ApiErrorKind::KeyHeld, "the key belongs to another tag, template or program")
}

async fn wake(
    State(app): State<App>,
    caller: Caller,
    Clients(clients): Clients,
    write: Write,
) -> Result<Replayable<Json<AlarmInfo>>, Failure> {
    let _in_progress = app.connects.begin(clients)?;
    let request: WakeKey = write.json()?;
    let key = request.key();
    let time = request.time();
    let template = request.template;
    check_start_fields(&key, &template)?;
    caller.check_namespace(&key.namespace)?;
    caller.check_start(&app, &template).await?;
    let point = app.read(Consistency::Linearizable).await?;
    let at_ms = resolve(&app, &time, &point)?;
    let record = point
        .view
        .template_in(&key.namespace, &template)?
        .ok_or_else(|| Refusal::NoSuchTemplate(template.clone()))?;
    if !allows_alarms(&record.template) {
        let problem = format!(r#"{template:?} does not allow alarms; store it with allow: ["alarm"]"#);
        return Err(Failure::invalid("template", problem));
    }
    let earlier = point.view.alarm(key.as_name())?;
    if earlier.as_ref().is_some_and(|alarm| !caller.may_use(Some(&alarm.template))) {
        return Err(belongs_to_another());
    }
    if let Some(held) = point.view.key(key.as_name())? {
        let holder = held.backend_id().map_or(Ok(None), |id| point.view.backend(id))?;
        if !caller.may_use(holder.as_ref().and_then(|backend| backend.template_name())) {
            return Err(belongs_to_another());
        }
    }
    check_files_owner(&point.view, &key, &template)?;
    let is_same =
        earlier.as_ref().is_some_and(|it| (it.at_ms, &it.template, &it.tag) == (at_ms, &template, &key.tag));
    let command = Command::Alarm(AlarmCommand::Wake { key, template: template.clone(), at_ms });
    let answer = app.propose(command, write.idempotency).await?;
    // On a retry, report the stored alarm, since the time computed from `in_seconds` is now later.
    let unchanged = match answer.outcome.reply()? {
        Ok(Changed(_)) if answer.replayed || is_same => earlier,
        Ok(Changed(_)) => None,
        Err(Refusal::Kept) => return Err(belongs_to_another()),
        Err(refusal) => return Err(refusal.into()),
    };
    let info =
        describe(unchanged.unwrap_or_else(|| AlarmRecord { template, at_ms, ..AlarmRecord::default() }));
    Ok(Replayable { body: Json(info), replayed: answer.replayed })
}

async fn cancel(State(app): State<App>, caller: Caller, write: Write) -> Updated {
    let KeyConfig { namespace, name, .. } = key_in_body(&write)?;
    caller.check_namespace(&namespace)?;
    let templates = caller.templates().map(<[_]>::to_vec);
    update(&app, Command::Alarm(AlarmCommand::Cancel { namespace, name, templates }), write).await
}
