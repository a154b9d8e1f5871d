//! Builds another project's program from its Go module, with the dependencies that the module pins.

use std::process::Command;

use lictor_tests::tools;

use crate::{
    harness::{Outcome, cache, parse},
    seconds,
};

pub(crate) struct GoProgram {
    pub(crate) name: &'static str,
    pub(crate) module: &'static str,
    pub(crate) version: &'static str,
    /// The main package, relative to the module.
    pub(crate) package: &'static str,
}

impl GoProgram {
    pub(crate) fn binary(&self) -> String {
        let Self { name, version, .. } = self;
        cache().join(format!("tools/{name}-{version}-source/{name}")).display().to_string()
    }

    /// Builds the binary unless the cache has it, and returns the module's directory.
    pub(crate) fn build(&self) -> Outcome<String> {
        self.build_with(&[])
    }

    /// Like [`build`](Self::build), with further variables in the environment of `go`.
    pub(crate) fn build_with(&self, variables: &[(&str, &str)]) -> Outcome<String> {
        let mut download = Command::new("go");
        download.envs(variables.iter().copied());
        download.current_dir(cache()).args(["mod", "download", "-json", &format!("{}@{}", self.module, self.version)]);
        let output = tools::captured(&mut download, seconds(300))?;
        // Go first reports the download of a toolchain.
        let output = output.trim_start_matches(|character| character != '{');
        let source = parse(output)?["Dir"].as_str().ok_or("go printed no directory")?.to_owned();

        if !std::path::Path::new(&self.binary()).exists() {
            let mut build = Command::new("go");
            build.current_dir(&source).envs([("CGO_ENABLED", "0"), ("GOWORK", "off")]).envs(variables.iter().copied());
            // Unoptimised and without debug information, because it compiles for longer than it runs.
            build.args(["build", "-buildvcs=false", "-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w", "-o"]);
            tools::captured(build.args([&self.binary(), self.package]), seconds(1800))?;
        }

        Ok(source)
    }
}
