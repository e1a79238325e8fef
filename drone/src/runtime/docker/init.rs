//! Decides whether a container gets the engine's init as PID 1, to reap orphans and forward signals.
//!
//! An init is not the default, because programs such as s6 and systemd must be PID 1 themselves.

use bollard::Docker;
use bollard::errors::Error as EngineError;
use bollard::query_parameters::InspectImageOptions;

/// Returns true if the image's command is just `sleep` or `tail -f /dev/null` and the engine has an init.
pub(super) async fn is_needed(docker: &Docker, image: &str) -> Result<bool, EngineError> {
    let config = docker.inspect_image(image, None::<InspectImageOptions>).await?.config.unwrap_or_default();
    let command: Vec<String> = config.entrypoint.into_iter().chain(config.cmd).flatten().collect();
    if !only_waits(&command.join(" ")) {
        return Ok(false);
    }
    Ok(docker.version().await?.components.iter().flatten().any(|part| part.name == "docker-init"))
}

fn only_waits(command: &str) -> bool {
    let names: Vec<&str> = command.split_whitespace().filter_map(|word| word.rsplit('/').next()).collect();
    let program = match &names[..] {
        ["sh" | "bash", "-c", script @ ..] => script,
        direct => direct,
    };
    matches!(program, ["sleep", _] | ["tail", "-f", "null"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_program_that_does_nothing_loses_its_place_as_process_1() {
        for command in ["/bin/sleep infinity", "/bin/sh -c sleep 600", "tail -f /dev/null"] {
            assert!(only_waits(command), "{command}");
        }
        for command in ["", "/init sleep infinity", "/bin/sh -c sleep 5; exec /init", "nginx"] {
            assert!(!only_waits(command), "{command}");
        }
    }
}
