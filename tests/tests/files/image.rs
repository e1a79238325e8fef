//! The image that the tests' containers run.

use holdfast_tests::harness::{ClusterBuilder, binary, lacks_root, skip};
use std::process::{Command, Output};

/// The user of the containers' image.
pub const IMAGE_UID: u32 = 4321;

/// An image of `test-backend` on the machine's engine. It is removed with its containers when this is dropped.
pub struct Image(String);

fn shell(script: &str, arguments: &[&str]) -> Output {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script, "sh"]).args(arguments).env("DOCKER_HOST", "unix:///var/run/docker.sock");
    shell.env_remove("DOCKER_CONTEXT").output().unwrap()
}

impl Image {
    pub fn import() -> Option<Self> {
        Self::build("", r#"ENTRYPOINT ["/backend"]"#, "/")
    }

    /// An image that only sleeps. It has these programs of the machine, whose names are separated by spaces.
    pub fn workspace(programs: &str) -> Option<Self> {
        Self::build(programs, r#"CMD ["sleep", "infinity"]"#, "/data")
    }

    fn build(programs: &str, start: &str, working_dir: &str) -> Option<Self> {
        if lacks_root() {
            return None;
        }
        if !shell("docker version", &[]).status.success() {
            skip("no container engine responds to `docker version`");
            return None;
        }
        // The drone's tests remove what has such a name once its process is gone.
        let image = Self(format!("holdfast-drone-test-{}-{}", std::process::id(), rand::random::<u32>()));
        let (root, program) = (tempfile::tempdir().unwrap(), binary("test-backend"));
        let script = r#"
            cd "$1"
            strip "$2" -o backend
            mkdir bin
            for name in $5; do cp --dereference "$(command -v "$name")" "bin/$name"; done
            for file in backend $(find bin -type f); do
                cp --parents --dereference $(ldd "$file" | grep -o '/[^ ]*') .
            done
            chmod -R a+rX .
            tar -c . | docker import --change "$6" --change "WORKDIR $7" --change "USER $3:$3" - "$4:test""#;
        let arguments = [
            root.path().to_str().unwrap(),
            program.to_str().unwrap(),
            &IMAGE_UID.to_string(),
            &image.0,
            programs,
            start,
            working_dir,
        ];
        let imported = shell(script, &arguments);
        assert!(imported.status.success(), "{imported:?}");
        Some(image)
    }

    pub fn tag(&self) -> String {
        format!("{}:test", self.0)
    }

    /// The drones run containers, in a cluster that is named after this image.
    pub fn on(&self, plan: ClusterBuilder) -> ClusterBuilder {
        plan.name(&format!("{}.example:1", self.0)).drone_env("HOLDFAST_RUNTIME", "docker")
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        shell(
            r#"docker ps -aq --filter "name=$1" | xargs -r docker rm -fv; docker image rm -f "$1:test""#,
            &[&self.0],
        );
    }
}
