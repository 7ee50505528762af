//! What the machines of one lab share on the host: a directory, a cgroup, the preloaded library and `host.sh`.

use std::hash::{BuildHasher as _, RandomState};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;

use crate::command::{COMMAND_TIMEOUT, run_within};
use crate::{Backend, run};

pub(crate) struct Host {
    pub backend: Backend,
    pub program: PathBuf,
    pub dir: PathBuf,
    /// Name of the lab's cgroup and of its bridge on the host. A link's name has at most 15 characters.
    pub id: String,
    /// Path of the compiled `shim.c`.
    shim: Mutex<Option<PathBuf>>,
}

impl Host {
    pub fn new(backend: Backend, program: &Path, dir: &Path) -> Result<Self> {
        std::fs::create_dir_all(dir).with_context(|| format!("failed to create {}", dir.display()))?;
        let id = format!("lab-{:08x}", RandomState::new().hash_one(dir) as u32);
        Ok(Self {
            backend,
            program: std::path::absolute(program)?,
            dir: dir.canonicalize()?,
            id,
            shim: Mutex::default(),
        })
    }

    fn script(&self) -> Command {
        let mut command = Command::new("bash");
        // In the environment, the script's text stays out of process listings.
        command.env("LAB_SCRIPT", include_str!("host.sh")).args(["-c", r#"eval "$LAB_SCRIPT""#, "lab"]);
        command.arg(&self.dir).arg(&self.id);
        command
    }

    /// Calls a function of `host.sh`.
    pub fn call(&self, arguments: &[&str]) -> Result<()> {
        run_within(self.script().args(arguments), COMMAND_TIMEOUT).with_context(|| arguments.join(" ")).map(drop)
    }

    /// Starts the process that removes the lab when its input ends. It has its own process group, so that it outlives a
    /// signal to the test's.
    pub fn spawn_watchdog(&self) -> Result<Child> {
        let mut command = self.script();
        command.arg("clean_up").arg(&self.program).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        command.spawn().context("failed to start the lab's watchdog")
    }

    /// Returns the directory of a machine's cgroup, which may not exist.
    pub fn cgroup(&self, machine: &str) -> Result<PathBuf> {
        let mut roots = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].into_iter().map(Path::new);
        let root = roots.find(|root| root.join("cgroup.controllers").exists()).context("cgroup2 is not mounted")?;
        Ok(root.join(&self.id).join(machine))
    }

    /// Returns the cgroup that limits a machine's memory. On cgroup v1 it is a second one, below that of this process.
    pub fn memory_cgroup(&self, machine: &str) -> Result<PathBuf> {
        let own = std::fs::read_to_string("/proc/self/cgroup")?;
        match own.lines().find_map(|line| line.split_once(":memory:")) {
            Some((_, path)) => Ok(format!("/sys/fs/cgroup/memory{path}/{}/{machine}", self.id).into()),
            None => self.cgroup(machine),
        }
    }

    /// Returns the library of `shim.c`, and compiles it on first use.
    pub fn shim(&self) -> Result<PathBuf> {
        let mut compiled = self.shim.lock();
        if let Some(library) = &*compiled {
            return Ok(library.clone());
        }

        let headers = run(Command::new("readelf").arg("--program-headers").arg(&self.program))?;
        ensure!(headers.contains("INTERP"), "shifted clocks and slow disks need a dynamically linked hactl");

        let source = self.dir.join("shim.c");
        let library = self.dir.join("shim.so");
        std::fs::write(&source, include_str!("shim.c"))?;
        run(Command::new("cc").args(["-shared", "-fPIC", "-O2", "-o"]).arg(&library).arg(&source).arg("-ldl"))?;
        Ok(compiled.insert(library).clone())
    }
}
