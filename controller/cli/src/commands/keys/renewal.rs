use crate::common::format::clean;
use crate::common::{CliError, KeyArgs, if_found};
use holdfast_api::http::KeyInfo;
use holdfast_client::Client;

/// Prevents the renewal of a key. Returns what happens to the key, as a text that follows its name.
pub(super) async fn prevent(client: &Client, key: &KeyArgs) -> Result<String, CliError> {
    let held = if_found(client.get_key(&key.name, &key.namespace).await)?;
    client.prevent_renewal(&key.name, &key.namespace).await?;
    Ok(consequence(held.as_ref()))
}

/// Describes for the operator what `keys prevent-renewal` does to a key. `held` is `None` if the key is free.
fn consequence(held: Option<&KeyInfo>) -> String {
    const SUSPENSION: &str = "Until allow-renewal, neither keep nor a key URL starts it.";
    match held {
        Some(KeyInfo { holder: Some(program), .. }) => format!(
            "will not be renewed for {}, which loses it when the lease runs out.\n\
             A standby or any other program can then take the lock, so stop those to keep the job off. \
             `holdfast keys stop` ends the holder sooner.",
            clean(program)
        ),
        Some(KeyInfo { template: Some(_), .. }) => format!(
            "will not be renewed, so its backend is terminated when the lease runs out.\n\
             {SUSPENSION} A connect still does."
        ),
        Some(_) => "will not be renewed, so its backend is terminated when the lease runs out.\n\
                    The next connect can then start another."
            .to_owned(),
        None => format!(
            "is free.\n{SUSPENSION} A connect still does, and a program can lock it unless it is kept."
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn said_with(field: &str, value: &str) -> String {
        let mut key = json!({"name": "k", "namespace": "", "tag": "", "token": 7, "allow_renew": true,
            "acquired_at": 0, "expires_at": 1, "expires_in_ms": 1});
        key[field] = value.into();
        consequence(Some(&serde_json::from_value(key).unwrap()))
    }

    #[test]
    fn only_starts_from_a_template_are_said_to_wait_for_allow_renewal() {
        let lock = said_with("holder", "cron on m1");
        assert!(lock.contains("for cron on m1") && lock.contains("A standby"), "{lock}");
        let backend = said_with("backend", "ba-1");
        assert!(backend.contains("The next connect"), "{backend}");
        for text in [lock, backend] {
            assert!(!text.contains("allow-renewal"), "{text}");
        }
        for text in [said_with("template", "app"), consequence(None)] {
            assert!(text.contains("Until allow-renewal, neither keep nor a key URL"), "{text}");
        }
    }
}
